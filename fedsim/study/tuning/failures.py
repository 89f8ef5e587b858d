"""Decide what a failed trial means. It ranks last, unless the machine or a bug in the method is to blame."""

from __future__ import annotations

import errno
import os
from collections.abc import Sequence

from fedsim.analysis.run_result import RunResult
from fedsim.analysis.views.table import format_settings
from fedsim.core import CapacityError, ClusterLostError, DiskError, FedsimError, LockedError, NonFiniteError
from fedsim.core.config.input_files import require_unchanged_input_files
from fedsim.study.execution.run_execution import PlannedRun

_MACHINE_CODES = {error.exit_code for error in (CapacityError, ClusterLostError, DiskError, LockedError)}
_FULL_DISK = os.strerror(errno.ENOSPC), os.strerror(errno.EDQUOT)
"""A user's own code may be the first to meet a full disk."""
_NON_FINITE_UPDATE = "numbers of the update are not finite"
"""This error has the exit code of an exception, but a sound rule may overflow at rates that are too large."""

Failure = tuple[PlannedRun, RunResult]


class TuningError(FedsimError):
    """Tuning cannot go on. The exit code is the highest of the failed runs'."""

    def __init__(self, text: str, exit_code: int) -> None:
        super().__init__(text)
        self.exit_code = exit_code


def name_trial(run: PlannedRun) -> str:
    """Name a trial by its method and its values."""
    return f"{run.entry}, {format_settings(run.trial or {})}"


def raise_if_interrupted(runs: Sequence[PlannedRun], outcomes: Sequence[RunResult]) -> None:
    """Raise an error if a trial failed for a reason that says nothing about its values."""
    interrupted = []
    for run, outcome in zip(runs, outcomes, strict=True):
        if outcome.status != "failed":
            continue
        if outcome.exit_code in _MACHINE_CODES or any(text in outcome.error for text in _FULL_DISK):
            interrupted.append((run, outcome))
        else:
            require_unchanged_input_files(run.inputs, since="since this study began")
    _raise(interrupted, "remove the cause and repeat the command; the study continues with its finished trials")


def raise_if_broken(runs: Sequence[PlannedRun], outcomes: Sequence[RunResult]) -> None:
    """Given the first trials, raise an error if all those of a method ended with an exception."""
    by_method: dict[tuple[str, str], list[Failure]] = {}
    for run, outcome in zip(runs, outcomes, strict=True):
        by_method.setdefault((run.setting, run.entry), []).append((run, outcome))
    broken = [own[0] for own in by_method.values() if all(_has_raised(outcome) for _, outcome in own)]
    _raise(broken, "all first trials of this method failed; fix it or remove it, and repeat the command")


def _has_raised(outcome: RunResult) -> bool:
    is_non_finite = outcome.exit_code == NonFiniteError.exit_code or _NON_FINITE_UPDATE in outcome.error
    return outcome.status == "failed" and not is_non_finite


def _raise(failures: Sequence[Failure], advice: str) -> None:
    if failures:
        lines = (f"tuning {name_trial(run)}, seed {run.scenario.seed}: {result.error}" for run, result in failures)
        raise TuningError("\n".join([*dict.fromkeys(lines), advice]), max(result.exit_code for _, result in failures))
