"""Warn if a trace keeps many clients from ever training."""

from __future__ import annotations

import logging
from dataclasses import replace

import numpy as np

from fedsim.core.client_names import UNKNOWN
from fedsim.core.contracts import Vector
from fedsim.engine.round.feature import RoundFeature, RoundRecord
from fedsim.engine.round.loop import AnyRoundLoop
from fedsim.participation.traces.nesting import PlacedTrace, find_traces

log = logging.getLogger("fedsim")


class WarnOfUnusedClients(RoundFeature):
    """Looks ahead after the first round. How far a buffered server gets in the trace is known only at its end."""

    def __init__(self, loop: AnyRoundLoop) -> None:
        self.loop = loop
        self._traces = list(find_traces(loop.experiment.process))
        self._server = loop.experiment.scenario.buffered_server

    def after_step(self, record: RoundRecord) -> None:
        if self._traces and self._server is None:
            self._warn(self.loop.experiment.scenario.rounds, record.number)
            self._traces = []

    def finish(self) -> None:
        if self._traces and self._server is not None and self._server.simulates_update_arrival_times:
            self._warn(int(self.loop.progress.totals.virtual_s // self._server.round_s) + 1, 1)

    def _warn(self, last_round: int, round: int) -> None:
        population = self.loop.experiment.population
        is_unused = np.zeros(population.num_clients, bool)
        for one in self._traces:
            if rounds := range(one.rounds.start, min(one.rounds.stop, last_round + 1)):
                is_seen = one.trace.find_seen(rounds, self._estimate_needed_seconds(one, round))
                is_unused[one.ids[~is_seen & (one.ids != UNKNOWN)]] = True
        is_unused = is_unused[population.training_clients]
        # A run without any participant has its own warning.
        if len(is_unused) < 5 * is_unused.sum() and not is_unused.all():
            log.warning(
                "participation: warning: %d of %d clients never train, because the trace has them online for none of "
                "the %d rounds; choose a busier stretch with `between`, cover more of the log with `rounds` or "
                "`round_s`, or set `assign: random` if it does not list them; `fedsim participation` shows the log",
                is_unused.sum(),
                len(is_unused),
                last_round,
            )

    def _estimate_needed_seconds(self, one: PlacedTrace, round: int) -> float | Vector:
        environment = self.loop.environment
        if not one.trace.dropouts:
            return 0.0
        if environment.clock is None:
            return one.trace.round_s
        clients = np.arange(environment.process.num_clients)
        work = environment.count_gradients(round, clients)
        sizes = environment.account.predict_bytes(round + 1, clients)
        return replace(environment.clock, jitter=0.0).compute_completion_seconds(round, clients, work, *sizes)[one.ids]
