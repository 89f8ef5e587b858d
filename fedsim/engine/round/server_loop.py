"""The round loop with a central server."""

from __future__ import annotations

from collections.abc import Mapping
from concurrent.futures import Executor
from dataclasses import dataclass, field, replace
from functools import cached_property
from math import isfinite
from typing import Any

import numpy as np
import numpy.typing as npt

from fedsim.backends.grid import CollectedReplies, RoundWork
from fedsim.clients.device_arrays import TrainingDevice
from fedsim.core.contracts import SUMMED_DIAGNOSTICS, Parameters, RuleState
from fedsim.core.strategy_traits import read_traits
from fedsim.engine.round.feature import RoundRecord
from fedsim.engine.round.loop import CompletedRound, PendingEvaluation, RoundLoop
from fedsim.engine.round.metrics import RunTotals, compute_round_metrics
from fedsim.engine.round.plugin_metrics import PluginMetrics
from fedsim.engine.round.server_evaluation import ServerEvaluation
from fedsim.engine.round.traffic import record_traffic
from fedsim.models.traits import read_model_traits
from fedsim.server.base import RoundResult, ServerState, ServerStrategy
from fedsim.server.influence import has_unequal_steps, measure_work


@dataclass
class TrainingState:
    """The server's state after a round. The last two fields belong to features, and stand here in stored runs."""

    round: int
    server: ServerState
    totals: RunTotals
    compared_rule_states: Mapping[str, RuleState] = field(default_factory=dict)
    selection: Any = None


ServerRecord = RoundRecord[TrainingState, RoundResult]


@dataclass(kw_only=True)
class ServerLoop(RoundLoop[TrainingState, RoundResult]):
    """The loop in which `strategy` aggregates the clients' updates into a global model.

    `evaluation_executor` is a thread that evaluates the model while the next round trains. `device` holds the model.
    """

    strategy: ServerStrategy
    device: TrainingDevice
    evaluation_executor: Executor | None = None
    _rule_metrics: Mapping[str, float] = field(default_factory=dict)
    _is_finite: bool = True

    def create_initial_progress(self) -> TrainingState:
        # If each of several models is initialized separately, this is the first model's number.
        number = (0,) if read_model_traits(self.experiment.scenario.model).has_per_node_init else ()
        server = self.strategy.initialize_state(self.experiment.trainer.create_initial_model(*number))
        _, diagnostics = self.experiment.compute_initial_rule_metrics()
        totals = RunTotals.create_before_first_round(self.experiment.population.num_clients, diagnostics)
        return TrainingState(0, server, totals)

    def restore_strategy_state(self, progress: TrainingState) -> None:
        self.strategy.state = progress.server
        self._is_finite = bool(np.isfinite(self.trained_params).all())
        self.environment.account.history = progress.totals.message_history

    def choose_participants(self, round: int) -> RoundWork:
        return self.strategy.choose_participants(round, self.grid)

    def step(self, round: int, replies: CollectedReplies) -> CompletedRound[RoundResult]:
        rule = self.experiment.scenario.strategy.rule
        outcome = self.call_and_record_duration("step_s", self.strategy.step, round, replies.replies)
        tolerated = ("non-finite",) if rule is not None and rule.tolerates_non_finite else ()
        self.check_client_failures(round, [failure for failure in outcome.failures if failure.kind not in tolerated])
        return CompletedRound(self.environment.compute_round_attendance(round), outcome, replies.host_seconds)

    def advance(self, round: int, completed: CompletedRound[RoundResult]) -> tuple[TrainingState, dict[str, float]]:
        server = self.strategy.state
        outcome = completed.outcome
        attendance = completed.attendance
        assert server is not None
        if attendance.arrivals is not None:
            self.simulated_s = attendance.arrivals.seconds
        traffic, self.uploads = record_traffic(self.environment, outcome)
        work = measure_work(self.experiment.population, outcome.cohort) if self._counts_work else None
        totals = self.progress.totals.add_round(outcome, attendance, traffic, self.environment.account.history, work)
        self._rule_metrics = outcome.diagnostics.values
        self.plugin_metrics.accept(self._rule_metrics)
        if len(reports := self.plugin_metrics.drop_replaced(outcome.reports)) < len(outcome.reports):
            outcome = replace(outcome, reports=reports)
        rule = self.experiment.scenario.strategy
        population = self.experiment.population
        values = compute_round_metrics(outcome, totals, traffic, attendance, rule, population, self.trained_params)
        self._is_finite = isfinite(values["params_norm"])
        return replace(self.progress, round=round, server=server, totals=totals), values

    @property
    def trained_params(self) -> Parameters:
        """The global model without its buffers."""
        assert self.strategy.state is not None
        return self.strategy.state.params[: self.experiment.trainer.layout.size]

    def get_result(self) -> ServerState:
        """Return the server's state with the model that the run scores and saves: the average, if it keeps one."""
        if self.state.average is None:
            return self.progress.server
        # The next round changes the average in place, possibly while a thread evaluates it.
        return replace(self.progress.server, params=self.state.average.copy())

    def is_model_finite(self) -> bool:
        # Buffers are means of finite values, unless they still hold their start, which may be infinite.
        return self._is_finite

    def build_per_client_metrics(
        self, round: int, completed: CompletedRound[RoundResult]
    ) -> dict[str, npt.NDArray[Any]]:
        outcome = completed.outcome
        population = self.experiment.population
        vectors = {name: one for name, one in outcome.diagnostics.vectors.items() if name not in SUMMED_DIAGNOSTICS}
        self.csv.client_values.add(round, vectors, population.num_clients, outcome.cohort.clients)
        strategy = self.experiment.scenario.strategy
        return vectors | self.progress.totals.build_per_client_metrics(strategy, population, round)

    def evaluate(self, round: int) -> PendingEvaluation:
        return self._evaluation.begin(round, self.get_result(), self.plugin_metrics.select_own(self._rule_metrics))

    def collect_final_models(self) -> tuple[dict[str, npt.NDArray[Any]], Parameters]:
        return self.strategy.export_models(self.get_result(), self.experiment.trainer.to_state_dict)

    @cached_property
    def plugin_metrics(self) -> PluginMetrics:
        """Makes room for the metrics that the rule and evaluation hooks return."""
        declared = self.experiment.compute_initial_rule_metrics()[1].values
        return PluginMetrics(self.csv, declared, lambda: self.latest_results)

    @cached_property
    def _counts_work(self) -> bool:
        experiment = self.experiment
        if read_traits(experiment.scenario.strategy.rule).sends_one_gradient is True:
            return False
        return experiment.partial_work is not None or has_unequal_steps(experiment.population)

    @cached_property
    def _evaluation(self) -> ServerEvaluation:
        return ServerEvaluation(self, self.strategy, self.plugin_metrics, self.evaluation_executor)
