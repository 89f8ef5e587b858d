"""Copy finished runs from other studies instead of training them again.

The candidates are the runs in the study's results database and in the default one, and the trials of the studies in
the same places. A copy gets an id of its own, so that resuming or deleting one of the two leaves the other as it is.
"""

from __future__ import annotations

import logging
import os
import shutil
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from sqlalchemy.exc import SQLAlchemyError

from fedsim.analysis.frames import open_database_for_reading
from fedsim.analysis.run_result import RunResult
from fedsim.clients import mkl
from fedsim.core import FedsimError
from fedsim.metrics.events import new_run_id
from fedsim.metrics.output_paths import resolve_run_database_address
from fedsim.run_folder.checksums import find_damaged_files
from fedsim.run_folder.copies import copy_finished_run
from fedsim.run_folder.discovery import is_study
from fedsim.run_folder.metadata import METADATA_ERRORS, RunMetadata
from fedsim.run_folder.mkl_branches import MklBranches
from fedsim.run_folder.reader import read_folder
from fedsim.run_folder.state import has_lock_file, has_undelivered_events
from fedsim.scenario import Scenario, scenario_hash
from fedsim.store.copying import find_folders_by_scenario_hash
from fedsim.store.database import Store
from fedsim.store.schema import StoreError
from fedsim.study.execution.run_execution import (
    DATABASE_FILE,
    ExecutableRun,
    JobsByIndex,
    PlannedRun,
    compute_run_hash,
    find_changed_source,
    find_finished_run,
    resolve_local_device,
    with_shared_results_database,
)
from fedsim.study.execution.run_sources import SourceCheck
from fedsim.study.execution.run_warnings import repeat_data_warnings
from fedsim.study.execution.stored_runs import has_same_settings, is_outdated

log = logging.getLogger(__name__)


def copy_finished_runs(plan: Sequence[PlannedRun], jobs: JobsByIndex, sources: SourceCheck) -> dict[int, RunResult]:
    """Copy the runs that another study has finished with the same settings, and remove them from `jobs`."""
    pending = {
        index: with_shared_results_database(job.scenario, job.folder)
        for index, job in jobs.items()
        if _may_be_copied(job)
    }
    targets = {index: resolve_run_database_address(jobs[index].folder, s.metrics.store) for index, s in pending.items()}
    copied = {}
    for index, original in _find_candidates(plan, targets, jobs):
        if (
            index not in copied
            and _is_same_run(original, plan[index])
            and not find_changed_source(original, plan[index], sources)
        ):
            try:
                copied[index] = _copy_run(original, targets[index], jobs[index].folder, pending[index])
            except (OSError, SQLAlchemyError, StoreError, FedsimError) as error:
                log.warning("%s: could not be copied, so it is trained again: %s", original, error)
                shutil.rmtree(jobs[index].folder, ignore_errors=True)
    # A diverged run stays a job, which reports the stored result without training.
    finished = {index: result for index, result in copied.items() if result.status != "diverged"}
    for index in finished:
        repeat_data_warnings(jobs.pop(index).folder.name, finished[index].summary)
    return finished


def _may_be_copied(job: ExecutableRun) -> bool:
    if job.overwrite or job.folder.exists():
        return False
    scenario = job.scenario
    has_outside_checkpoints = scenario.checkpoint is not None and scenario.checkpoint.path is not None
    return not (scenario.metrics.sinks or scenario.metrics.service or has_outside_checkpoints)


def _find_candidates(
    plan: Sequence[PlannedRun], targets: Mapping[int, str], jobs: JobsByIndex
) -> Iterator[tuple[int, Path]]:
    hashes = {index: scenario_hash(plan[index].scenario, plan[index].inputs) for index in targets}
    addresses = [*targets.values(), os.path.abspath(Path("runs", DATABASE_FILE)), os.path.abspath(DATABASE_FILE)]
    addresses += _find_tuning_databases([jobs[index] for index in targets if plan[index].trial is not None])
    if not targets:
        return
    for address in dict.fromkeys(addresses):
        with suppress(FedsimError, SQLAlchemyError), open_database_for_reading(address) as source:
            folders = find_folders_by_scenario_hash(source)
            for index, hash in hashes.items():
                yield from ((index, Path(folder)) for folder in folders.get(hash, ()))


def _find_tuning_databases(trials: Sequence[ExecutableRun]) -> Iterator[str]:
    """Each study keeps its trials in a database of its own. Their folders' names show which are worth opening."""
    if not trials:
        return
    hashes = {compute_run_hash(trial.scenario, trial.inputs) for trial in trials}
    tuning = trials[0].folder.absolute().parent
    for home in dict.fromkeys([tuning.parent.parent, Path.cwd() / "runs", Path.cwd()]):
        for folder in sorted(home.glob(f"*/{tuning.name}/*")):
            if folder.name.rpartition("-")[2] in hashes:
                yield str(folder.with_name(DATABASE_FILE))


def _is_same_run(folder: Path, planned: PlannedRun) -> bool:
    """Return whether a study has finished the planned run in `folder`, and the files there are intact."""
    is_in_study = any(is_study(parent) for parent in folder.parents[:2])
    if not is_in_study or has_lock_file(folder) or has_undelivered_events(folder):
        return False
    try:
        stored = RunMetadata.read(folder)
        if is_outdated(folder) or not has_same_settings(stored, planned):
            return False
        # Each run measures the metrics of its own study.
        defined_in = stored.scenario["metrics"].get("defined_in") or ()
        if tuple(defined_in) != (planned.scenario.metrics.defined_in or ()):
            return False
        result = find_finished_run(folder, planned, or_diverged=True)
        if result is None:
            return False
        on_cpu = result.summary["machine"]["device"] == "cpu"  # `device: auto` may have meant another device.
    except (*METADATA_ERRORS, FedsimError):
        return False
    branch = MklBranches.read(folder).driver
    # A new run would round differently.
    if branch is not None and mkl.has_branch(branch) and not mkl.is_default(branch):
        return False
    return on_cpu == (resolve_local_device(planned.scenario.engine) == "cpu") and not find_damaged_files(folder)


def _copy_run(original: Path, address: str, folder: Path, scenario: Scenario) -> RunResult:
    with Store(address, busy_s=10.0) as target:
        summary = copy_finished_run(original, folder, new_run_id(), scenario, address)
        target.write(read_folder(folder).list_events())
    return RunResult(folder, summary["status"], summary, was_reused=True)
