"""Report how often each named group has taken part, and how much it has counted."""

from __future__ import annotations

from typing import Any

import numpy as np

from fedsim.core.contracts import Vector
from fedsim.engine.round.feature import AnyRecord, RoundFeature, RunState
from fedsim.engine.round.loop import AnyRoundLoop
from fedsim.engine.round.server_loop import ServerLoop
from fedsim.metrics.summary_types import Summary


class ReportGroups(RoundFeature):
    """Adds `group_participation.NAME` and `group_weight.NAME` to each evaluation."""

    def __init__(self, loop: AnyRoundLoop) -> None:
        experiment = loop.experiment
        assert experiment.membership is not None
        self.loop = loop
        self.names = tuple(experiment.scenario.groups or ())
        self.membership = experiment.membership
        self.sizes = self.membership.count_members(experiment.population.training_clients)

    def start(self, state: RunState[Any]) -> None:
        state.group_counts = np.zeros(len(self.names), np.int64)

    def after_step(self, record: AnyRecord) -> None:
        cohort = record.outcome.cohort
        state = self.loop.state
        # A client can be in a buffer twice.
        clients = cohort.clients if cohort.delays is None else np.unique(cohort.clients)
        state.group_counts = state.group_counts + self.membership.count_members(clients)

    def before_evaluation(self, round: int) -> dict[str, float]:
        if round == 0:
            return {}
        metrics = self._tag("group_participation", self.loop.state.group_counts / (round * np.maximum(self.sizes, 1)))
        if isinstance(self.loop, ServerLoop):
            weights = self.membership.sum_by_group(self.loop.progress.totals.effective_weights)
            if weights.sum() > 0:
                metrics |= self._tag("group_weight", weights / weights.sum())
        return metrics

    def summarize(self) -> Summary:
        sizes = np.diff(self.membership.boundaries).tolist()
        targets = self.membership.sum_by_group(self.loop.experiment.population.weights).tolist()
        groups = zip(self.names, sizes, targets, strict=True)
        return {"groups": {name: {"clients": size, "target_weight": target} for name, size, target in groups}}

    def _tag(self, metric: str, values: Vector) -> dict[str, float]:
        return {f"{metric}.{name}": value for name, value in zip(self.names, values.tolist(), strict=True)}
