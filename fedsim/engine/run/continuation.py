"""Check that today's rules can continue a run that another release began, and say who trained which rounds."""

from __future__ import annotations

from pathlib import Path

from fedsim.core import ScenarioError
from fedsim.engine.checkpoint.storage import VerifiedCheckpoint
from fedsim.engine.experiment import Experiment
from fedsim.engine.trained.record import describe_data
from fedsim.participation.buffered.arrival_schedule import AsyncServerStepCursor
from fedsim.run_folder.formats.summary import read_summary
from fedsim.run_folder.metadata import RunMetadata
from fedsim.run_folder.migrations.readings import list_changed_readings
from fedsim.run_folder.migrations.releases import THIS_RELEASE, find_continuing_release

_VERSIONS = "progress.server.in_flight.versions."


def list_changes_since_release(metadata: RunMetadata, experiment: Experiment) -> list[str]:
    """Return what this release reads differently in a run's data, such as "classes"."""
    if not metadata.began_in_earlier_release:
        return []
    data = experiment.data
    return [*dict.fromkeys(list_changed_readings(metadata.stored, describe_data(data), data.num_examples))]


def require_same_reading(metadata: RunMetadata, experiment: Experiment) -> None:
    """Raise ScenarioError if the run's data now read as other clients, classes or scales."""
    if changes := list_changes_since_release(metadata, experiment):
        raise refuse_to_continue(metadata, f"reads the run's data with other {' and '.join(changes)}")


def require_same_jobs(metadata: RunMetadata, experiment: Experiment, saved: VerifiedCheckpoint | None) -> None:
    """Raise ScenarioError if a buffered server's checkpoint holds the jobs of another schedule than today's."""
    server = experiment.scenario.buffered_server
    if server is None or saved is None or not metadata.began_in_earlier_release:
        return
    cursor = AsyncServerStepCursor(experiment.arrival_schedule, server.max_staleness)
    cursor.move_to_server_step(saved.round)
    versions = {int(name.removeprefix(_VERSIONS).split(".")[0]) for name in saved.read_arrays() if _VERSIONS in name}
    summary = read_summary(metadata.stored.folder)
    is_same = cursor.model_versions_in_training <= versions
    if summary.get("schedule_hash") and experiment.branch is None:
        running = experiment.create_participation_simulator().compute_running_hash(summary["rounds"])
        is_same &= running.hexdigest() == summary["schedule_hash"]
    if not is_same:
        raise refuse_to_continue(metadata, "schedules other jobs than those that are running in the checkpoint")


def refuse_to_continue(metadata: RunMetadata, reason: str) -> ScenarioError:
    """Return the error for a run that this release cannot continue. `reason` says what the release does."""
    folder = metadata.stored.folder
    return ScenarioError(
        f"{folder}: fedsim {THIS_RELEASE} {reason}, so nothing was changed; continue the run with fedsim "
        f"{find_continuing_release(metadata.stored.record)}, or {advise_warm_start(folder)}"
    )


def advise_warm_start(folder: Path) -> str:
    """Say how to go on from a run's weights."""
    return f"start a new run from its weights with `model.init: {folder}`"
