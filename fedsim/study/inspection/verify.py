"""Verify a run: repeat some of its rounds in a temporary folder, and check that the results are bitwise identical."""

from __future__ import annotations

import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt

from fedsim.backends.host_checks import require_library
from fedsim.clients import mkl
from fedsim.core import FedsimError, NoCheckpointError, ScenarioError
from fedsim.core.config.input_files import resolve_path
from fedsim.core.errors import InputsChangedError
from fedsim.core.file_formats import NewerFormatError
from fedsim.core.releases import THIS_RELEASE
from fedsim.core.run_files import (
    CHECKPOINT_FOLDER,
    CLIENT_MODELS_FILE,
    ROUNDS_FILE,
)
from fedsim.engine.checkpoint import storage as checkpoint
from fedsim.engine.checkpoint.location import locate_checkpoints
from fedsim.engine.checkpoint.storage import VerifiedCheckpoint
from fedsim.engine.experiment import build_experiment
from fedsim.engine.run.continuation import require_same_jobs, require_same_reading
from fedsim.engine.run.frozen_weights import check_frozen_weights
from fedsim.engine.run.mkl_worker import adopt_stored_branch, call_in_worker, explain_missed_branch
from fedsim.engine.run.session import RunSession
from fedsim.engine.run.temporary_folder import temporary_run_folder
from fedsim.metrics.catalog import MetricCatalog
from fedsim.metrics.summary_types import Summary
from fedsim.run_folder.checksums import are_checksums_current, find_damaged_files
from fedsim.run_folder.copies import copy_rounds
from fedsim.run_folder.formats.models import NPZ_ERRORS, diff_params, has_client_models, have_same_client_models
from fedsim.run_folder.formats.rounds import count_complete_rounds, read_cells
from fedsim.run_folder.formats.summary import read_summary
from fedsim.run_folder.migrations.checkpoints import list_incomparable_arrays, list_incomparable_metrics
from fedsim.run_folder.mkl_branches import MklBranches, get_driver_branch
from fedsim.run_folder.previous_run import read_previous_run, require_passwords
from fedsim.run_folder.state import read_run_id, require_scenario
from fedsim.run_folder.user_files import find_user_files
from fedsim.run_folder.writer import RunFolder
from fedsim.scenario import CheckpointConfig, Scenario
from fedsim.scenario.sections import requires_deterministic_gpu_kernels
from fedsim.system.files import check_path_is_valid
from fedsim.system.signals import StopSignals, get_stop_signals


@dataclass(frozen=True)
class SavedRunState:
    """A run's state at its start, at a checkpoint or at its end.

    `fedsim verify` repeats the training from one such state and compares the result with a later one.
    """

    round: int
    checkpoint: VerifiedCheckpoint | None = None
    params_sha256: str | None = None

    def __str__(self) -> str:
        if self.round == 0:
            return "the start"
        return f"{'the checkpoint of' if self.checkpoint else 'the end,'} round {self.round}"


@dataclass(frozen=True)
class ReproducibilityCheckResult:
    """The result of `fedsim verify`: which rounds were repeated, what was compared, and the differences found.

    `first` and `last` delimit the repeated rounds. Both are None if the run's files are too damaged to repeat any
    round.
    """

    first: SavedRunState | None
    last: SavedRunState | None
    compared: tuple[str, ...]
    differences: tuple[str, ...]
    remark: str = ""
    method: str = "trained again"

    def __str__(self) -> str:
        if self.first is None or self.last is None:
            return "\n".join([f"nothing trained again: {len(self.differences)} differ", *self.differences])
        rounds = self.last.round - self.first.round
        if not rounds:
            return "\n".join(["nothing was trained again, because the run's input files changed", *self.differences])
        where = f"{rounds} round{'s' if rounds > 1 else ''} from {self.first} to {self.last}"
        if self.differences:
            lines = [f"{where} ({self.method}): {len(self.differences)} differ", *self.differences]
        elif not self.compared:
            lines = [f"{where} ({self.method}): nothing could be compared"]
        else:
            lines = [f"{where} ({self.method}): equal in {', '.join(self.compared)}"]
        return "\n".join([*lines, self.remark] if self.remark else lines)


