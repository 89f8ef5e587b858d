"""The training loop for federated learning with a central server."""

from __future__ import annotations

import logging
from collections.abc import Mapping
from concurrent.futures import Executor, Future
from dataclasses import dataclass, field, replace
from functools import cached_property
from time import perf_counter
from typing import Any

import numpy as np
import numpy.typing as npt

from fedsim.backends.grid import CollectedReplies, RoundWork
from fedsim.core.aggregation_requests import DELTA
from fedsim.core.contracts import SUMMED_DIAGNOSTICS, Parameters, RuleState, Vector
from fedsim.core.state_serialization import SAVED_AS
from fedsim.engine.experiment.client_evaluation import evaluate_models
from fedsim.engine.experiment.host_evaluation import EvaluationOnWorkers
from fedsim.engine.experiment.personal_evaluation import PersonalEvaluation
from fedsim.engine.round.loop import CompletedRound, RoundLoop
from fedsim.engine.round.metrics import RunTotals, compute_round_metrics
from fedsim.engine.round.plugin_metrics import PluginMetrics
from fedsim.engine.round.robustness import add_counts, count_attackers, summarize_robustness
from fedsim.engine.round.selection import RunSelection, SelectionState
from fedsim.engine.round.step_warnings import find_step_warnings
from fedsim.engine.round.traffic import record_traffic
from fedsim.engine.round.unchanged_model import find_server_pause
from fedsim.metrics.events import Notice, Vectors
from fedsim.metrics.metric import Round
from fedsim.participation.buffered.simulator import AsyncParticipationSimulator
from fedsim.participation.buffered.statistics import summarize_staleness
from fedsim.server.base import RoundResult, ServerState, ServerStrategy
from fedsim.server.collusion import add_common_row
from fedsim.server.probe import BiasVarianceProbe
from fedsim.server.strategy import RuleStrategy

log = logging.getLogger("fedsim")

EvaluationResult = tuple[dict[str, float], float, Vectors]
"""The metrics of an evaluation, the seconds that it took, and the scores of the evaluated clients."""


@dataclass(frozen=True)
class TrainingState:
    """The server's training state after a round. A checkpoint stores it together with the clients' own state."""

    round: int
    server: ServerState
    totals: RunTotals = field(metadata={SAVED_AS: "ledger"})
    compared_rule_states: Mapping[str, RuleState] = field(default_factory=dict, metadata={SAVED_AS: "shadows"})
    """The states of the other aggregation rules that the bias/variance probe compares, by label."""
    selection: SelectionState | None = None


