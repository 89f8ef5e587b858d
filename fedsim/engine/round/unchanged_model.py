"""Notice the rounds that leave the model as it was, and say why.

A pause is a series of such rounds. Buffers do not count, because running statistics change even at a rate of 0.
"""

from __future__ import annotations

import logging
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING

import numpy as np

from fedsim.core.contracts import Parameters
from fedsim.core.gpu_arrays import is_on_gpu
from fedsim.core.strategy_traits import read_traits
from fedsim.engine.experiment import Experiment
from fedsim.engine.round.feature import AnyRecord, RoundFeature
from fedsim.engine.round.loop import AnyRoundLoop
from fedsim.engine.round.server_loop import TrainingState
from fedsim.metrics.summary_types import Summary
from fedsim.scenario.checks.idle_settings import find_zero_rate
from fedsim.server.base import RoundResult

if TYPE_CHECKING:
    from fedsim.server.gossip import GossipRoundResult

log = logging.getLogger("fedsim")

LONG_PAUSE = 10
"""A shorter pause is reported only if it ends the run."""

# The causes: nobody took part, a learning rate is 0, the rule made no update, or the step rounds to nothing.
EMPTY = "empty"
ZERO_RATE = "zero rate"
WITHHELD = "withheld"
TOO_SMALL = "too small"


def find_server_pause(
    experiment: Experiment, before: Parameters, after: Parameters, outcome: RoundResult
) -> str | None:
    """Return why a round changed neither the global nor a personal model, or None if it changed one."""
    size = experiment.trainer.layout.size
    round = outcome.cohort.round
    # Most rounds change the last bias, which saves a CPU a pass over the model.
    has_new_bias = size and not is_on_gpu(after) and before[size - 1] != after[size - 1]
    if has_new_bias or not np.array_equal(before[:size], after[:size]):
        return None
    if any(report.patch_rank for report in outcome.reports.values()):
        return None
    scenario = experiment.scenario
    has_cohort = bool(len(outcome.cohort))
    is_withheld = has_cohort and size > 0 and experiment.own_rule is None and outcome.update is None
    has_trained = has_cohort or (scenario.personal is not None and scenario.personal.trains_offline)
    if not has_trained:
        return EMPTY
    if experiment.trainer.personal_tensor_names and scenario.client.get_lr(round) and not is_withheld:
        return None
    if find_zero_rate(scenario, round) is not None:
        return ZERO_RATE
    return WITHHELD if is_withheld else TOO_SMALL


def find_gossip_pause(experiment: Experiment, outcome: GossipRoundResult) -> str | None:
    """Return why a round changed no client's model, or None if one trained or received a model."""
    if outcome.exchange.delivered:
        return None
    if not len(outcome.cohort):
        return EMPTY
    return None if find_zero_rate(experiment.scenario, outcome.cohort.round) is None else ZERO_RATE


@dataclass(frozen=True)
class Pause:
    """The current pause. It is saved in checkpoints.

    Attributes
    ----------
    rounds, trained : its length, and in how many of its rounds clients trained.
    cause : the cause in the last of those, or else EMPTY.
    longest_before : the length of the longest earlier pause.
    """

    rounds: int = 0
    trained: int = 0
    cause: str = EMPTY
    longest_before: int = 0

    def add_round(self, cause: str | None) -> Pause:
        """Extend the pause by a round with this cause. None ends it."""
        if cause is None:
            return Pause(longest_before=max(self.longest_before, self.rounds)) if self.rounds else self
        if cause == EMPTY:
            return replace(self, rounds=self.rounds + 1)
        return replace(self, rounds=self.rounds + 1, trained=self.trained + 1, cause=cause)


@dataclass
class PauseReporter(RoundFeature):
    """Follows a run's pauses, and warns once about each cause."""

    loop: AnyRoundLoop
    _reported: set[str] = field(default_factory=set)

    @property
    def pause(self) -> Pause:
        """The current pause."""
        return self.loop.state.pause or Pause()

    def after_step(self, record: AnyRecord) -> None:
        experiment = self.loop.experiment
        outcome = record.outcome
        round = record.number
        if isinstance(outcome, RoundResult):
            assert isinstance(record.before, TrainingState)
            before = record.before.server.params
            after = self.loop.progress.server.params
            cause = find_server_pause(experiment, before, after, outcome)
        else:
            cause = find_gossip_pause(experiment, outcome)
        record.is_changed = cause is None
        self.loop.state.pause = self.pause.add_round(cause)
        scenario = experiment.scenario
        # Momentum and stored updates move the model at a rate of 0 too, but nothing new is learned.
        counts_rate = cause == ZERO_RATE or scenario.client.uses_built_in_training
        if counts_rate and (zero := find_zero_rate(scenario, round)) is not None:
            path, remedy = zero
            self._warn(ZERO_RATE, ".".join(path), f"the learning rate is 0 in round {round}; {remedy}")
        elif self.pause.trained == LONG_PAUSE:
            self._warn(self.pause.cause, *self._explain(round))

    def finish(self) -> None:
        """Warn if the run ends in a pause that chance does not explain."""
        if self.loop.status == "diverged":
            return
        round = self.loop.last_round
        # A run without any participant has a notice of its own.
        if self._is_notable(round) and (self.pause.trained or self.pause.rounds < round):
            self._warn(self.pause.cause, *self._explain(round))

    def summarize(self) -> Summary:
        """Return the summary's entry `unchanged`, unless the run ended by converging or has the entry `empty`."""
        round = self.loop.last_round
        if self.loop.status == "diverged":
            return {}
        has_moved = self.pause.rounds < round
        if not self._is_notable(round) or self.pause.cause == (TOO_SMALL if has_moved else EMPTY):
            return {}
        return {"unchanged": self._explain(round)[1]}

    def _is_notable(self, round: int) -> bool:
        pause = self.pause
        is_long = pause.rounds >= LONG_PAUSE or (pause.rounds > 2 and 2 * pause.rounds > round)
        return pause.trained > 0 or (is_long and pause.rounds > 2 * pause.longest_before)

    def _explain(self, round: int) -> tuple[str, str]:
        """Return the responsible key and the message."""
        scenario = self.loop.experiment.scenario
        pause = self.pause
        first = round - pause.rounds + 1
        span = f"round {round}" if first == round else f"rounds {first} to {round}"
        fact = f"the model did not change in {span}"
        if pause.cause == EMPTY:
            return "participation", f"{fact}, because no client took part"
        if pause.cause == ZERO_RATE:
            return "client.lr", f"{fact}, because the learning rate is 0"
        if pause.cause == TOO_SMALL:
            cause = "the step is 0 or too small for float32"
            return "client.lr", f"{fact}, because {cause}; unless it has converged, check the rates and the rule"
        rule = scenario.strategy.rule or scenario.strategy
        section = "strategy" if rule is scenario.strategy else "strategy.inner"
        if read_traits(rule).init == "wait":
            cause = "`init: wait` holds it until every client has taken part"
            return f"{section}.init", f"{fact}, because {cause}; use `init: zero`, or make every client available"
        return section, f"{fact}, because {read_traits(rule).name} made no update although clients trained"

    def _warn(self, cause: str, key: str, text: str) -> None:
        if cause not in self._reported:
            self._reported.add(cause)
            log.warning("%s: warning: %s", key, text)
