"""The file in which a comparison records the method and the setting of each of its runs.

Labels and the names of settings belong to the study and not to its runs, so changing them trains nothing again.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import dataclass, replace
from math import inf
from pathlib import Path
from typing import Any

from fedsim.analysis.results.methods import Preparation, TuningMargin
from fedsim.analysis.results.search_maps import TUNING_KEY
from fedsim.core.file_formats import KEY, VersionedFormat
from fedsim.run_folder.discovery import PLAN_FILE, REPLACED_KEY, get_replaced_runs, read_replaced_runs
from fedsim.run_folder.migrations.studies import read_earlier_last
from fedsim.run_folder.state import read_json
from fedsim.store.database import Store
from fedsim.store.plans import read_plan_text
from fedsim.system.files import atomic_write

PLAN_ERRORS = (OSError, ValueError, KeyError, TypeError, AttributeError, RecursionError)
PLAN_FORMAT = VersionedFormat("study plan")


@dataclass(frozen=True)
class Design:
    """What a study's verdict depends on besides its runs. `last` is the number of evaluations that it averages."""

    last: int = 1
    num_methods: int = 0
    num_runs: int = 0


@dataclass(frozen=True)
class PlanEntry:
    """A run's place in a comparison.

    Attributes
    ----------
    method, style : the method's name and its curve style.
    setting : the run's value on each axis of `across:`.
    is_current : whether the latest call of `compare` in this folder included the run.
    preparation : how the method was tuned. Plans of release 0.5 and earlier do not say.
    conditions : what the method does not share with its rivals, such as "different data".
    metric, target : the main metric and the target, as in "test_accuracy=0.9", if the user has named them.
    is_recorded : whether a card's record stands in for the run.
    tuned_in : the card whose tuning chose the method's settings, if that is another.
    margin : the method's tuning margin. The file has it beside the preparation.
    design : that of the latest call. The file has `last` at its top level.
    """

    method: str
    style: int
    setting: Mapping[str, str]
    seed: int
    is_baseline: bool = False
    is_current: bool = True
    preparation: Preparation | None = None
    conditions: str = ""
    metric: str = ""
    target: str = ""
    is_recorded: bool = False
    tuned_in: str = ""
    margin: TuningMargin | None = None
    design: Design = Design()

    @property
    def name(self) -> str:
        """The method's name in tables and figures."""
        return f"{self.method} (recorded)" if self.is_recorded else self.method


def read_plan(study: Path) -> dict[str, PlanEntry]:
    """Return a study's entries by the name of the run's folder. A missing or damaged file gives none."""
    path = study / PLAN_FILE
    try:
        return parse_plan(path.read_bytes(), path.absolute()) if path.is_file() else {}
    except PLAN_ERRORS:
        return {}


def parse_plan(content: bytes, path: Path) -> dict[str, PlanEntry]:
    """Return the entries in the content of a plan's file. Raise one of `PLAN_ERRORS` if it is damaged."""
    plan = PLAN_FORMAT.upgrade(json.loads(content), path)
    shared: dict[str, dict[str, Any]] = {}
    for method in plan.get("preparations", ()):
        preparation = Preparation(**method["of"] | {"trials": tuple(method["of"]["trials"])})
        margin = TuningMargin(**method["margin"]) if "margin" in method else None
        if margin and not 0 <= margin.value < inf:
            raise ValueError(f"a tuning margin cannot be {margin.value}")
        shared |= {folder: {"preparation": preparation, "margin": margin} for folder in method["folders"]}
    last = plan["last"] if "last" in plan else read_earlier_last(path)
    if not isinstance(last, int) or last < 1:
        raise ValueError(f"a study cannot average {last} evaluations")
    current = [entry["method"] for entry in plan["runs"].values() if entry.get("is_current", True)]
    design = Design(last, len({*current}), len(current))
    return {
        folder: PlanEntry(**entry, **shared.get(folder, {}), design=design) for folder, entry in plan["runs"].items()
    }


def read_stored_plan(store: Store, hash: str) -> dict[str, PlanEntry]:
    """Return the entries of a plan that was sent to a service."""
    try:
        return parse_plan(read_plan_text(store, hash).encode(), Path(PLAN_FILE))
    except PLAN_ERRORS:
        return {}


def read_stored_replaced_runs(store: Store, hash: str) -> set[str]:
    """Return the ids of the runs that a plan that was sent to a service no longer counts."""
    try:
        return get_replaced_runs(json.loads(read_plan_text(store, hash)))
    except PLAN_ERRORS:
        return set()


def write_plan(study: Path, entries: Mapping[str, PlanEntry]) -> None:
    """Record the runs of the current call, and keep the entries of earlier runs that are still in the folder."""
    earlier = {
        folder: replace(entry, is_current=False, is_baseline=False)
        for folder, entry in read_plan(study).items()
        if folder not in entries and (study / folder).is_dir()
    }
    runs = {}
    # A method's seeds share one copy of its trials.
    preparations: dict[int, dict[str, Any]] = {}
    for folder, entry in {**entries, **earlier}.items():
        runs[folder] = vars(entry).copy()
        del runs[folder]["preparation"], runs[folder]["margin"], runs[folder]["design"]
        if entry.preparation is not None:
            shared = preparations.setdefault(id(entry.preparation), {"of": vars(entry.preparation), "folders": []})
            shared["folders"].append(folder)
            if entry.margin is not None:
                shared["margin"] = vars(entry.margin)
    last = max((entry.design.last for entry in entries.values()), default=1)
    plan = {KEY: PLAN_FORMAT.version, "runs": runs, "last": last, "preparations": [*preparations.values()]}
    if replaced := read_replaced_runs(study):
        plan[REPLACED_KEY] = sorted(replaced)
    if board := read_json(study / PLAN_FILE).get(TUNING_KEY):
        plan[TUNING_KEY] = board
    atomic_write(study / PLAN_FILE, json.dumps(plan, indent=1).encode())
