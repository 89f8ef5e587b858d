"""The training loop of a strategy with a server model."""

from __future__ import annotations

from collections.abc import Mapping
from concurrent.futures import Executor, Future
from dataclasses import dataclass, field, replace
from functools import cached_property
from time import perf_counter
from typing import Any

import numpy as np
import numpy.typing as npt

from fedsim.backends.grid import CollectedReplies, Work
from fedsim.core.contracts import ADDED_UP, Parameters, RuleState, Vector
from fedsim.core.state import SAVED_AS
from fedsim.core.sums import DELTA
from fedsim.engine.experiment.client_evaluation import evaluate_models
from fedsim.engine.experiment.host_evaluation import HostEvaluation
from fedsim.engine.experiment.personal_evaluation import PersonalEvaluation
from fedsim.engine.round.measure import RunTotals, compute_traffic, round_metrics
from fedsim.engine.round.rounds import CompletedRound, RoundLoop
from fedsim.metrics.events import Notice, Vectors
from fedsim.metrics.metric import Round
from fedsim.participation.buffered.environment import BufferedEnvironment
from fedsim.participation.buffered.statistics import summarize_staleness
from fedsim.server import privacy
from fedsim.server.coordinator import Coordinator, RoundResult, ServerState
from fedsim.server.probe import Prober
from fedsim.server.strategy import RuleStrategy

Evaluation = tuple[dict[str, float], float, Vectors]
"""The metrics of an evaluation, the seconds that it took, and the scores of the evaluated clients."""


@dataclass(frozen=True)
class TrainingState:
    """The state of a run after a round: everything in a checkpoint except the clients' stored updates."""

    round: int
    server: ServerState
    totals: RunTotals = field(metadata={SAVED_AS: "ledger"})
    shadows: Mapping[str, RuleState] = field(default_factory=dict)