def verify(
    path: str | Path, rounds: int | None = None, signals: StopSignals | None = None
) -> ReproducibilityCheckResult:
    """Check a run's files, repeat some of its rounds, and compare the results. The run folder is not modified.

    Training is repeated between two saved states: the start, a valid checkpoint or the end. If an input file has
    changed, nothing is trained, and that file is reported as the difference.

    Parameters
    ----------
    path : the run folder.
    rounds : repeat the longest interval of at most this many rounds. The default is the last interval.
    signals : the interrupt handler.

    Raises
    ------
    ScenarioError : the folder holds no run, its scenario was edited, or every interval is longer than `rounds`.
    """
    folder = check_path_is_valid(resolve_path(path), "the run's folder")
    if read_run_id(folder) is None:
        require_scenario(folder)
    if delegated := call_in_worker(folder, partial(verify, path, rounds), signals=signals):
        return delegated
    damage = find_damaged_files(folder)
    try:
        result = _rerun_rounds_and_compare(folder, rounds, signals)
    except InputsChangedError as error:
        return ReproducibilityCheckResult(SavedRunState(0), SavedRunState(0), (), (*damage, *str(error).splitlines()))
    except FedsimError as error:
        if not damage or isinstance(error, NewerFormatError):
            raise
        return ReproducibilityCheckResult(None, None, (), (*damage, f"cannot be trained again: {error}"))
    checked_files = ("files",) if are_checksums_current(folder) else ()
    return replace(result, compared=(*checked_files, *result.compared), differences=(*damage, *result.differences))


def _rerun_rounds_and_compare(
    folder: Path, rounds: int | None, signals: StopSignals | None
) -> ReproducibilityCheckResult:
    mkl_branches = adopt_stored_branch(folder)
    require_passwords(folder, "verify")
    past = read_previous_run(folder)
    if not requires_deterministic_gpu_kernels(past.scenario.engine):
        raise ScenarioError(f"{folder}: cannot be verified bitwise, because it ran with engine.deterministic: false")
    summary = read_summary(folder)
    checkpoint_errors: list[str] = []
    states = _find_saved_run_states(folder, past.scenario, past.run_id, past.scenario_hash, summary, checkpoint_errors)
    first, last = _choose_rounds_to_repeat(states, rounds, folder)
    if (complete_rounds := count_complete_rounds(folder)) < first.round:
        message = f"{ROUNDS_FILE}: has only {complete_rounds} complete rounds; verification needs {first.round}"
        return ReproducibilityCheckResult(None, None, (), (*checkpoint_errors, message))
    require_library(past.library, f"{folder} cannot be verified, because this machine")
    with temporary_run_folder("fs-verify-") as out:
        scenario = _build_verification_scenario(past.scenario, last.round, out.parent)
        out.mkdir()
        copy_rounds(folder, out, first.round)
        run_folder = RunFolder(out)
        with past.metadata.naming_its_release():
            experiment = build_experiment(scenario, None, past.inputs, branch=past.branch, is_stored=True)
        warnings = check_frozen_weights(folder, past.frozen_weights, experiment, "start a new run with `fedsim run`")
        try:
            require_same_reading(past.metadata, experiment)
            require_same_jobs(past.metadata, experiment, first.checkpoint)
        except ScenarioError as error:
            return ReproducibilityCheckResult(None, None, (), (*checkpoint_errors, str(error)))
        session = RunSession(
            experiment,
            run_folder,
            past.run_id,
            signals or get_stop_signals(),
            restored_checkpoint=first.checkpoint,
            is_new=False,
            stop_after_round=last.round,
            hash=past.scenario_hash,
            mkl_branches=mkl_branches,
        )
        new_summary = session.run()
        others = past.metadata.list_other_releases(first.round, last.round)
        if last.checkpoint is not None:
            last = replace(last, checkpoint=last.checkpoint.migrate_nodes(experiment.client_state))
        has_estimate = not isinstance(experiment.sampling_variance, str)
        ignored = list_incomparable_metrics(has_estimate=has_estimate) if others else set()
        result = _compare_original_and_repeat(
            first, last, new_summary, folder, out, session.catalog, ignored, has_old_format=bool(others)
        )
        machine = last.checkpoint.manifest.versions if last.checkpoint else summary.get("machine", {})
        result = excuse_other_branch(result, mkl_branches, get_driver_branch(machine))
        remarks = [f"{', '.join(past.unhashed_inputs)}: not hashed when the run began"] if past.unhashed_inputs else []
        remarks += [*warnings, *result.remark.splitlines()]
        if result.differences and others:
            remarks.append(
                f"fedsim {' and '.join(others)} trained these rounds, and fedsim {THIS_RELEASE} repeated them; that "
                "may be the cause, so see the changelog, or verify the run with its own release"
            )
        return replace(result, differences=(*checkpoint_errors, *result.differences), remark="\n".join(remarks))


