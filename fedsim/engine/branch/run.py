"""Create a branch: a folder that holds the parent's rounds and checkpoint under a new id, and then train on."""

from __future__ import annotations

import os
import shutil
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np

from fedsim.core import Problem, ScenarioError
from fedsim.core.config.input_files import resolve_path
from fedsim.core.run_files import ROUND_TABLES
from fedsim.engine.branch.changes import Change, describe_history, explain_idle_change, list_changes
from fedsim.engine.branch.parent import Parent
from fedsim.engine.branch.point import join_cohorts, join_rates
from fedsim.engine.branch.state import carry_state_over, check_clients_can_follow
from fedsim.engine.checkpoint.location import check_checkpoint_path
from fedsim.engine.checkpoint.storage import STATE_FILE, VerifiedCheckpoint, find_newest_checkpoint, write_checkpoint
from fedsim.engine.experiment import Experiment, build_experiment
from fedsim.engine.round.early_stopping import maximizes_stop_metric
from fedsim.engine.round.feature import RunState
from fedsim.engine.run.continuation import require_same_jobs, require_same_reading
from fedsim.engine.run.data_hash import DataHasher
from fedsim.engine.run.folder import check_out_folder, create_run_folder, list_optional_files
from fedsim.engine.run.frozen_weights import check_frozen_weights
from fedsim.engine.run.gpu_hosts import require_cuda_if_requested
from fedsim.engine.run.mkl_worker import adopt_stored_branch, call_in_worker, explain_missed_branch
from fedsim.engine.run.outputs import require_same_data
from fedsim.engine.run.run import Run, holding_run_folder
from fedsim.engine.run.session import RunSession
from fedsim.engine.run.temporary_folder import temporary_run_folder
from fedsim.engine.trained.unseen_tests import reject_scores_on_training_examples
from fedsim.metrics import new_run_id
from fedsim.metrics.events import Event
from fedsim.metrics.output_paths import resolve_run_database_address
from fedsim.metrics.sinks.base import Sink
from fedsim.participation.simulator import pack_cohort_bits
from fedsim.run_folder.copies import copy_metadata, copy_rounds
from fedsim.run_folder.formats.branch import BranchPoint
from fedsim.run_folder.previous_run import require_passwords
from fedsim.run_folder.reader import RunRecord
from fedsim.run_folder.trained_by import continue_after, describe_releases
from fedsim.scenario import STUDY_SECTIONS, Scenario, find_warnings, override, scenario_hash, slugify
from fedsim.scenario.loading import override_stored
from fedsim.scenario.raw_scenario import DICT_FILE_NAME, Overrides
from fedsim.store.run_folders import read_run_record
from fedsim.store.service_sink import check_service_token
from fedsim.system.files import check_path_is_valid
from fedsim.system.remote_checkpoint_folder import Digests, RemoteCheckpointFolder
from fedsim.system.signals import get_stop_signals


