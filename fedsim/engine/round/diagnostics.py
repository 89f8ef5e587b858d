"""Features that only record: the probe, the audit of stored vectors, scalars, staleness, and the user's metrics."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator, Sequence, Set
from copy import deepcopy
from dataclasses import dataclass, field, replace
from functools import cached_property
from time import perf_counter
from typing import TYPE_CHECKING, Any

import numpy as np

from fedsim.core.aggregation_requests import DELTA
from fedsim.core.contracts import Vector
from fedsim.core.gpu_arrays import is_on_gpu
from fedsim.engine.experiment.sampling_variance import mark_probe
from fedsim.engine.round.feature import AnyRecord, RoundFeature, RunState
from fedsim.engine.round.loop import AnyRoundLoop
from fedsim.engine.round.server_loop import ServerLoop, ServerRecord
from fedsim.metrics.doubts import PROBE_MARKS
from fedsim.metrics.metric import Metric, Round
from fedsim.metrics.summary_types import Summary
from fedsim.participation.buffered.simulator import AsyncParticipationSimulator
from fedsim.participation.buffered.statistics import summarize_staleness
from fedsim.plugins.errors import format_error
from fedsim.scenario.plugins import build_run_catalog
from fedsim.server.base import RoundResult
from fedsim.server.strategy import RuleStrategy

if TYPE_CHECKING:
    from fedsim.server.probe import BiasVarianceProbe

log = logging.getLogger("fedsim")


@dataclass
class Probe(RoundFeature):
    """Measures the bias and variance of the next update."""

    loop: ServerLoop
    probe: BiasVarianceProbe
    _values: dict[str, float] = field(default_factory=dict)
    _measure_error: Callable[[Vector], float] | None = None

    def start(self, state: RunState[Any]) -> None:
        progress = state.progress
        layout = self.loop.experiment.trainer.layout
        progress.compared_rule_states = self.probe.initialize_compared_rules(progress.server.params, layout)

    def before_round(self, round: int) -> None:
        self._values = {}
        self._measure_error = None
        if round % self.probe.interval:
            return
        start = perf_counter()
        loop = self.loop
        # The probe computes on the host, where a deep copy puts a GPU's arrays.
        server = loop.progress.server
        if is_on_gpu(server.params):
            server = deepcopy(server)
        compared = loop.progress.compared_rule_states
        scales = None
        if isinstance(loop.strategy, RuleStrategy):
            scales = loop.strategy.compute_stored_update_lr_scales(server, round)
        result = self.probe.measure(loop.grid, server.params, round, server.rule, compared, scales, server.correction)
        estimates = {tag: estimate.to_dict() for tag, estimate in result.estimates.items()}
        loop.latest_results["probe"] = {"round": round, **estimates}
        self._values = result.to_metrics()
        self._measure_error = result.measure_error
        if isinstance(loop.environment, AsyncParticipationSimulator):
            buffer = loop.environment.cursor.move_to_server_step(round).cohort
            self._values["probe_delay"] = self.probe.measure_staleness_error(loop.grid, server, buffer)
        self._values["probe_s"] = perf_counter() - start

    def after_step(self, record: ServerRecord) -> None:
        states = self.probe.advance_compared_rule_states(record.before.compared_rule_states, record.outcome.cohort)
        self.loop.progress.compared_rule_states = states
        record.values |= self._values
        if self._measure_error is not None:
            update = record.outcome.update
            error = self._measure_error(np.zeros(self.probe.num_parameters) if update is None else np.asarray(update))
            record.values.setdefault("probe_update_error", error)

    def summarize(self) -> Summary:
        results = self.loop.latest_results.get("probe")
        return {PROBE_MARKS: mark_probe(self.loop.experiment, results)} if results else {}


@dataclass
class AuditMemory(RoundFeature):
    """Measures the rounding error of the server's running means, by summing the clients' vectors again."""

    loop: ServerLoop
    every: int

    def after_step(self, record: ServerRecord) -> None:
        if record.number % self.every:
            return
        loop = self.loop
        for name, mean, weights in loop.strategy.list_means_of_stored_client_vectors(
            loop.progress.server, record.number
        ):
            metric = "memory_drift" if name == DELTA else "control_drift"
            drift = float(np.linalg.norm(mean - loop.grid.recompute_stored_update_sum(weights, name)))
            record.values[metric] = max(drift, record.values.get(metric, 0.0))


@dataclass
class RecordScalars(RoundFeature):
    """Writes the numbers that clients send in place of an update."""

    loop: ServerLoop

    def after_step(self, record: ServerRecord) -> None:
        replies = [reply for reply in record.outcome.replies if reply.scalars]
        if scalars := [pair for reply in replies for pair in zip(reply.clients.tolist(), reply.scalars, strict=False)]:
            self.loop.csv.scalars.add(record.number, scalars)


@dataclass
class ReportStaleness(RoundFeature):
    """Reports a buffered server's model versions, and the staleness of its updates."""

    loop: ServerLoop

    def after_step(self, record: ServerRecord) -> None:
        if (in_flight := self.loop.progress.server.in_flight) is not None:
            record.values["model_versions"] = float(len(in_flight.versions))

    def before_evaluation(self, round: int) -> dict[str, float]:
        if (staleness := self.loop.progress.totals.staleness) is not None:
            self.loop.latest_results["staleness"] = summarize_staleness(staleness)
        return {}

    def summarize(self) -> Summary:
        staleness = self.loop.latest_results.get("staleness")
        return {"staleness": staleness} if staleness else {}


@dataclass
class CustomMetrics(RoundFeature):
    """Computes the metrics that have a function of the round."""

    loop: AnyRoundLoop
    metrics: Sequence[Metric]
    _has_warned: set[str] = field(default_factory=set)

    def after_step(self, record: AnyRecord) -> None:
        round = Round(record.number, record.outcome.cohort.clients, record.values)
        if isinstance(self.loop, ServerLoop):
            assert isinstance(record.outcome, RoundResult)
            update = None if record.outcome.update is None else np.asarray(record.outcome.update)
            round = replace(round, params=np.asarray(self.loop.trained_params), update=update)
        record.values |= dict(self._measure(round))

    def _measure(self, round: Round) -> Iterator[tuple[str, float]]:
        for metric in self.metrics:
            assert metric.of is not None
            try:
                yield metric.name, float(metric.of(round))
            except Exception as error:
                # Another entry's metric may need what only that entry has, such as a global model.
                if metric.name not in self._borrowed:
                    raise
                if metric.name not in self._has_warned:
                    self._has_warned.add(metric.name)
                    text = "%s: not measured in round %d of %s, because its function fails: %s"
                    log.warning(
                        text, metric.name, round.number, self.loop.experiment.scenario.name, format_error(error)
                    )

    @cached_property
    def _borrowed(self) -> Set[str]:
        return build_run_catalog(self.loop.experiment.scenario).borrowed

    def after_evaluation(self, round: int, values: dict[str, float]) -> None:
        # A user's metric wins over a later built-in of its name.
        for metric in self.metrics:
            values.pop(metric.name, None)