def excuse_other_branch(
    result: ReproducibilityCheckResult, branches: MklBranches, last: str | None
) -> ReproducibilityCheckResult:
    """Replace the differences with a remark if the rounds were not repeated with the branch of MKL that trained them.

    `last` is the branch with which the last of these rounds was trained.
    """
    if not result.differences:
        return result
    reasons = explain_missed_branch(branches)
    if not reasons and last != branches.driver and mkl.needs_other_process(last):
        reasons = [f"the run began with MKL's branch {branches.driver}, and was resumed with {last}"]
    if not reasons:
        return result
    remark = f"the results were not verified: {len(result.differences)} differ, as expected, because {reasons[0]}"
    return replace(result, compared=(), differences=(), remark=remark)


def _find_saved_run_states(
    folder: Path, scenario: Scenario, run: str, hash: str, summary: Summary, checkpoint_errors: list[str]
) -> list[SavedRunState]:
    """Return the states from which a run can be repeated or compared: its start, its checkpoints and its end.

    The states are ordered by round. An invalid checkpoint is skipped, and its error message is appended to the list
    `checkpoint_errors`.
    """
    # A branch starts at its first checkpoint.
    states = {0: SavedRunState(0)} if scenario.branch is None else {}
    if summary.get("params_sha256") and summary.get("rounds"):
        states[summary["rounds"]] = SavedRunState(summary["rounds"], None, summary["params_sha256"])
    for path in checkpoint.list_checkpoints(locate_checkpoints(scenario, folder, run)):
        try:
            saved = checkpoint.verify_checkpoint(path, run, hash)
        except NoCheckpointError as error:
            checkpoint_errors.append(str(error))
            continue
        # A checkpoint of the last round and the end of the run become one state.
        digest = states[saved.round].params_sha256 if saved.round in states else None
        states[saved.round] = SavedRunState(saved.round, saved, digest)
    return [states[round] for round in sorted(states)]


def _choose_rounds_to_repeat(
    states: list[SavedRunState], rounds: int | None, folder: Path
) -> tuple[SavedRunState, SavedRunState]:
    pairs = [(start, end) for index, start in enumerate(states) for end in states[index + 1 :]]
    if not pairs:
        raise ScenarioError(f"{folder}: there is nothing to verify, because the run has not finished a round")
    if rounds is None:
        return states[-2], states[-1]
    short_enough = [pair for pair in pairs if pair[1].round - pair[0].round <= rounds]
    if not short_enough:
        shortest = min(end.round - start.round for start, end in pairs)
        raise ScenarioError(
            f"{folder}: --rounds {rounds} is too small, because the run's saved states (start, checkpoints and end) "
            f"are at least {shortest} rounds apart; use --rounds {shortest}"
        )
    return max(short_enough, key=lambda pair: (pair[1].round - pair[0].round, pair[1].round))


def _build_verification_scenario(scenario: Scenario, rounds: int, temporary: Path) -> Scenario:
    """Return a copy of a run's scenario with which `fedsim verify` repeats the run to check its reproducibility.

    The copy saves a checkpoint every `rounds` rounds. It logs only to a database in the scratch folder `temporary`.
    """
    metrics = replace(
        scenario.metrics, store=f"sqlite:///{temporary}/fedsim.db", service=None, token_env=None, sinks=()
    )
    return replace(scenario, metrics=metrics, checkpoint=CheckpointConfig(every=rounds, keep=1))


def _compare_original_and_repeat(
    first: SavedRunState,
    last: SavedRunState,
    summary: Summary,
    folder: Path,
    out: Path,
    catalog: MetricCatalog,
    ignored: set[str],
    *,
    has_old_format: bool,
) -> ReproducibilityCheckResult:
    compared = []
    differences = []
    if last.params_sha256 is not None:
        compared.append("parameters")
        if summary["params_sha256"] != last.params_sha256:
            differences.append(f"params_sha256: was {last.params_sha256}, is {summary['params_sha256']}")
    if last.checkpoint is not None:
        compared.append("server and client state")
        run = summary["run"]
        repeated = checkpoint.verify_checkpoint(
            out / CHECKPOINT_FOLDER / checkpoint.format_checkpoint_folder_name(last.round),
            run,
            summary["scenario_hash"],
        )
        differences += _diff_checkpoints(last.checkpoint, repeated, ignored, has_old_format=has_old_format)
    if last.params_sha256 is not None:
        differences += diff_params(folder, out)
    if (
        last.params_sha256 is not None
        and has_client_models(folder)
        and CLIENT_MODELS_FILE not in find_user_files(folder)
    ):
        compared.append("the clients' models")
        if not have_same_client_models(folder, out):
            differences.append(f"{CLIENT_MODELS_FILE}: the clients' models differ")
    lines = _diff_round_metrics(folder, out, first.round, last.round, catalog, ignored, has_old_format=has_old_format)
    return ReproducibilityCheckResult(first, last, (*compared, "metrics of these rounds"), (*differences, *lines))


