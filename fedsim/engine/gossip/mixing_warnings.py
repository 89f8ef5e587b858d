"""Warn about a gossip run whose models do not mix."""

from __future__ import annotations

import logging
from dataclasses import dataclass

from fedsim.engine.gossip.loop import GossipLoop
from fedsim.engine.round.feature import RoundFeature
from fedsim.strategies.peers.isolation import describe_isolation

log = logging.getLogger("fedsim")


@dataclass
class MixingWarnings(RoundFeature):
    """Warns at the end of a run if too many clients were isolated."""

    loop: GossipLoop

    def finish(self) -> None:
        progress = self.loop.progress
        mean = progress.isolated_sum / max(1, progress.training_rounds)
        if text := describe_isolation(self.loop.strategy.rule, mean):
            log.warning("strategy.topology: warning: %s", text)
