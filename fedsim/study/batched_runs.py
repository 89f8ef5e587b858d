"""Advance several runs together in this process. They share only the batches in which their clients train."""

from __future__ import annotations

import traceback
from collections import deque
from collections.abc import Callable
from functools import partial
from signal import SIGINT, SIGTERM
from time import perf_counter

from fedsim.analysis.outcome import RunResult
from fedsim.backends.grid import CollectedReplies
from fedsim.backends.serial import SerialGrid
from fedsim.clients.kernels.stream import Lane, LaneBatcher
from fedsim.clients.node import StartedTask, collect_lanes, finish_tasks
from fedsim.engine.round.suspension import PendingRound, Suspendable
from fedsim.system.signals import Stopped

Step = Callable[[], PendingRound]


class RunGroup:
    """Runs that advance together, each with the training request that it is waiting for."""

    def __init__(self, done: Callable[[int, RunResult], None]) -> None:
        self._runs: dict[int, Suspendable[RunResult]] = {}
        self._done = done
        self._waiting: dict[int, PendingRound] = {}
        self._streams = LaneBatcher()

    def run_all(self, queue: deque[tuple[int, Suspendable[RunResult]]], budget_bytes: int) -> int:
        """Start queued runs up to the memory budget, and run them to completion. Return their memory use in bytes."""
        held: dict[int, int] = {}
        try:
            while queue and sum(held.values()) < budget_bytes:
                number, run = queue.popleft()
                self._runs[number] = run
                self._resume(number, run.__next__)
                if number in self._waiting:
                    held |= self._waiting[number].grid.footprint
            while self._waiting:
                self._advance()
        except KeyboardInterrupt as stop:
            self._stop_unfinished(stop)
            raise
        except BrokenPipeError:  # the parent process has stopped reading results
            self._stop_unfinished(Stopped(SIGTERM))
            raise
        return sum(held.values())

    def _resume(self, number: int, step: Step) -> None:
        """Resume one run until its next training request or its end."""
        self._waiting.pop(number, None)
        try:
            self._waiting[number] = step()
        except StopIteration as end:
            self._done(number, end.value)

    def _advance(self) -> None:
        """Train the clients of all waiting runs together, and resume each run with its replies."""
        turns: dict[int, list[StartedTask]] = {}
        together: list[Lane] = []
        first: dict[int, int] = {}
        for number, wanted in list(self._waiting.items()):  # iterate over a copy, because a failed run is removed
            try:
                # Runs with their own hosts are collected below.
                turns[number] = wanted.grid.begin(wanted.sent) if isinstance(wanted.grid, SerialGrid) else []
            except Exception as error:
                self._record_failure(number, error)
                continue
            first[number] = len(together)
            together += collect_lanes(turns[number])
        results, collected = self._streams.train(together), dict[int, CollectedReplies]()
        for number, place in first.items():
            wanted, began, waited = self._waiting[number], perf_counter(), results.seconds
            try:
                replies = list(finish_tasks(turns[number], results, place))
                if replies:
                    # Training happens lazily in `finish_tasks`. That time is shared, so it is split among the runs.
                    own = perf_counter() - began - (results.seconds - waited)
                    seconds = own + results.get_training_seconds(
                        range(place, place + len(collect_lanes(turns[number])))
                    )
                    collected[number] = CollectedReplies(replies, {"serial": seconds}, seconds)
                else:
                    collected[number] = wanted.grid.collect(wanted.sent)
            except Exception as error:
                self._record_failure(number, error)
        # Computing all sums before all server steps makes better use of the CPU caches.
        for number in list(collected):
            self._resume(number, partial(self._runs[number].send, collected.pop(number)))

    def _record_failure(self, number: int, error: Exception) -> None:
        run = self._runs[number]
        self._resume(number, lambda: run.throw(error))

    def _stop_unfinished(self, stop: KeyboardInterrupt) -> None:
        """Make every unfinished run save its state and stop."""
        # Include runs that are not waiting, since a signal can arrive while one is resumed. Finished runs ignore this.
        for run in self._runs.values():
            try:
                run.throw(Stopped(stop.signum if isinstance(stop, Stopped) else SIGINT))
            except (KeyboardInterrupt, StopIteration):
                pass
            except Exception:
                traceback.print_exc()
