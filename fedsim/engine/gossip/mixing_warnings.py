"""Warn about a gossip run whose models do not mix evenly, whose mean model misleads, or whose mail piles up."""

from __future__ import annotations

import logging
from dataclasses import dataclass

import numpy as np

from fedsim.engine.gossip.loop import GossipLoop
from fedsim.engine.round.feature import GossipRecord, RoundFeature
from fedsim.metrics.limits import ISOLATION
from fedsim.participation.departures import Departures
from fedsim.strategies.peers.isolation import describe_isolation
from fedsim.strategies.peers.mean_model import describe_inactive
from fedsim.strategies.peers.shares import describe_favoring_graph

log = logging.getLogger("fedsim")

MAX_MAIL_PER_CLIENT = 10
"""Beyond the clients' buffers, this many messages per client may wait on average without a warning."""


@dataclass
class MixingWarnings(RoundFeature):
    """Warns about the graph at the start, about waiting models once, and about isolation and the mean at the end."""

    loop: GossipLoop
    _has_warned: bool = False

    def before_round(self, round: int) -> None:
        strategy = self.loop.strategy
        weights = self.loop.experiment.population.weights
        if round == 1 and (text := describe_favoring_graph(strategy.rule, strategy.environment_info, weights)):
            self.loop.warn("favoring_graph", f"strategy.topology: warning: {text}")

    def after_step(self, record: GossipRecord) -> None:
        network = self.loop.strategy.rule.asynchronous
        pending = self.loop.progress.gossip.pending
        if network is None or network.max_waiting is not None or self._has_warned:
            return
        count = self.loop.strategy.environment_info.num_clients
        waiting = np.bincount(pending.receivers[pending.arrival <= record.number], minlength=count)
        if np.maximum(0, waiting - network.buffer).sum() > MAX_MAIL_PER_CLIENT * count:
            self._has_warned = True
            fact = f"in round {record.number}, {waiting.sum():,} messages wait for absent clients"
            cost = "their models stay in memory and in every checkpoint; set this key to keep only the newest"
            log.warning("strategy.asynchronous.max_waiting: warning: %s, and %s", fact, cost)

    def finish(self) -> None:
        loop = self.loop
        progress = self.loop.progress
        mean = progress.isolated_sum / max(1, progress.training_rounds)
        if text := describe_isolation(loop.strategy.rule, mean):
            loop.warn_of_whole_run(ISOLATION, f"strategy.topology: warning: {text}")
        active = loop.find_active()
        weights = loop.experiment.population.weights
        if text := describe_inactive(loop.strategy.rule, active, weights):
            loop.warn_of_whole_run("mean_of", f"strategy.mean_of: warning: {text}")
        elif active is not None:
            is_gone = Departures(loop.experiment.process, progress.round).find_departed(progress.round)
            if text := describe_inactive(loop.strategy.rule, active & ~is_gone, weights):
                loop.warn_of_whole_run(
                    "mean_of", f"strategy.mean_of: warning: {text}; a trace then needs `cycle: false`"
                )
