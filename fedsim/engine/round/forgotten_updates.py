"""End a run whose rule reads a stored update that it has declared forgotten."""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np

from fedsim.core.update_age import mark_recent
from fedsim.engine.round.feature import RoundFeature
from fedsim.engine.round.server_loop import ServerRecord
from fedsim.plugins.errors import PluginError


@dataclass
class CheckUpdateAges(RoundFeature):
    """Such an update is zero only if it was freed, so the probe, which keeps it, would change the training."""

    max_age: int

    def after_step(self, record: ServerRecord) -> None:
        coefficients = record.outcome.coefficients
        if coefficients is None or coefficients.stale is None:
            return
        last_seen = record.before.totals.last_seen
        is_forgotten = (last_seen > 0) & ~mark_recent(last_seen, record.number, self.max_age)
        clients = np.flatnonzero(is_forgotten & (coefficients.stale != 0))
        if len(clients):
            raise PluginError(
                f"strategy: in round {record.number}, the rule uses the update that client {clients[0]} sent in round "
                f"{last_seen[clients[0]]}, but get_max_update_age() is {self.max_age}; give older updates the "
                "coefficient 0, or raise that age"
            )