@dataclass(kw_only=True)
class ServerLoop(RoundLoop[TrainingState, RoundResult]):
    """The training loop with a central server, which aggregates the clients' updates into a global model.

    Parameters
    ----------
    strategy : chooses the participants and aggregates their updates.
    evaluation_executor : a thread that evaluates the model while the next round trains. None evaluates immediately.
    prober : measures the bias and variance of the updates, if the scenario asks for it.
    """

    strategy: ServerStrategy
    evaluation_executor: Executor | None = None
    prober: BiasVarianceProbe | None = None
    _rule_metrics: Mapping[str, float] = field(default_factory=dict)
    _evaluations: list[tuple[int, Future[EvaluationResult], Mapping[str, float]]] = field(default_factory=list)
    _last_evaluation_end: float = field(default_factory=perf_counter)
    _warned_options: set[str] = field(default_factory=set)

    def create_initial_progress(self) -> TrainingState:
        """Return the state before round 1, with a newly initialized global model."""
        # If each of several models is initialized separately, this is the first model's number.
        number = (0,) if getattr(self.experiment.scenario.model, "has_per_node_init", False) else ()
        server = self.strategy.initialize_state(self.experiment.trainer.create_initial_model(*number))
        _, diagnostics = self.experiment.compute_initial_rule_metrics()
        totals = RunTotals.create_before_first_round(self.experiment.population.num_clients, diagnostics)
        layout = self.experiment.trainer.layout
        compared = self.prober.initialize_compared_rules(server.params, layout) if self.prober else {}
        return TrainingState(0, server, totals, compared, self.selection.start())

    @cached_property
    def selection(self) -> RunSelection:
        """The object that runs `participation.select`."""
        return RunSelection(self.experiment, self.environment, self.strategy, self.grid)

    def restore_strategy_state(self, progress: TrainingState) -> None:
        """Give the strategy the saved global model, and the saved states of its aggregation rule and optimizer."""
        self.strategy.state = progress.server
        self.environment.account.history = progress.totals.message_history
        self.selection.restore(progress.selection, progress.round)

    def run_bias_variance_probe(self, round: int) -> dict[str, float]:
        """Measure the bias and variance of the next model update if that is due, and return them as metrics."""
        if self.prober is None or round % self.prober.interval:
            return {}
        start = perf_counter()
        server, compared_rule_states = self.progress.server, self.progress.compared_rule_states
        result = self.prober.measure(
            self.grid,
            server.params,
            round,
            server.rule,
            compared_rule_states,
            self._compute_stored_update_scales(round),
            server.correction,
        )
        self.latest_results["probe"] = {
            "round": round,
            **{tag: estimate.to_dict() for tag, estimate in result.estimates.items()},
        }
        values = result.to_metrics()
        if isinstance(self.environment, AsyncParticipationSimulator):
            buffer = self.environment.cursor.move_to_server_step(round).cohort
            values["probe_delay"] = self.prober.measure_staleness_error(self.grid, server, buffer)
        return values | {"probe_s": perf_counter() - start}

    def measure_running_mean_rounding_error(self, round: int) -> dict[str, float]:
        """Measure the rounding error in the means that the server updates incrementally.

        Each mean is recomputed from the clients' vectors. The result maps a metric name to the largest error.
        """
        drifts: dict[str, float] = {}
        for name, mean, weights in self.strategy.list_means_of_stored_client_vectors(self.progress.server, round):
            metric = "memory_drift" if name == DELTA else "control_drift"
            drift = float(np.linalg.norm(mean - self.grid.recompute_stored_update_sum(weights, name)))
            drifts[metric] = max(drift, drifts.get(metric, 0.0))
        return drifts

    def _compute_stored_update_scales(self, round: int) -> Vector | None:
        """Return the per-client factors that rescale stored updates to a round's learning rate, or None if unused."""
        strategy = self.strategy
        return (
            strategy.compute_stored_update_lr_scales(self.progress.server, round)
            if isinstance(strategy, RuleStrategy)
            else None
        )

    def choose_participants(self, round: int) -> RoundWork:
        """Choose the clients that take part in a round, and build the training tasks for their nodes."""
        self.selection.choose(self.progress.selection, round)
        work = self.strategy.choose_participants(round, self.grid)
        attack, attackers = self.experiment.scenario.attack, self.experiment.population.attackers
        if attack is None or attackers is None or not attack.defines("collude"):
            return work
        if not attackers.mark(self.environment.get_participants(round), round).any():
            return work
        server = self.experiment.create_server_context(round, self.progress.server.params)
        return add_common_row(attack, attackers, work, self.grid, server)

    def step(self, round: int, replies: CollectedReplies) -> CompletedRound[RoundResult]:
        """Aggregate the clients' updates of a round into the global model.

        If a client failed and the scenario has `on_client_error: fail`, raise an error.
        """
        rule = self.experiment.scenario.strategy.rule
        outcome = self.call_and_record_duration("step_s", self.strategy.step, round, replies.replies)
        tolerated = ("non-finite",) if rule is not None and rule.tolerates_non_finite else ()
        self.check_client_failures(round, [failure for failure in outcome.failures if failure.kind not in tolerated])
        return CompletedRound(self.environment.compute_round_attendance(round), outcome, replies.host_seconds)

    def find_pause_cause(self, outcome: RoundResult) -> str | None:
        """Compare the global model before and after the step."""
        assert self.strategy.state is not None
        return find_server_pause(self.experiment, self.progress.server.params, self.strategy.state.params, outcome)

    def update_state_after_round(self, round: int, completed: CompletedRound[RoundResult]) -> dict[str, float]:
        """Update the training state and the run's statistics with a completed round, and return the round's metrics."""
        server, outcome, attendance = self.strategy.state, completed.outcome, completed.attendance
        assert server is not None
        rule, population = self.experiment.scenario.strategy, self.experiment.population
        # `scalars` is empty if the clients sent vectors.
        scalars = [
            pair for reply in outcome.replies for pair in zip(reply.clients.tolist(), reply.scalars, strict=False)
        ]
        if scalars:
            self.csv.scalars.add(round, scalars)
        traffic = record_traffic(self.environment, outcome)
        totals = self.progress.totals.add_round(outcome, attendance, traffic, self.environment.account.history)
        self._warn_once(outcome, totals)
        attacked = count_attackers(population, outcome.cohort)
        totals = add_counts(totals, {**attacked, **outcome.diagnostics.values})
        compared_rule_states = (
            self.prober.advance_compared_rule_states(self.progress.compared_rule_states, outcome.cohort)
            if self.prober
            else {}
        )
        selection = self.selection.observe(self.progress.selection, attendance, outcome)
        self._progress = TrainingState(round, server, totals, compared_rule_states, selection)
        self._rule_metrics = outcome.diagnostics.values
        if self._rule_metrics:
            self._plugin_metrics.accept(self._rule_metrics)
        outcome = replace(outcome, reports=self._plugin_metrics.drop_replaced(outcome.reports))
        # In params (d + b,) the buffers follow the parameters. Norms exclude them.
        values = compute_round_metrics(
            outcome, totals, traffic, attendance, rule, population, server.params[: self.experiment.trainer.layout.size]
        )
        values |= attacked
        if server.in_flight is not None:
            values["model_versions"] = float(len(server.in_flight.versions))
        every = self.experiment.scenario.memory.audit
        audited = {} if every is None or round % every else self.measure_running_mean_rounding_error(round)
        return {**values, **self.compute_round_timings(completed.host_seconds), **audited}

    def _warn_once(self, outcome: RoundResult, totals: RunTotals) -> None:
        strategy = self.experiment.scenario.strategy
        for option, text in find_step_warnings(strategy.rule, outcome, self.experiment.population, totals.last_seen):
            if option not in self._warned_options:
                self._warned_options.add(option)
                section = "strategy" if strategy.rule is strategy else "strategy.inner"
                log.warning("%s.%s: warning: in round %d, %s", section, option, outcome.cohort.round, text)

    def expose_models_to_custom_metrics(self, round: Round, completed: CompletedRound[RoundResult]) -> Round:
        """Add the new global model and its update to the object that user-defined metric functions receive."""
        params = self.progress.server.params[: self.experiment.trainer.layout.size]
        return replace(round, params=params, update=completed.outcome.update)

    def build_per_client_metrics(
        self, round: int, completed: CompletedRound[RoundResult]
    ) -> dict[str, npt.NDArray[Any]]:
        """Return the per-client metrics of a round, such as each client's share of all model updates so far."""
        totals = self.progress.totals
        if totals.staleness is not None:
            self.latest_results["staleness"] = summarize_staleness(totals.staleness)
        rule_vectors = {
            name: vector
            for name, vector in completed.outcome.diagnostics.vectors.items()
            if name not in SUMMED_DIAGNOSTICS
        }
        self.csv.client_values.add(
            round, rule_vectors, self.experiment.population.num_clients, completed.outcome.cohort.clients
        )
        rule_vectors |= self.selection.build_per_client_metrics()
        return rule_vectors | totals.build_per_client_metrics(
            self.experiment.scenario.strategy, self.experiment.population, round
        )

    def is_model_finite(self) -> bool:
        """Return whether the global model is free of NaN and infinity."""
        return bool(np.isfinite(self.progress.server.params).all())

    def collect_final_models(self) -> tuple[dict[str, npt.NDArray[Any]], Parameters]:
        """Return the final global model in two forms: a dict of arrays to save, and one flat array for a checksum.

        In clustered FL, the dict holds the mean model, each cluster's model, and the cluster of each client.
        """
        params, models = self.progress.server.params, self.strategy.list_models(self.progress.server)
        to_state_dict = self.experiment.trainer.to_state_dict
        if len(models) == 1:
            return to_state_dict(params), params
        cluster_tensors = {
            f"cluster.{k}.{name}": tensor
            for k, (model, _) in enumerate(models)
            for name, tensor in to_state_dict(model).items()
        }
        cluster_of_client = np.zeros(self.experiment.population.num_clients, np.int64)
        for number, (_, members) in enumerate(models):
            cluster_of_client[members] = number
        arrays = {**to_state_dict(params), **cluster_tensors, "cluster": cluster_of_client}
        return arrays, np.stack([model for model, _ in models])

    def cancel_background_evaluations(self) -> None:
        """Discard the background evaluations that are not reported yet, because the run rolls back to a checkpoint."""
        for _, future, _ in self._evaluations:
            future.cancel()  # One that has started continues, and its result is ignored.
        self._evaluations.clear()

    @cached_property
    def _plugin_metrics(self) -> PluginMetrics:
        declared = self.experiment.compute_initial_rule_metrics()[1].values
        return PluginMetrics(self.csv, declared, lambda: self.latest_results)

    @cached_property
    def _host_evaluation(self) -> EvaluationOnWorkers:
        return EvaluationOnWorkers(self.experiment, self.grid)

    @cached_property
    def _personal_evaluation(self) -> PersonalEvaluation:
        return PersonalEvaluation(self.experiment, self.grid)

    def evaluate(self, round: int) -> None:
        """Evaluate the server's models after a round: on the workers, in a background thread, or in this thread."""
        # The models are taken now, because the next round changes the state while the thread evaluates.
        evaluator, complete = self.experiment.evaluator, self.experiment.trainer.build_full_model
        shared_models = self.strategy.list_models(self.progress.server)
        models = [(complete(params), members) for params, members in shared_models]
        per_client, scenario, population = (
            self.experiment.client_evaluation,
            self.experiment.scenario,
            self.experiment.population,
        )
        can_overlap = (
            self.evaluation_executor is not None and 0 < round < scenario.rounds and not self._can_evaluation_stop_run
        )
        # The rounds up to the next evaluation will take about as long as those since the last one.
        background_s = perf_counter() - self._last_evaluation_end if can_overlap else 0.0
        hosts = self._host_evaluation
        run = hosts.run if hosts.should_evaluate_on_hosts(background_s) else None

        if round == 0:
            self._personal_evaluation.warn_about_missing_test_examples()
        if round == 0 and (text := self._personal_evaluation.explain_missing_private_parameters()):
            self.emit(Notice(run=self.run_id, round=0, kind="evaluation", text=text))
        # The clients' state changes in the next round too, so the nodes evaluate now.
        personal_start, last_rounds = perf_counter(), self.progress.totals.last_seen
        from_nodes = self._personal_evaluation.collect_scores(shared_models, round, self.progress.server)
        server = self.experiment.create_server_context(round, self.progress.server.params)
        from_hooks = self._plugin_metrics.run_hooks(self.experiment.evaluation_hooks, server, self.experiment.data.test)
        from_hooks |= summarize_robustness(self.progress.totals, population, round)
        from_hooks |= self.selection.summarize()
        from_rule = self._plugin_metrics.select_own(self._rule_metrics)
        personal_seconds = perf_counter() - personal_start

        def run_evaluation() -> EvaluationResult:
            start, vectors = perf_counter(), {}
            metrics = evaluate_models(evaluator, population, models, run)
            if per_client is not None:
                statistics, scores = per_client.evaluate(models, round, run, last_rounds, from_nodes)
                metrics, vectors = metrics | statistics, scores.to_named_arrays()
            seconds = perf_counter() - start
            hosts.record_duration(seconds)
            return metrics | from_hooks, personal_seconds + seconds, vectors

        if self.evaluation_executor is not None and run is None:
            self._evaluations.append((round, self.evaluation_executor.submit(run_evaluation), from_rule))
        else:
            self.report_background_evaluations(wait=True)  # The background thread uses the same evaluator.
            future: Future[EvaluationResult] = Future()
            future.set_result(run_evaluation())
            self._evaluations.append((round, future, from_rule))
            self.report_background_evaluations(wait=True)
        self._last_evaluation_end = perf_counter()

    def report_background_evaluations(self, *, wait: bool) -> None:
        """Log the metrics of the model evaluations that have finished in a background thread, in round order.

        With `wait`, also wait for the evaluations that are still running.
        """
        while self._evaluations and (wait or self._evaluations[0][1].done()):
            round, future, from_rule = self._evaluations[0]
            evaluation = future.result()  # A signal can interrupt the wait, so the entry is removed afterward.
            with self.signals.defer_signals():
                del self._evaluations[0]
                self.report_evaluation(round, *evaluation)
                self.latest_results["final"] |= from_rule
