"""Join a branch's learning rates and cohorts to those of the rounds that it took over."""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np
import numpy.typing as npt

from fedsim.core import NoCheckpointError, ParticipationProcess
from fedsim.core.contracts import Ids, Vector
from fedsim.run_folder.formats.branch import BranchPoint
from fedsim.strategies.lr_rescaling import Rates


def require_start(branch: BranchPoint | None, checkpoint: object) -> None:
    """Raise NoCheckpointError if a branch would begin again at round 1, which its scenario does not describe."""
    if branch is not None and checkpoint is None:
        raise NoCheckpointError(
            f"the checkpoint of round {branch.round}, from which this branch began, is missing; "
            f"restore it, or branch again from {branch.folder}"
        )


def join_rates(branch: BranchPoint | None, own: Rates) -> Rates:
    """Return the learning rates that a run has really had, given those of its scenario."""
    return own if branch is None or branch.rates is None else _JoinedRates(branch.rates, own)


def join_cohorts(branch: BranchPoint | None, own: ParticipationProcess) -> ParticipationProcess:
    """Return the cohorts that a run has really had, given the process of its scenario."""
    return own if branch is None or branch.cohorts is None else _JoinedProcess(branch.cohorts, own)


@dataclass(frozen=True, eq=False)
class _JoinedRates:
    earlier: Vector
    later: Rates

    def __call__(self, round: int) -> float:
        return float(self.earlier[round - 1]) if 0 < round <= len(self.earlier) else self.later(round)


@dataclass(frozen=True, eq=False)
class _JoinedProcess:
    earlier: npt.NDArray[np.uint8]
    later: ParticipationProcess
    probabilities: Vector | None = None

    @property
    def num_clients(self) -> int:
        return self.later.num_clients

    def cohort(self, round: int) -> Ids:
        if round > len(self.earlier):
            return self.later.cohort(round)
        return np.flatnonzero(np.unpackbits(self.earlier[round - 1]))