def _diff_checkpoints(
    before: VerifiedCheckpoint, now: VerifiedCheckpoint, ignored: set[str], *, has_old_format: bool
) -> Iterator[str]:
    """Yield a message for each client state file and each server state array that differs between two checkpoints."""
    for name in sorted({*before.manifest.files, *now.manifest.files} - {checkpoint.STATE_FILE}):
        old_file = before.manifest.files.get(name)
        new_file = now.manifest.files.get(name)
        if old_file != new_file and not _has_same_arrays(before, now, name):
            stored_hash, new_hash = (entry[0] if entry else "missing" for entry in (old_file, new_file))
            yield f"{name} of the checkpoint: the hash was {stored_hash}, but is {new_hash} in the repeated run"
    try:
        stored = before.read_arrays()
        computed = now.read_arrays()
    except NPZ_ERRORS as error:
        yield f"{checkpoint.STATE_FILE} of the checkpoint: cannot be read ({error})"
        return
    # The state may gain fields between releases, so an old checkpoint is compared on the arrays that it has.
    for name in sorted({*stored, *(() if has_old_format else computed)} - list_incomparable_arrays(stored)):
        if name.startswith(tuple(f"progress.server.steps.{metric}" for metric in ignored)):
            continue
        if name not in stored or name not in computed:
            problem = "missing from the saved run" if name in computed else "missing from the repeated run"
            yield f"{checkpoint.STATE_FILE} of the checkpoint: {name} is {problem}"
        elif _get_dtype_shape_and_bytes(stored[name]) != _get_dtype_shape_and_bytes(computed[name]):
            yield f"{checkpoint.STATE_FILE} of the checkpoint: {name} differs"


@contextmanager
def _open_files(saved: VerifiedCheckpoint, prefix: str) -> Iterator[Path]:
    """Yield a local folder with the checkpoint's files that start with `prefix`."""
    if isinstance(saved.location, Path):
        yield saved.location
        return
    with tempfile.TemporaryDirectory(prefix="fs-verify-") as name:
        saved.location.download(Path(name), prefix)
        yield Path(name)


def _has_same_arrays(before: VerifiedCheckpoint, now: VerifiedCheckpoint, name: str) -> bool:
    """Compare an archive by content, because its headers depend on the version of Python."""

    def read(saved: VerifiedCheckpoint) -> dict[str, object]:
        with _open_files(saved, name) as folder, np.load(folder / name, allow_pickle=False) as arrays:
            return {key: _get_dtype_shape_and_bytes(array) for key, array in arrays.items()}

    try:
        return name.endswith(".npz") and read(before) == read(now)
    except NPZ_ERRORS:
        return False


def _get_dtype_shape_and_bytes(array: npt.NDArray[Any]) -> tuple[object, ...]:
    return array.dtype, array.shape, array.tobytes()


def _diff_round_metrics(
    before: Path,
    now: Path,
    first: int,
    last: int,
    catalog: MetricCatalog,
    ignored: set[str],
    *,
    has_old_format: bool,
) -> Iterator[str]:
    """Compare the per-round metrics (rounds.csv) of a run and its repetition, and yield a message for each difference.

    Only rounds after round `first` are compared. Timing metrics are ignored.
    """
    old_rows = read_cells(before)
    new_rows = read_cells(now)
    for round in range(first + 1, last + 1):
        left = old_rows.get(str(round), {})
        right = new_rows.get(str(round), {})
        # An old run lacks the columns that were added since.
        names = left if has_old_format and left else {**left, **right}
        for name in (name for name in names if _is_reproducible(name, catalog, has_old_format=has_old_format)):
            values = left.get(name, ""), right.get(name, "")
            if values[0] != values[1] and name not in ignored:
                yield f"round {round}, {name}: was {values[0]}, is {values[1]}"


def _is_reproducible(name: str, catalog: MetricCatalog, *, has_old_format: bool) -> bool:
    metric = catalog.find(name)
    if metric is None:  # A plugin returned it. The suffix marks seconds.
        return not (has_old_format or name.endswith("_s"))
    return metric.reproducible
