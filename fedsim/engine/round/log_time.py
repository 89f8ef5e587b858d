"""Report the time on a trace's log as `virtual_s`; see `fedsim.participation.traces.pace`."""

from __future__ import annotations

import logging
from typing import Any

from fedsim.engine.experiment import Experiment
from fedsim.engine.round.feature import AnyRecord, RoundFeature, RunState
from fedsim.engine.round.loop import AnyRoundLoop
from fedsim.engine.round.next_start import announce_next_start
from fedsim.engine.round.plugin_metrics import REPLACED
from fedsim.metrics.doubts import LATER_EVENTS, MIXED_CLOCKS, OVERRUNS, UNEQUAL_ROUNDS
from fedsim.metrics.measured.time import VIRTUAL_S, VIRTUAL_WORK_S
from fedsim.metrics.summary_types import Summary
from fedsim.participation.traces.nesting import find_traces
from fedsim.participation.traces.pace import LogTime, Pace, find_round_length
from fedsim.scenario.checks.event_tables import trains_on_later_events
from fedsim.scenario.checks.idle_settings import list_trace_clocks

log = logging.getLogger("fedsim")

MAX_OVERRUN = 0.05
"""The share that long rounds may add to the time before it is marked."""
MIN_ROUNDS = 10
"""The rounds before a warning about overruns, unless the run is shorter."""
NOBODY_COMES = "nobody comes again: no client is online in the log at any later multiple of round_s"


def find_time_doubt(experiment: Experiment) -> str | None:
    """Return why a run's time is not that of its fleet, if it is not."""
    if trains_on_later_events(experiment.scenario, experiment.process):
        return LATER_EVENTS
    has_trace = any(find_traces(experiment.process))
    if not has_trace or experiment.clock is None or experiment.scenario.buffered_server is not None:
        return None
    return UNEQUAL_ROUNDS if find_round_length(experiment.process) is None else None


class KeepLogTime(RoundFeature):
    """Must be the first feature, because under `pace: ready` the others cannot know a cohort without it."""

    def __init__(self, loop: AnyRoundLoop) -> None:
        self.loop = loop
        self._pace = Pace(loop.experiment.process, loop.experiment.availability)
        self._has_trace = any(find_traces(loop.experiment.process))
        self._has_next_round = True
        self._has_warned = False

    def restore(self, state: RunState[Any]) -> None:
        time = state.log_time or LogTime()
        self._pace.restore(time)
        self._schedule(state.progress.round + 1, time)

    def _schedule(self, round: int, time: LogTime) -> None:
        self._has_next_round = self._pace.schedule_round(round, time)
        if self._pace.is_ready:
            announce_next_start(self.loop, self._pace.get_start_s(round) if self._has_next_round else None)

    def between_rounds(self) -> tuple[str, str] | None:
        return None if self._has_next_round else ("stopped", NOBODY_COMES)

    def after_step(self, record: AnyRecord) -> None:
        loop = self.loop
        values = record.values
        work_s = values.get(VIRTUAL_S)
        if self._has_trace and work_s is not None and VIRTUAL_WORK_S not in loop.latest_results.get(REPLACED, ()):
            values[VIRTUAL_WORK_S] = work_s
        time = loop.state.log_time or self._begin(record.number, work_s)
        if time is None:
            return
        time = self._pace.add_round(record.number, time, loop.simulated_s)
        loop.state.log_time = time
        if self._pace.round_s is not None or work_s is not None:
            values[VIRTUAL_S] = time.elapsed_s
        self._schedule(record.number + 1, time)
        # A run's last round is evaluated.
        record.is_evaluated |= not self._has_next_round
        if record.number >= MIN_ROUNDS:
            self._warn(self._describe_overruns())

    def _begin(self, round: int, work_s: float | None) -> LogTime | None:
        """Return the time before the first round on a log. Only in a branch is that not round 1."""
        if self._pace.round_s is None:
            return None
        earlier_s = (work_s or 0.0) - (self.loop.simulated_s or 0.0)
        return LogTime(max((round - 1) * self._pace.round_s, earlier_s), is_mixed=round > 1)

    def finish(self) -> None:
        self._warn(self._find_doubt())

    def summarize(self) -> Summary:
        time = self.loop.state.log_time
        if not self._has_trace and time is None:
            return {}
        section = {"pace": "ready" if self._pace.is_ready else "fixed"}
        if doubt := self._find_doubt():
            section["unreliable"] = doubt
        return {VIRTUAL_S: section}

    def _find_doubt(self) -> str | None:
        time = self.loop.state.log_time
        if time is not None and time.is_mixed:
            return MIXED_CLOCKS
        return find_time_doubt(self.loop.experiment) or self._describe_overruns()

    def _describe_overruns(self) -> str | None:
        time = self.loop.state.log_time or LogTime()
        planned_s = time.elapsed_s - time.overrun_s
        if time.overrun_s > (MAX_OVERRUN + 1e-9) * planned_s:
            return OVERRUNS
        return None

    def _warn(self, doubt: str | None) -> None:
        # The scores of such a run are right, and no time to a target is reported.
        if doubt in (None, LATER_EVENTS) or self._has_warned:
            return
        self._has_warned = True
        keys = (".".join(path) for path, _ in list_trace_clocks(self.loop.experiment.scenario))
        log.warning("%s: warning: %s", next(keys, "participation"), doubt)
