"""Runs that advance in step in this process: the clients of all train in one stream, all else is each run's own."""

from __future__ import annotations

import traceback
from collections import deque
from collections.abc import Callable
from functools import partial
from signal import SIGINT, SIGTERM
from time import perf_counter

from fedsim.analysis.outcome import RunResult
from fedsim.backends.grid import Collected
from fedsim.backends.serial import SerialGrid
from fedsim.clients.kernels.stream import Lane, Streams
from fedsim.clients.node import Turn, finished, lanes
from fedsim.engine.round.suspension import Play, Wanted
from fedsim.system.signals import Stopped

Step = Callable[[], Wanted]


class Company:
    """Runs that are driven together, and what each waits for."""

    def __init__(self, done: Callable[[int, RunResult], None]) -> None:
        self._plays: dict[int, Play[RunResult]] = {}
        self._done = done
        self._waiting: dict[int, Wanted] = {}
        self._streams = Streams()

    def drive(self, queue: deque[tuple[int, Play[RunResult]]], room_bytes: int) -> int:
        """Take the first runs out of a queue and advance them until the last one has ended; return the bytes held."""
        held: dict[int, int] = {}
        try:
            while queue and sum(held.values()) < room_bytes:
                number, play = queue.popleft()
                self._plays[number] = play
                self._go_on(number, play.__next__)
                if number in self._waiting:
                    held |= self._waiting[number].grid.footprint
            while self._waiting:
                self._advance()
        except KeyboardInterrupt as stop:
            self._end(stop)
            raise
        except BrokenPipeError:  # nobody hears of results any more
            self._end(Stopped(SIGTERM))
            raise
        return sum(held.values())

    def _go_on(self, number: int, step: Step) -> None:
        """Let one run go on until it waits again or ends."""
        self._waiting.pop(number, None)
        try:
            self._waiting[number] = step()
        except StopIteration as end:
            self._done(number, end.value)

    def _advance(self) -> None:
        """Train what all runs wait for in one stream, and let each go on with its own."""
        turns: dict[int, list[Turn]] = {}
        together: list[Lane] = []
        first: dict[int, int] = {}
        for number, wanted in list(self._waiting.items()):  # a copy, as a run that fails is taken out
            try:
                # runs with hosts of their own are collected below
                turns[number] = wanted.grid.begin(wanted.sent) if isinstance(wanted.grid, SerialGrid) else []
            except Exception as error:
                self._fail(number, error)
                continue
            first[number] = len(together)
            together += lanes(turns[number])
        results, collected = self._streams.train(together), dict[int, Collected]()
        for number, place in first.items():
            wanted, began, waited = self._waiting[number], perf_counter(), results.seconds
            try:
                replies = list(finished(turns[number], results, place))
                if replies:
                    # lanes train while replies are finished: that time is everybody's, and shared out below
                    own = perf_counter() - began - (results.seconds - waited)
                    seconds = own + results.share(range(place, place + len(lanes(turns[number]))))
                    collected[number] = Collected(replies, {"serial": seconds}, seconds)
                else:
                    collected[number] = wanted.grid.collect(wanted.sent)
            except Exception as error:
                self._fail(number, error)
        # the sums of all runs first, then the steps of all: the processor's caches hold one kind of work at a time
        for number in list(collected):
            self._go_on(number, partial(self._plays[number].send, collected.pop(number)))

    def _fail(self, number: int, error: Exception) -> None:
        play = self._plays[number]
        self._go_on(number, lambda: play.throw(error))

    def _end(self, stop: KeyboardInterrupt) -> None:
        """Have every run that has not ended save itself and end."""
        # all of them, not those that wait: a signal may come while one is handed its replies; who has ended ignores it
        for play in self._plays.values():
            try:
                play.throw(Stopped(stop.signum if isinstance(stop, Stopped) else SIGINT))
            except (KeyboardInterrupt, StopIteration):
                pass
            except Exception:
                traceback.print_exc()
