"""Copy finished runs from other studies instead of training them again.

The candidates are the runs in the study's results database and in the default one, and the trials of the studies in
the same places. A copy gets an id of its own, so that resuming or deleting one of the two leaves the other as it is.
"""

from __future__ import annotations

import json
import logging
import os
import shutil
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from sqlalchemy.exc import SQLAlchemyError

from fedsim.analysis.frames import open_database_for_reading
from fedsim.analysis.run_result import RunResult
from fedsim.core import FedsimError
from fedsim.core.run_files import (
    CHECKPOINT_FOLDER,
    LOCK_FILE,
    MANIFEST_FILE,
    METADATA_FILE,
    SCENARIO_FILE,
    SPOOL_FILE,
    SUMMARY_FILE,
)
from fedsim.metrics.database_address import hide_password
from fedsim.metrics.events import new_run_id
from fedsim.metrics.output_paths import resolve_run_database_address
from fedsim.run_folder.checksums import CHECKSUMS_KEY, compute_file_checksums, find_damaged_files
from fedsim.run_folder.formats.summary import write_summary
from fedsim.run_folder.metadata import METADATA_ERRORS, RunMetadata
from fedsim.scenario import Scenario, dump, scenario_hash, to_mapping
from fedsim.store.copying import copy_run_rows, find_folders_by_scenario_hash
from fedsim.store.database import Store
from fedsim.study.run_execution import (
    DATABASE_FILE,
    STUDY_METADATA_FILE,
    ExecutableRun,
    JobsByIndex,
    PlannedRun,
    compute_run_hash,
    find_finished_run,
    resolve_local_device,
    with_shared_results_database,
)
from fedsim.study.stored_runs import StoredRun
from fedsim.system.files import create_folder_atomically

log = logging.getLogger(__name__)


def copy_finished_runs(plan: Sequence[PlannedRun], jobs: JobsByIndex) -> dict[int, RunResult]:
    """Copy the runs that another study has finished with the same settings, and remove them from `jobs`."""
    pending = {
        index: with_shared_results_database(job.scenario, job.folder)
        for index, job in jobs.items()
        if not job.overwrite and not job.folder.exists() and _writes_only_to_folder_and_database(job.scenario)
    }
    targets = {index: resolve_run_database_address(jobs[index].folder, s.metrics.store) for index, s in pending.items()}
    copied = {}
    for source, index, original in _find_candidates(plan, targets, jobs):
        if index not in copied and _is_same_run(original, plan[index]):
            try:
                copied[index] = _copy_run(source, original, targets[index], jobs[index].folder, pending[index])
            except (OSError, SQLAlchemyError, FedsimError) as error:
                log.warning("%s: could not be copied, so it is trained again: %s", original, error)
                shutil.rmtree(jobs[index].folder, ignore_errors=True)
    # A diverged run stays a job, which reports the stored result without training.
    finished = {index: result for index, result in copied.items() if result.status != "diverged"}
    for index in finished:
        del jobs[index]
    return finished


def _writes_only_to_folder_and_database(scenario: Scenario) -> bool:
    has_outside_checkpoints = scenario.checkpoint is not None and scenario.checkpoint.path is not None
    return not (scenario.metrics.sinks or scenario.metrics.service or has_outside_checkpoints)


def _find_candidates(
    plan: Sequence[PlannedRun], targets: Mapping[int, str], jobs: JobsByIndex
) -> Iterator[tuple[Store, int, Path]]:
    hashes = {index: scenario_hash(plan[index].scenario, plan[index].inputs) for index in targets}
    addresses = [*targets.values(), os.path.abspath(Path("runs", DATABASE_FILE)), os.path.abspath(DATABASE_FILE)]
    addresses += _find_tuning_databases([jobs[index] for index in targets if plan[index].trial is not None])
    for address in dict.fromkeys(addresses) if targets else ():
        with suppress(FedsimError, SQLAlchemyError), open_database_for_reading(address) as source:
            folders = find_folders_by_scenario_hash(source)
            for index, hash in hashes.items():
                yield from ((source, index, Path(folder)) for folder in folders.get(hash, ()))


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
    is_in_study = any((parent / STUDY_METADATA_FILE).exists() for parent in folder.parents[:2])
    if not is_in_study or (folder / LOCK_FILE).exists() or (folder / SPOOL_FILE).exists():
        return False
    try:
        stored = StoredRun(folder, RunMetadata.read(folder))
        # An older release may have read the same input files differently.
        if stored.has_old_folder_format or not stored.can_be_reused(planned):
            return False
        result = find_finished_run(folder, planned, or_diverged=True)
        if result is None:
            return False
        on_cpu = result.summary["machine"]["device"] == "cpu"  # `device: auto` may have meant another device.
    except (*METADATA_ERRORS, FedsimError):
        return False
    return on_cpu == (resolve_local_device(planned.scenario.engine) == "cpu") and not find_damaged_files(folder)


def _copy_run(source: Store, original: Path, address: str, folder: Path, scenario: Scenario) -> RunResult:
    run, home = new_run_id(), os.path.abspath(folder)
    summary = json.loads((original / SUMMARY_FILE).read_bytes())
    old_run, text = summary["run"], dump(scenario)
    folder.parent.mkdir(exist_ok=True)
    with Store(address, busy_s=10.0) as target:
        with create_folder_atomically(folder) as copy:
            shutil.copytree(original, copy, dirs_exist_ok=True)
            lines = (copy / SCENARIO_FILE).read_text("utf-8").splitlines(keepends=True)
            (copy / SCENARIO_FILE).write_text("".join(line for line in lines if line.startswith("#")) + text, "utf-8")
            _update_json(
                copy / METADATA_FILE, run=run, began=[os.getcwd(), home], folder=home, scenario=to_mapping(scenario)
            )
            for manifest in copy.glob(f"{CHECKPOINT_FOLDER}/*/{MANIFEST_FILE}"):
                _update_json(manifest, run=run)
            summary |= {"run": run, "name": scenario.name, "folder": home, "copied_from": str(original)}
            summary |= {"store": hide_password(target.url) if "://" in address else address}
            summary = write_summary(copy / SUMMARY_FILE, summary | {CHECKSUMS_KEY: compute_file_checksums(copy)})
        changes = {"run": run, "name": scenario.name, "folder": home, "scenario": text, "summary": json.dumps(summary)}
        copy_run_rows(source, target, old_run, changes)
    return RunResult(folder, summary["status"], summary, was_reused=True)


def _update_json(path: Path, **changes: Any) -> None:
    path.write_text(json.dumps(json.loads(path.read_bytes()) | changes, indent=1))
