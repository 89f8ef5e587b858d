"""Check that today's rules can continue a run that another release began, and say who trained which rounds."""

from __future__ import annotations

from pathlib import Path

from fedsim.core import ScenarioError
from fedsim.core.releases import THIS_RELEASE
from fedsim.engine.branch.point import join_cohorts
from fedsim.engine.checkpoint.storage import VerifiedCheckpoint
from fedsim.engine.experiment import Experiment
from fedsim.engine.trained.record import describe_data
from fedsim.participation import schedule_hash
from fedsim.participation.buffered.arrival_schedule import AsyncServerStepCursor
from fedsim.participation.traces.nesting import find_traces
from fedsim.run_folder.formats.rounds import read_columns
from fedsim.run_folder.formats.summary import read_summary
from fedsim.run_folder.metadata import RunMetadata
from fedsim.run_folder.migrations.privacy_noise import planned_less_noise
from fedsim.run_folder.migrations.readings import has_same_frame_rows, list_changed_readings

_VERSIONS = "progress.server.in_flight.versions."


def require_same_reading(metadata: RunMetadata, experiment: Experiment) -> None:
    """Raise ScenarioError if this release would have given the stored rounds other data, cohorts or privacy noise."""
    if not metadata.began_in_earlier_release:
        return
    data = experiment.data
    if changes := dict.fromkeys(list_changed_readings(metadata.stored, describe_data(data), data.num_examples)):
        raise refuse_to_continue(metadata, f"reads the run's data with other {' and '.join(changes)}")
    if not has_same_frame_rows(metadata.stored, data):
        raise refuse_to_continue(metadata, "holds out other rows of the run's frame")
    ledger = experiment.privacy_ledger
    if ledger is not None and planned_less_noise(metadata.stored, experiment.scenario.privacy, ledger.mechanisms.rates):
        raise refuse_to_continue(metadata, "plans other noise than the stored rounds had, and would understate epsilon")
    if experiment.scenario.buffered_server is None and not _has_same_cohorts(metadata.stored.folder, experiment):
        raise refuse_to_continue(metadata, "reads `participation` as other cohorts than the stored rounds had")


def _has_same_cohorts(folder: Path, experiment: Experiment) -> bool:
    # Under `pace: ready`, the cohorts follow from the training.
    if any(one.trace.timetable is not None for one in find_traces(experiment.process)):
        return True
    process = join_cohorts(experiment.branch, experiment.process)
    last = experiment.scenario.rounds
    summary = read_summary(folder)
    if summary.get("schedule_hash") and summary["rounds"] <= last:
        return schedule_hash(process, summary["rounds"]) == summary["schedule_hash"]
    # A killed run has no summary, but the sizes of its cohorts. An adaptive selector chooses from the process's.
    invited, available = read_columns(folder, "num_invited", "num_available")
    rounds = (round for round in invited if round <= last)
    return all(len(process.cohort(round)) in (invited[round], available.get(round)) for round in rounds)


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
        f"{metadata.stored.find_continuing_release()}, or {advise_warm_start(folder)}"
    )


def advise_warm_start(folder: Path) -> str:
    """Say how to go on from a run's weights."""
    return f"start a new run from its weights with `model.init: {folder}`"
