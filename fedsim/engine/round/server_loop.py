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

from fedsim.backends.grid import Collected, Work
from fedsim.core.contracts import ADDED_UP, Parameters, Vector
from fedsim.core.state import SAVED_AS
from fedsim.core.sums import DELTA
from fedsim.engine.experiment.client_evaluation import evaluated
from fedsim.engine.experiment.host_evaluation import HostEvaluation
from fedsim.engine.round.measure import RunTotals, round_values, traffic
from fedsim.engine.round.rounds import Played, Rounds
from fedsim.metrics.metric import Round
from fedsim.server import privacy
from fedsim.server.coordinator import Coordinator, ServerState
from fedsim.server.probe import Prober
from fedsim.server.strategy import RuleStrategy


@dataclass(frozen=True)
class TrainingState:
    """The state of a run after a recorded round: everything in a checkpoint except the clients' memories."""

    round: int
    server: ServerState
    totals: RunTotals = field(metadata={SAVED_AS: "ledger"})
    shadows: Mapping[str, Any] = field(default_factory=dict)


@dataclass(kw_only=True)
class Loop(Rounds):
    """Trains one global model: the rule requests sums from the nodes and computes the update from them.

    Parameters
    ----------
    overlap : a thread in which the driver evaluates while the next round trains; None evaluates immediately.
    """

    strategy: Coordinator
    overlap: Executor | None = None
    prober: Prober | None = None
    _evaluations: list[tuple[int, Future[tuple[dict[str, float], float]]]] = field(default_factory=list)

    def first(self) -> TrainingState:
        """Return the state before round 1."""
        # If each of several models is initialized separately, this is the first model's number.
        number = (0,) if getattr(self.experiment.scenario.model, "per_node", False) else ()
        server = self.strategy.begin(self.experiment.trainer.initial(*number))
        _, told = self.experiment.told()
        totals = RunTotals.start(self.experiment.population.num_clients, told)
        return TrainingState(0, server, totals, self.prober.start() if self.prober else {})

    def go_on_from(self, progress: TrainingState) -> None:
        """Continue from a state."""
        self.progress = progress
        self.strategy.state = progress.server

    def probe(self, round: int) -> dict[str, float]:
        """Measure the bias and variance of this round's update, if a probe is due."""
        if self.prober is None or round % self.prober.every:
            return {}
        began = perf_counter()
        server, shadows = self.progress.server, self.progress.shadows
        found = self.prober.measure(
            self.grid, server.params, round, server.rule, shadows, self._rescaling(round), server.correction
        )
        self.found["probe"] = {"round": round, **{tag: estimate.table() for tag, estimate in found.estimates.items()}}
        return found.values() | {"probe_s": perf_counter() - began}

    def audit(self, round: int) -> dict[str, float]:
        """Recompute the means of all memories, and return the largest drift of a running mean for each metric."""
        found: dict[str, float] = {}
        for name, mean, weights in self.strategy.memory_means(self.progress.server, round):
            metric = "memory_drift" if name == DELTA else "control_drift"
            drift = float(np.linalg.norm(mean - self.grid.audit(weights, name)))
            found[metric] = max(drift, found.get(metric, 0.0))
        return found

    def _rescaling(self, round: int) -> Vector | None:
        """Return the factors (N,) that rescale the memories to a round's learning rate, or None without rescaling."""
        strategy = self.strategy
        return strategy.rescaling(self.progress.server, round) if isinstance(strategy, RuleStrategy) else None

    def choose(self, round: int) -> Work:
        """Select the participants and build the nodes' tasks."""
        return self.strategy.invite(round, self.grid)

    def step(self, round: int, replies: Collected) -> Played:
        """Aggregate the replies and update the model. Raise an error for a failed client unless it may be dropped."""
        outcome = self.timed("step_s", self.strategy.conclude, round, replies.replies)
        self.refuse(round, outcome.failures)
        return Played(self.environment.attend(round), outcome, replies.host_seconds)

    def account(self, round: int, played: Played) -> dict[str, float]:
        """Advance the server state, the totals and the probe's shadows. Return the round's metrics."""
        server, outcome, there = self.strategy.state, played.outcome, played.there
        assert server is not None
        rule, population = self.experiment.scenario.strategy, self.experiment.population
        # `scalars` is empty if the clients sent vectors.
        told = [pair for one in outcome.replies for pair in zip(one.clients.tolist(), one.scalars, strict=False)]
        if told:
            self.csv.scalars.add(round, told)
        sent = traffic(outcome, there)
        totals = self.progress.totals.after(outcome, there, sent)
        shadows = self.prober.after(self.progress.shadows, outcome.cohort) if self.prober else {}
        self.progress = TrainingState(round, server, totals, shadows)
        # In params (d + b,) the buffers follow the parameters. Norms exclude them.
        values = round_values(
            outcome, totals, sent, there, rule, population, server.params[: self.experiment.trainer.layout.size]
        )
        every = self.experiment.scenario.memory.audit
        audited = {} if every is None or round % every else self.audit(round)
        return {**values, **self.phases(played.host_seconds), **audited}

    def seen(self, round: Round, played: Played) -> Round:
        """Add the global model after the round and the rule's update, for custom metrics."""
        params = self.progress.server.params[: self.experiment.trainer.layout.size]
        return replace(round, params=params, update=played.outcome.update)

    def vectors(self, round: int, played: Played) -> dict[str, npt.NDArray[Any]]:
        """Return the per-client vectors of the run's totals, and the rule's other diagnostic vectors."""
        totals: RunTotals = self.progress.totals
        told = {name: vector for name, vector in played.outcome.told.vectors.items() if name not in ADDED_UP}
        return told | totals.vectors(self.experiment.scenario.strategy, self.experiment.population, round)

    def finite(self) -> bool:
        """Return whether the global model is finite."""
        return bool(np.isfinite(self.progress.server.params).all())

    def results(self) -> tuple[dict[str, npt.NDArray[Any]], Parameters]:
        """Return the model by tensor name and as a vector. With clusters, add each cluster's model to their mean."""
        params, models = self.progress.server.params, self.strategy.models(self.progress.server)
        named = self.experiment.trainer.named
        if len(models) == 1:
            return named(params), params
        each = {f"cluster.{k}.{name}": one for k, (own, _) in enumerate(models) for name, one in named(own).items()}
        of = np.zeros(self.experiment.population.num_clients, np.int64)
        for number, (_, members) in enumerate(models):
            of[members] = number
        return {**named(params), **each, "cluster": of}, np.stack([own for own, _ in models])  # the last one is (K, d)

    def forget_evaluations(self) -> None:
        """Drop the pending evaluations, because the run returns to a checkpoint."""
        for _, future in self._evaluations:
            future.cancel()  # One that has started continues, and its result is ignored.
        self._evaluations.clear()

    @cached_property
    def _hosts(self) -> HostEvaluation:
        return HostEvaluation(self.experiment, self.grid)

    def evaluate(self, round: int) -> None:
        """Evaluate the server's models: on the hosts, in the background thread, or here and now."""
        # The models are taken now, because the next round changes the state while the thread evaluates.
        evaluator, models = self.experiment.evaluator, self.strategy.models(self.progress.server)
        judge, scenario, population = self.experiment.judge, self.experiment.scenario, self.experiment.population
        awaited = bool(self.heard) or (scenario.stop is not None and scenario.stop.metric is not None)
        hidden = self.overlap is not None and 0 < round < scenario.rounds and not awaited
        run = self._hosts.run if self._hosts.is_used(hidden=hidden) else None

        def work() -> tuple[dict[str, float], float]:
            began = perf_counter()
            found = evaluated(evaluator, judge, population, models, round, run)
            return found | privacy.spent(scenario, population, round), perf_counter() - began

        if self.overlap is not None and run is None:
            self._evaluations.append((round, self.overlap.submit(work)))
            return
        self.settle(wait=True)  # The background thread uses the same evaluator.
        done: Future[tuple[dict[str, float], float]] = Future()
        done.set_result(work())
        self._evaluations.append((round, done))
        self.settle(wait=True)

    def settle(self, *, wait: bool) -> None:
        """Report the finished evaluations in the order of their rounds."""
        while self._evaluations and (wait or self._evaluations[0][1].done()):
            round, future = self._evaluations[0]
            values, seconds = future.result()  # A signal can interrupt the wait, so the entry is removed afterward.
            with self.signals.shielded():
                del self._evaluations[0]
                self.evaluated(round, values, seconds)
