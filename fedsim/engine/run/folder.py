"""Choose the folder that a run writes to: a new one, one to overwrite, or that of the run to resume."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from fedsim.core import PeerRule, ScenarioError
from fedsim.core.config.input_files import HashedInputFile, resolve_path
from fedsim.core.run_files import BRANCH_FILE, CLIENT_MODELS_FILE, COHORTS_FILE, EXAMPLES_FILE, SCALARS
from fedsim.data.partitioned import Partitioned
from fedsim.participation.selector import Selector
from fedsim.run_folder.state import has_scenario, require_scenario, was_cut_off_at_start
from fedsim.run_folder.user_files import find_user_files, require_free_names, was_begun_by_fedsim
from fedsim.run_folder.writer import RunFolder, is_run_output
from fedsim.system.files import check_path_is_valid, reporting_disk_errors

if TYPE_CHECKING:
    from fedsim.engine.experiment import Experiment


def list_optional_files(experiment: Experiment) -> list[str]:
    """Return those of `OPTIONAL_FILES` that a run is known to write."""
    scenario = experiment.scenario
    has_fingerprints = isinstance(experiment.data, Partitioned) and experiment.data.fingerprints is not None
    is_written = {
        CLIENT_MODELS_FILE: isinstance(scenario.strategy, PeerRule) or experiment.trainer.personal_tensor_names,
        COHORTS_FILE: isinstance(scenario.participation.select, Selector),
        SCALARS: scenario.client.work.sends_scalars,
        EXAMPLES_FILE: has_fingerprints and scenario.effective_privacy is None,
        BRANCH_FILE: experiment.branch is not None,
    }
    return [name for name, writes in is_written.items() if writes]


def create_run_folder(
    out: str | Path | None,
    default: str,
    *,
    overwrite: bool = False,
    inputs: Sequence[HashedInputFile] = (),
    optional: Collection[str] = (),
) -> RunFolder:
    """Create and lock the folder for the results of a new run.

    `out` is the folder that the user chose. It must be empty, unless it holds a run and `overwrite` is set. Without
    `out`, the folder is created in `runs/` with the name `default`, and with a suffix -2, -3, ... if that name is
    taken. The new run's `inputs` are never removed. `optional` is the result of `list_optional_files`.
    """
    if out is None:
        with reporting_disk_errors(Path("runs")):
            Path("runs").mkdir(exist_ok=True)
            number = 1
            while True:
                path = Path("runs") / (default if number == 1 else f"{default}-{number}")
                try:
                    path.mkdir()  # If two runs start at once, only one succeeds.
                except FileExistsError:
                    number += 1
                else:
                    return RunFolder(path)
    path = check_out_folder(out, overwrite=overwrite, inputs=inputs)
    require_free_names(path, find_user_files(path), optional)
    with reporting_disk_errors(path):
        path.mkdir(parents=True, exist_ok=True)
    folder = RunFolder(path)
    folder.clear()
    return folder


def check_out_folder(out: str | Path, *, overwrite: bool, inputs: Sequence[HashedInputFile] = ()) -> Path:
    """Return the path of a new run's folder. Raise ScenarioError if the run may not write there."""
    path = check_path_is_valid(resolve_path(out), "--out")
    if path.exists() and not path.is_dir():
        raise ScenarioError(f"--out {path}: is a file, not a folder")
    is_used = path.is_dir() and any(path.iterdir())
    if is_used:
        for file in inputs:
            if is_run_output(Path(file.path), path):
                raise ScenarioError(
                    f"{file}: is an input of the run, and --overwrite would delete it; choose another --out"
                )
    holds_run = has_scenario(path) and was_begun_by_fedsim(path)
    if is_used and not holds_run and not was_cut_off_at_start(path):
        text = "the folder is not empty and contains no run; choose another, because --overwrite replaces only runs"
        raise ScenarioError(f"--out {path}: {text}")
    if is_used and not overwrite:
        raise ScenarioError(f"--out {path}: the folder is not empty; choose another, or add --overwrite")
    require_free_names(path, find_user_files(path))
    return path


def reopen_run_folder(path: str | Path) -> RunFolder:
    """Lock the folder of an existing run and return it. Raise ScenarioError if the folder holds no run."""
    folder = check_path_is_valid(resolve_path(path), "the run's folder")
    require_scenario(folder)
    return RunFolder(folder)