@dataclass(kw_only=True)
class ServerLoop(RoundLoop[TrainingState, RoundResult]):
    """Trains one global model: the rule requests sums from the nodes and computes the update from them.

    Parameters
    ----------
    overlap : a thread in which the driver evaluates while the next round trains; None evaluates immediately.
    """

    strategy: Coordinator
    overlap: Executor | None = None
    prober: Prober | None = None
    _evaluations: list[tuple[int, Future[Evaluation]]] = field(default_factory=list)

    def initial_progress(self) -> TrainingState:
        """Return the state before round 1."""
        # If each of several models is initialized separately, this is the first model's number.
        number = (0,) if getattr(self.experiment.scenario.model, "per_node", False) else ()
        server = self.strategy.begin(self.experiment.trainer.create_initial_model(*number))
        _, diagnostics = self.experiment.told()
        totals = RunTotals.start(self.experiment.population.num_clients, diagnostics)
        return TrainingState(0, server, totals, self.prober.start() if self.prober else {})

    def restore_strategy(self, progress: TrainingState) -> None:
        """Restore the strategy's server state from the loop's state."""
        self.strategy.state = progress.server

    def probe(self, round: int) -> dict[str, float]:
        """Measure the bias and variance of this round's update, if a probe is due."""
        if self.prober is None or round % self.prober.every:
            return {}
        began = perf_counter()
        server, shadows = self.progress.server, self.progress.shadows
        found = self.prober.measure(
            self.grid, server.params, round, server.rule, shadows, self._compute_rescaling(round), server.correction
        )
        self.latest["probe"] = {
            "round": round,
            **{tag: estimate.to_table() for tag, estimate in found.estimates.items()},
        }
        values = found.to_metrics()
        if isinstance(self.environment, BufferedEnvironment):
            buffer = self.environment.cursor.move_to(round).cohort
            values["probe_delay"] = self.prober.measure_delay(self.grid, server, buffer)
        return values | {"probe_s": perf_counter() - began}

    def audit(self, round: int) -> dict[str, float]:
        """Recompute the means of the stored vectors. Return, by metric, the largest error of the running means."""
        found: dict[str, float] = {}
        for name, mean, weights in self.strategy.memory_means(self.progress.server, round):
            metric = "memory_drift" if name == DELTA else "control_drift"
            drift = float(np.linalg.norm(mean - self.grid.audit(weights, name)))
            found[metric] = max(drift, found.get(metric, 0.0))
        return found

    def _compute_rescaling(self, round: int) -> Vector | None:
        """Return the per-client factors that rescale stored updates to a round's learning rate, or None if unused."""
        strategy = self.strategy
        return strategy.compute_rescaling(self.progress.server, round) if isinstance(strategy, RuleStrategy) else None

    def choose(self, round: int) -> Work:
        """Select the participants and build the nodes' tasks."""
        return self.strategy.choose(round, self.grid)

    def step(self, round: int, replies: CollectedReplies) -> CompletedRound[RoundResult]:
        """Aggregate the replies and update the model. Raise an error for a failed client unless it may be dropped."""
        outcome = self.call_timed("step_s", self.strategy.step, round, replies.replies)
        self.check_failures(round, outcome.failures)
        return CompletedRound(self.environment.compute_attendance(round), outcome, replies.host_seconds)

    def advance(self, round: int, completed: CompletedRound[RoundResult]) -> dict[str, float]:
        """Advance the server state, the run's totals and the probed strategies. Return the round's metrics."""
        server, outcome, attendance = self.strategy.state, completed.outcome, completed.attendance
        assert server is not None
        rule, population = self.experiment.scenario.strategy, self.experiment.population
        # `scalars` is empty if the clients sent vectors.
        scalars = [pair for one in outcome.replies for pair in zip(one.clients.tolist(), one.scalars, strict=False)]
        if scalars:
            self.csv.scalars.add(round, scalars)
        sent = compute_traffic(outcome, attendance, self.experiment.adapters, self.progress.totals.missed)
        totals = self.progress.totals.add_round(outcome, attendance, sent)
        shadows = self.prober.advance_shadows(self.progress.shadows, outcome.cohort) if self.prober else {}
        self._progress = TrainingState(round, server, totals, shadows)
        # In params (d + b,) the buffers follow the parameters. Norms exclude them.
        values = round_metrics(
            outcome, totals, sent, attendance, rule, population, server.params[: self.experiment.trainer.layout.size]
        )
        if server.in_flight is not None:
            values["model_versions"] = float(len(server.in_flight.versions))
        every = self.experiment.scenario.memory.audit
        audited = {} if every is None or round % every else self.audit(round)
        return {**values, **self.phase_seconds(completed.host_seconds), **audited}

    def with_models(self, round: Round, completed: CompletedRound[RoundResult]) -> Round:
        """Add the global model after the round and the rule's update, for custom metrics."""
        params = self.progress.server.params[: self.experiment.trainer.layout.size]
        return replace(round, params=params, update=completed.outcome.update)

    def vectors(self, round: int, completed: CompletedRound[RoundResult]) -> dict[str, npt.NDArray[Any]]:
        """Return the per-client vectors of the run's totals, and the rule's other diagnostic vectors."""
        totals = self.progress.totals
        if totals.staleness is not None:
            self.latest["staleness"] = summarize_staleness(totals.staleness)
        own = {name: vector for name, vector in completed.outcome.diagnostics.vectors.items() if name not in ADDED_UP}
        return own | totals.build_client_vectors(self.experiment.scenario.strategy, self.experiment.population, round)

    def is_finite(self) -> bool:
        """Return whether the global model is finite."""
        return bool(np.isfinite(self.progress.server.params).all())

    def collect_results(self) -> tuple[dict[str, npt.NDArray[Any]], Parameters]:
        """Return the model by tensor name and as a vector. With clusters, add each cluster's model to their mean."""
        params, models = self.progress.server.params, self.strategy.models(self.progress.server)
        named = self.experiment.trainer.to_state_dict
        if len(models) == 1:
            return named(params), params
        each = {f"cluster.{k}.{name}": one for k, (own, _) in enumerate(models) for name, one in named(own).items()}
        of = np.zeros(self.experiment.population.num_clients, np.int64)
        for number, (_, members) in enumerate(models):
            of[members] = number
        return {**named(params), **each, "cluster": of}, np.stack([own for own, _ in models])  # the last one is (K, d)

    def cancel_evaluations(self) -> None:
        """Drop the pending evaluations, because the run returns to a checkpoint."""
        for _, future in self._evaluations:
            future.cancel()  # One that has started continues, and its result is ignored.
        self._evaluations.clear()

    @cached_property
    def _host_evaluation(self) -> HostEvaluation:
        return HostEvaluation(self.experiment, self.grid)

    @cached_property
    def _personal_evaluation(self) -> PersonalEvaluation:
        return PersonalEvaluation(self.experiment, self.grid)

    def evaluate(self, round: int) -> None:
        """Evaluate the server's models: on the hosts, in the background thread, or immediately in this thread."""
        # The models are taken now, because the next round changes the state while the thread evaluates.
        evaluator, complete = self.experiment.evaluator, self.experiment.trainer.complete
        models = [(complete(params), members) for params, members in self.strategy.models(self.progress.server)]
        per_client, scenario, population = self.experiment.judge, self.experiment.scenario, self.experiment.population
        awaited = bool(self.callbacks) or (scenario.stop is not None and scenario.stop.metric is not None)
        hidden = self.overlap is not None and 0 < round < scenario.rounds and not awaited
        run = self._host_evaluation.run if self._host_evaluation.is_used(hidden=hidden) else None

        if round == 0 and (text := self._personal_evaluation.explain_global_model()):
            self.emit(Notice(run=self.run, round=0, kind="evaluation", text=text))
        # The clients' state changes in the next round too, so the nodes evaluate now.
        asked, last_rounds = perf_counter(), self.progress.totals.last_seen
        from_nodes = self._personal_evaluation.collect(self.strategy.models(self.progress.server), round)
        waited = perf_counter() - asked

        def work() -> Evaluation:
            began, vectors = perf_counter(), {}
            found = evaluate_models(evaluator, population, models, run)
            if per_client is not None:
                statistics, scores = per_client.evaluate(models, round, run, last_rounds, from_nodes)
                found, vectors = found | statistics, scores.to_vectors()
            return found | privacy.epsilon_spent(scenario, population, round), waited + perf_counter() - began, vectors

        if self.overlap is not None and run is None:
            self._evaluations.append((round, self.overlap.submit(work)))
            return
        self.report_evaluations(wait=True)  # The background thread uses the same evaluator.
        done: Future[Evaluation] = Future()
        done.set_result(work())
        self._evaluations.append((round, done))
        self.report_evaluations(wait=True)

    def report_evaluations(self, *, wait: bool) -> None:
        """Report the finished evaluations in the order of their rounds."""
        while self._evaluations and (wait or self._evaluations[0][1].done()):
            round, future = self._evaluations[0]
            evaluation = future.result()  # A signal can interrupt the wait, so the entry is removed afterward.
            with self.signals.deferring():
                del self._evaluations[0]
                self.report_evaluation(round, *evaluation)
