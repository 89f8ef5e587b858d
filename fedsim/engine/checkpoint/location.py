"""Find the location of a run's checkpoints, and check that it can be used."""

from __future__ import annotations

from pathlib import Path

from fedsim.core.addresses import drop_mask, restore_password
from fedsim.core.run_files import CHECKPOINT_FOLDER
from fedsim.engine.checkpoint.storage import check_checkpoint_folder
from fedsim.metrics.output_paths import resolve_output_path
from fedsim.scenario import Scenario
from fedsim.system.remote_checkpoint_folder import RemoteCheckpointFolder, is_url


def locate_checkpoints(scenario: Scenario, folder: Path, run: str) -> Path | RemoteCheckpointFolder:
    """Return the location of a run's checkpoints: in the run folder, in another folder, or at a URL."""
    path = scenario.checkpoint and scenario.checkpoint.path
    if not path:
        return folder / CHECKPOINT_FOLDER
    if is_url(path):
        return RemoteCheckpointFolder(drop_mask(restore_password(path))).check_protocol() / run
    return check_checkpoint_folder(resolve_output_path(path.removeprefix("file://"), folder) / run)


def check_checkpoint_path(scenario: Scenario) -> None:
    """Raise ScenarioError if `checkpoint.path` is not a valid folder name, or is a URL that cannot be used."""
    location = locate_checkpoints(scenario, Path(), "")
    if isinstance(location, RemoteCheckpointFolder):
        location.check_access()
