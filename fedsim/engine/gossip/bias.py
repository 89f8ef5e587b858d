"""Report the bias of gossip's mean model, from the shares that `strategies/peers/shares.py` defines."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import numpy as np

from fedsim.core.contracts import Vector
from fedsim.engine.gossip.loop import GossipLoop
from fedsim.engine.round.feature import GossipRecord, RoundFeature, RunState
from fedsim.graphs.graph import has_one_way_edge
from fedsim.metrics.measured.gossip import OBJECTIVE_TV
from fedsim.metrics.summary_types import Summary
from fedsim.plugins.extension_point import is_users
from fedsim.plugins.users_members import list_users_members
from fedsim.strategies.peers.shares import compute_shares, explain_missing_shares, follow_work

MAX_DIRECTED_BIAS = 0.05
"""Above this `objective_tv`, a custom graph with directed edges gets a warning."""


class ReportBias(RoundFeature):
    """Adds `objective_tv`, `group_weight.NAME` and each client's `effective_weight`, or says why there are none."""

    def __init__(self, loop: GossipLoop) -> None:
        self.loop = loop
        self.rule = loop.strategy.rule
        self.targets = loop.experiment.population.weights
        self.why_missing = explain_missing_shares(self.rule, len(self.targets))
        overrides = list_users_members(type(self.rule)).keys() & {"get_graph", "exchange_messages"}
        self._has_custom_graph = is_users(self.rule.topology) or bool(overrides)
        self._has_custom_directed_edges = False

    def start(self, state: RunState[Any]) -> None:
        if self.why_missing is None:
            state.progress = replace(state.progress, work=np.zeros((len(self.targets), len(self.targets))))

    def after_step(self, record: GossipRecord) -> None:
        work = self.loop.progress.work
        outcome = record.outcome
        if work is None:
            return
        follow_work(work, outcome.exchange, outcome.cohort.clients, outcome.steps)
        if (bias := self._compute_bias()) is not None:
            record.values |= self.loop.plugin_metrics.drop_replaced({OBJECTIVE_TV: bias})
        if self._has_custom_graph:
            self._has_custom_directed_edges |= has_one_way_edge(outcome.exchange.live)

    def describe_clients(self) -> dict[str, Any]:
        shares = self._compute_shares()
        return {} if shares is None else {"effective_weight": shares}

    def before_evaluation(self, round: int) -> dict[str, float]:
        experiment = self.loop.experiment
        if experiment.membership is None or (shares := self._compute_shares()) is None:
            return {}
        weights = zip(experiment.scenario.groups or (), experiment.membership.sum_by_group(shares), strict=True)
        return {f"group_weight.{name}": float(weight) for name, weight in weights}

    def finish(self) -> None:
        if self._has_custom_directed_edges and (bias := self._compute_bias() or 0.0) > MAX_DIRECTED_BIAS:
            fact = f"the directed edges may favor some clients: {OBJECTIVE_TV} is {bias:.2f}"
            remedy = "absences also cause bias, so compare it with a run that uses each edge both ways"
            self.loop.warn_of_whole_run("directed_edges", f"strategy.topology: warning: {fact}; {remedy}")

    def summarize(self) -> Summary:
        if self.why_missing is not None:
            return {OBJECTIVE_TV: {"missing": self.why_missing}}
        return {}

    def _compute_shares(self) -> Vector | None:
        work = self.loop.progress.work
        return None if work is None else compute_shares(work, self.targets * self.loop.find_counted())

    def _compute_bias(self) -> float | None:
        shares = self._compute_shares()
        return None if shares is None else float(0.5 * np.abs(shares - self.targets).sum())