def execute_branch(
    path: str | Path,
    overrides: Overrides,
    *,
    note: Callable[[str], None],
    out: str | Path | None = None,
    overwrite: bool = False,
    sinks: Sequence[Sink] = (),
) -> Run:
    """Branch the run in a folder; see `fedsim.branch`. `note` receives the warnings, and the news of a replay."""
    source = check_path_is_valid(resolve_path(path), "the run's folder")
    call = partial(execute_branch, path, overrides, out=out, overwrite=overwrite)
    if result := call_in_worker(source, call, objects=overrides, sinks=sinks, note=note):
        return result
    mkl_branches = adopt_stored_branch(source)
    require_passwords(source, "branch", overrides)
    parent = Parent.read(source, note)
    for line in explain_missed_branch(mkl_branches):
        note(line)
    with _blaming_parent(parent):
        scenario, changes = _change_scenario(parent, overrides, note)
    store = scenario.metrics.store
    if store == parent.run.scenario.metrics.store and store and os.path.isabs(store):
        # The parent may have been copied or moved, along with its database.
        metrics = replace(scenario.metrics, store=resolve_run_database_address(parent.folder, store))
        scenario = replace(scenario, metrics=metrics)
    _check_destinations(parent, scenario, out, overwrite=overwrite)
    before = parent.build_experiment(scenario.engine)
    require_same_reading(parent.run.metadata, before)
    has_digests = bool(require_same_data(parent.folder, before))
    require_same_jobs(parent.run.metadata, before, parent.checkpoint)
    trained_by = continue_after(parent.run.metadata.trained_by, parent.round)
    if len(trained_by) > 1 and not sinks:
        note(describe_releases(trained_by))
    point = _describe_branch_point(parent, before, changes)
    with _blaming_parent(parent):
        experiment = build_experiment(scenario, branch=point, is_stored=True)
    check_clients_can_follow(before, experiment, changes)
    if experiment.client_evaluation is not None:
        reject_scores_on_training_examples(scenario, experiment.data)
    if scenario.rounds <= parent.round:
        text = f"the branch begins after round {parent.round}, and `rounds` includes the parent's"
        raise ScenarioError(f"rounds: {text}; set it above {parent.round}, got {scenario.rounds}")
    frozen = check_frozen_weights(parent.folder, parent.run.frozen_weights, experiment, "start a new run")
    record = read_run_record(parent.folder)
    gaps = [f"{parent.folder} lacks {part}, and so does its branch" for part in record.missing]
    for line in (*frozen, *gaps):
        note(line)
    with temporary_run_folder("fs-branch-") as scratch:
        saved = parent.fetch_checkpoint(before, scratch, note)
        state = carry_state_over(saved, record, before, experiment, changes)
        higher = maximizes_stop_metric(scenario)
        if reason := state.early_stopping.find_stop_reason(scenario.stop, parent.round, higher=higher):
            text = f"the branch would train no round, because {reason}"
            raise ScenarioError(f"stop: {text}; change that condition, or remove it with `--set stop=null`")
        default = f"{slugify(scenario.name)}-{scenario_hash(scenario, experiment.inputs)[:8]}"
        inherited = [name for name in ROUND_TABLES if (parent.folder / name).is_file()]
        optional = [*list_optional_files(experiment), *inherited]
        folder = create_run_folder(out, default, overwrite=overwrite, inputs=experiment.inputs, optional=optional)
        with holding_run_folder(folder, None):
            run = new_run_id()
            copy_metadata(parent.folder, folder.path, run)
            copy_rounds(parent.folder, folder.path, parent.round)
            point.write(folder.path)
            session = RunSession(
                experiment, folder, run, get_stop_signals(), is_new=False, sinks=sinks, mkl_branches=mkl_branches
            )
            # The branch may score other parts of the data.
            session.outputs.digests = DataHasher().digest(scenario, experiment.data) if has_digests else None
            session.inherited_events = _list_inherited_events(record, parent.round, run)
            _write_first_checkpoint(session, saved, state, has_changed=point.changed_after == point.round)
            session.check_machine_matches_checkpoint()
            # Free a second copy of the data and of the state for the training.
            del before, record, state
            shutil.rmtree(scratch, ignore_errors=True)
            return Run.from_session(session, session.run())


@contextmanager
def _blaming_parent(parent: Parent) -> Iterator[None]:
    try:
        yield
    except ScenarioError as error:
        if not error.problems:
            raise
        raise ScenarioError([_locate(problem, parent) for problem in error.problems]) from None


def _locate(problem: Problem, parent: Parent) -> Problem:
    """Name the parent as the place of a value that the user did not write."""
    return replace(problem, file=str(parent.folder), column=0) if problem.file == DICT_FILE_NAME else problem


