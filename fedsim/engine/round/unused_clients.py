"""Warn if a trace keeps many clients from ever training, and record whether a run covers all of it."""

from __future__ import annotations

from dataclasses import replace

import numpy as np

from fedsim.core.client_names import UNKNOWN
from fedsim.core.contracts import Vector
from fedsim.core.rng import Mask
from fedsim.engine.round.feature import AnyRecord, RoundFeature
from fedsim.engine.round.loop import AnyRoundLoop
from fedsim.metrics.limits import OFFLINE_CLIENTS
from fedsim.metrics.summary_types import Summary
from fedsim.participation.traces.alignment import hardly_overlap
from fedsim.participation.traces.doubts import describe_missing_states
from fedsim.participation.traces.nesting import PlacedTrace, find_traces


class WarnOfUnusedClients(RoundFeature):
    """Looks ahead after the first round. Under a buffered server or `pace: ready`, it must wait for the end."""

    def __init__(self, loop: AnyRoundLoop) -> None:
        self.loop = loop
        self._traces = list(find_traces(loop.experiment.process))
        self._server = loop.experiment.scenario.buffered_server
        self._is_ready = any(one.trace.timetable is not None for one in self._traces)
        self._has_looked = False

    def after_step(self, record: AnyRecord) -> None:
        if self._traces and self._server is None and not self._is_ready and not self._has_looked:
            self._warn(self.loop.experiment.scenario.rounds, record.number)
            self._has_looked = True

    def finish(self) -> None:
        if self._traces and self._server is not None and self._server.simulates_update_arrival_times:
            self._warn(self._count_rounds(), 1)
        elif self._is_ready:
            self._warn(self.loop.last_round, self.loop.last_round)

    def summarize(self) -> Summary:
        traces = [one.trace for one in self._traces]
        if any(trace.count_seconds(self._count_rounds()) >= trace.lengths_s.max() for trace in traces):
            return {"trace": {"is_covered": True}}
        return {}

    def _count_rounds(self) -> int:
        if self._server is None:
            return int(self.loop.progress.round)
        return int(self.loop.progress.totals.virtual_s // self._server.round_s) + 1

    def _warn(self, last_round: int, round: int) -> None:
        population = self.loop.experiment.population
        is_unused = np.zeros(population.num_clients, bool)
        for one in self._traces:
            if rounds := range(one.rounds.start, min(one.rounds.stop, last_round + 1)):
                is_seen = one.trace.find_seen(rounds, self._estimate_needed_seconds(one, round))
                is_unused[one.ids[~is_seen & (one.ids != UNKNOWN)]] = True
        trains = np.zeros_like(is_unused)
        trains[population.training_clients] = True
        without_state = self._find_clients_without_state(is_unused & trains)
        is_unused = is_unused[trains]
        # A run without any participant has its own warning.
        if len(is_unused) < 5 * is_unused.sum() and not is_unused.all():
            has_dropouts = any(one.trace.dropouts for one in self._traces)
            is_listed = all(len(one.trace.clients) == len(one.ids) for one in self._traces)
            cause = "offline or drop out" if has_dropouts else "offline"
            remedy = "use a busier part of the log, or more rounds"
            if not is_listed:
                remedy = "`assign: random` gives all a device"
            elif any(one.trace.log.align is None and hardly_overlap(one.trace.log.sessions) for one in self._traces):
                remedy = (
                    "the devices' logs hardly overlap, and `participation.align: day` or `week` starts them together"
                )
            if without_state:
                missing = describe_missing_states([*dict.fromkeys(without_state.values())])
                remedy = missing if len(without_state) == is_unused.sum() else f"{missing}; for the others, {remedy}"
            self.loop.warn_of_whole_run(
                OFFLINE_CLIENTS,
                f"participation: warning: {is_unused.sum()} of {len(is_unused)} clients never train, because in all "
                f"{last_round} rounds of the trace they are {cause}; {remedy}; `fedsim participation` shows the log",
            )

    def _find_clients_without_state(self, is_unused: Mask) -> dict[int, str]:
        """Return the unused clients whose device has only missing states, each with that device's name."""
        found = {}
        for one in self._traces:
            trace = one.trace
            is_empty = np.diff(trace.sessions.offsets)[trace.devices] == 0
            for place in np.flatnonzero(is_empty & np.isin(trace.devices, trace.log.without_state)):
                client = int(one.ids[trace.clients[place]])
                if client != UNKNOWN and is_unused[client]:
                    found[client] = trace.log.names[trace.devices[place]]
        return found

    def _estimate_needed_seconds(self, one: PlacedTrace, round: int) -> float | Vector:
        environment = self.loop.environment
        if not one.trace.dropouts:
            return 0.0
        if environment.clock is None:
            return one.trace.round_s
        clients = np.arange(environment.process.num_clients)
        work = environment.count_gradients(round, clients)
        sizes = np.add(environment.account.predict_bytes(round + 1, clients), environment.peer_message_bytes)
        return replace(environment.clock, jitter=0.0).compute_completion_seconds(round, clients, work, *sizes)[one.ids]
