"""Find the runs below a path, and tell which of them a study has as trials or has replaced."""

from __future__ import annotations

import json
import logging
import os
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

from fedsim.core.errors import ScenarioError
from fedsim.core.run_files import DEPLOYMENT_FILE, INITIAL_MODEL_FILE, METADATA_FILE, ROUNDS_FILE
from fedsim.run_folder.state import read_json, read_run_id
from fedsim.system.files import atomic_write

if TYPE_CHECKING:
    from fedsim.models import Model

log = logging.getLogger("fedsim")

STUDY_METADATA_FILE = ".study.json"
PLAN_FILE = ".plan.json"
EMPTY_PLAN = '{"format": 1, "runs": {}}'
REPLACED_KEY = "replaced"
"""The key in a plan with the ids of the runs that the study has trained again in other folders."""
TUNING_FOLDER = "tuning"
"""The subfolder of a comparison that holds its trials and their database."""
# Studies of releases 0.1 and 0.2 have only their tables.
_STUDY_FILES = (STUDY_METADATA_FILE, PLAN_FILE, "comparison.json", "card.json", "sweep.csv")


def is_run_folder(folder: str | Path) -> bool:
    """Return whether a folder has the files of a run, which may be damaged."""
    return any(os.path.isfile(f"{folder}/{name}") for name in (METADATA_FILE, DEPLOYMENT_FILE, ROUNDS_FILE))


def find_source_run(model: Model, scenario_folder: str) -> Path | None:
    """Return the folder of the run that holds a model's initial weights, itself or in a subfolder such as merged/."""
    if model.initial_weights_source is None:
        return None
    file = model.initial_weights_source.inputs(scenario_folder)["file"][""]
    # A replay starts from this model, which has learned nothing in the deployment.
    if file.name == INITIAL_MODEL_FILE and file.with_name(DEPLOYMENT_FILE).is_file():
        return None
    return next(filter(is_run_folder, file.resolve().parents[:2]), None)


def is_study(folder: str | Path) -> bool:
    """Return whether a study has marked a folder as its own."""
    return any(os.path.isfile(f"{folder}/{name}") for name in _STUDY_FILES)


def get_tuned_folder(run_folder: str) -> str:
    """Return the folder whose trial a run is if that folder is a study, or ""."""
    study, _, name = run_folder.rpartition(os.sep)[0].rpartition(os.sep)
    return study if name == TUNING_FOLDER else ""


def is_trial(run_folder: str) -> bool:
    """Return whether a run is a tuning trial of a study on this machine."""
    return bool(study := get_tuned_folder(run_folder)) and is_study(study)


def walk_runs(
    folder: str, depth: int | None = None, above: tuple[str, ...] = (), *, warns: bool = False
) -> Iterator[str]:
    """Yield the run folders in a tree without listing it first. Links are followed, unless they lead back up.

    A search of the whole tree raises ScenarioError for a folder that cannot be read. One with a `depth` skips it.
    """
    if is_run_folder(folder):
        yield folder
    elif warns and not os.access(folder, os.R_OK | os.X_OK):
        log.warning("%s: you have no permission to read this folder, so its runs may be left out", folder)
    elif len(above) != depth and (real := os.path.realpath(folder)) not in above:
        try:
            entries = os.scandir(folder)
        except OSError as error:
            if depth is not None:
                return
            raise ScenarioError(f"{folder}: cannot be read ({error.strerror}); name the other folders") from error
        with entries:
            for entry in entries:
                if not entry.name.startswith(".") and (entry.is_dir(follow_symlinks=False) or os.path.isdir(entry)):
                    yield from walk_runs(entry.path, depth, (*above, real), warns=warns)


def list_runs(folder: str | Path, depth: int = 2) -> list[str]:
    """Return the absolute paths of a run, a study's runs, or those of several studies. Trials are left out."""
    top = os.path.abspath(folder)
    found = walk_runs(top, depth, warns=True) if os.path.isdir(top) else ()
    return sorted(path for path in found if get_tuned_folder(path) != top or not is_study(top))


def locate_runs(places: Iterable[str], depth: int) -> dict[str, list[str]]:
    """Return the folders below some places by the id of their run."""
    found: dict[str, list[str]] = {}
    for path in sorted({path for place in {*places} if os.path.isdir(place) for path in walk_runs(place, depth)}):
        if run := read_run_id(Path(path)):
            found.setdefault(run, []).append(path)
    return found


def get_replaced_runs(plan: Mapping[str, Any]) -> set[str]:
    """Return the ids of the runs that a study no longer counts."""
    runs = plan.get(REPLACED_KEY)
    return {*map(str, runs)} if isinstance(runs, list) else set()


def read_replaced_runs(study: str | Path) -> set[str]:
    """Return `get_replaced_runs` of the plan in a folder."""
    return get_replaced_runs(read_json(Path(study, PLAN_FILE)))


def write_replaced_runs(study: Path, runs: set[str]) -> None:
    """Record the replaced runs in the study's plan, with which they also reach a service."""
    plan = read_json(study / PLAN_FILE) or json.loads(EMPTY_PLAN)
    if runs != get_replaced_runs(plan):
        atomic_write(study / PLAN_FILE, json.dumps(plan | {REPLACED_KEY: sorted(runs)}, indent=1).encode())
