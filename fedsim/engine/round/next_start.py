"""Tell the budget `stop.max_virtual_s` when the next round starts, if the server must wait for clients."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from fedsim.engine.round.feature import AnyRecord, RoundFeature, RunState
from fedsim.engine.round.loop import AnyRoundLoop
from fedsim.participation.buffered.simulator import AsyncParticipationSimulator


def has_time_budget(loop: AnyRoundLoop) -> bool:
    """Return whether the start of the next round can end the run."""
    stop = loop.experiment.scenario.stop
    return stop is not None and stop.max_virtual_s is not None


def announce_next_start(loop: AnyRoundLoop, start_s: float | None) -> None:
    """Record the time for `StopConditions`. None means that the next round needs no wait."""
    if has_time_budget(loop):
        loop.state.early_stopping = replace(loop.state.early_stopping, next_start_s=start_s)


class AnnounceBufferedStart(RoundFeature):
    """Looks one step ahead in the schedule of a buffered server."""

    def __init__(self, loop: AnyRoundLoop) -> None:
        self._loop = loop

    def restore(self, state: RunState[Any]) -> None:
        self._announce(state.progress.round)

    def after_step(self, record: AnyRecord) -> None:
        self._announce(record.number)

    def _announce(self, round: int) -> None:
        environment = self._loop.environment
        assert isinstance(environment, AsyncParticipationSimulator)
        now_s = environment.cursor.move_to_server_step(round).time_s
        following = environment.cursor.peek()
        announce_next_start(self._loop, None if following is None else following.find_end_of_wait(now_s))