def _change_scenario(
    parent: Parent, overrides: Overrides, note: Callable[[str], None]
) -> tuple[Scenario, list[Change]]:
    past = parent.run
    single_run = [(name, None) for name in sorted(STUDY_SECTIONS) if getattr(past.scenario, name) is not None]
    apply = override_stored if past.metadata.began_in_earlier_release else override
    with past.metadata.keeping_its_built_ins():
        scenario = apply(past.scenario, [*single_run, *overrides])
        changes = list_changes(past.scenario, scenario, parent.round)
        warned = set()
        for warning in find_warnings(scenario, single_run=True):
            note(str(_locate(warning, parent)))
            warned.add(warning.key)
    for change in changes:
        if change.key not in warned and (reason := explain_idle_change(scenario, change.key)):
            note(f"{change.key}: warning: {reason}")
    # A branch rounds as its parent does.
    client = replace(scenario.client, began_on_pytorch=past.scenario.client.began_on_pytorch)
    return replace(scenario, client=client, branch=describe_history(past.scenario, parent.round, changes)), changes


def _check_destinations(parent: Parent, scenario: Scenario, out: str | Path | None, *, overwrite: bool) -> None:
    """Raise the errors that would otherwise follow a long replay."""
    if out is not None:
        if check_path_is_valid(resolve_path(out), "--out").resolve().is_relative_to(parent.folder.resolve()):
            raise ScenarioError(f"--out {out}: would change the parent's folder; choose a folder outside it")
        check_out_folder(out, overwrite=overwrite)
    require_cuda_if_requested(scenario.engine)
    check_service_token(scenario.metrics.service, scenario.metrics.token_env)
    check_checkpoint_path(scenario)


def _describe_branch_point(parent: Parent, before: Experiment, changes: Sequence[Change]) -> BranchPoint:
    earlier = parent.run.branch
    rounds = range(1, parent.round + 1)
    point = BranchPoint(parent.run.run_id, os.path.abspath(parent.folder), parent.round)
    if earlier is not None:
        point = replace(point, changed_after=earlier.changed_after, rates=earlier.rates, cohorts=earlier.cohorts)
    if any(change.affects_training for change in changes):
        point = replace(point, changed_after=parent.round)
    if any(change.kind == "rate" for change in changes):
        get_rate = join_rates(earlier, before.scenario.client.get_lr)
        point = replace(point, rates=np.array([get_rate(round) for round in rounds], np.float64))
    if any(change.kind == "availability" for change in changes):
        process = join_cohorts(earlier, before.process)
        rows = [pack_cohort_bits(process.cohort(round), process.num_clients) for round in rounds]
        point = replace(point, cohorts=np.stack(rows))
    return point


def _list_inherited_events(record: RunRecord, last: int, run: str) -> Iterator[Event]:
    for event in record.describe_rounds(round for round in sorted(record.values) if round <= last):
        yield replace(event, run=run)
    # Other notices concern the parent's process and its end.
    for notice in record.notices.values():
        if notice.round <= last and (notice.client is not None or notice.kind in ("evaluation", "privacy")):
            yield replace(notice, run=run)


def _write_first_checkpoint(
    session: RunSession, saved: VerifiedCheckpoint, state: RunState[Any], *, has_changed: bool
) -> None:
    def copy_nodes(target: Path | RemoteCheckpointFolder) -> Digests:
        assert isinstance(saved.location, Path), "`fetch_checkpoint` makes a local copy"
        files = {name: digest for name, digest in saved.manifest.files.items() if name != STATE_FILE}
        for name in files:
            if isinstance(target, Path):
                shutil.copyfile(saved.location / name, target / name)
            else:
                target.upload_file(saved.location / name, name)
        return files

    results = dict(saved.manifest.found)
    # The summary must not show the parent's bias and variance as those of other settings.
    if has_changed:
        results.pop("probe", None)
    location = session.checkpoint_location
    write_checkpoint(
        location,
        state,
        copy_nodes,
        run=session.run_id,
        round=saved.round,
        scenario_hash=session.scenario_hash,
        versions=saved.manifest.versions,
        keep=1,
        latest_results=results,
    )
    session.restored_checkpoint = find_newest_checkpoint(location, session.run_id, session.scenario_hash, session.warn)
    session.last_saved_round = saved.round
