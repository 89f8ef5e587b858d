"""Advance several runs together in this process. They share only the batches in which their clients train."""

from __future__ import annotations

import traceback
from collections import deque
from collections.abc import Callable
from functools import partial
from signal import SIGINT, SIGTERM
from time import perf_counter

from fedsim.analysis.run_result import RunResult
from fedsim.backends.grid import CollectedReplies
from fedsim.backends.serial import SerialGrid
from fedsim.backends.whole_round import finish_whole_round
from fedsim.clients.kernels.lanes.batching import Lane, MultiLaneTrainer
from fedsim.clients.node import PreparedTrainingTask, collect_lanes_to_train_together
from fedsim.engine.round.pausable_training import PendingRound, Suspendable
from fedsim.system.process_resources import count_unused_descriptors
from fedsim.system.signals import Stopped

ResumeRun = Callable[[], PendingRound]
FILES_PER_RUN = 10
"""A run keeps two files open, three more for TensorBoard and one for the service. The rest is a margin."""


class JointRunTrainer:
    """Executes several runs round by round in one process, and trains the clients of all runs in shared batches."""

    def __init__(self, on_result: Callable[[int, RunResult], None]) -> None:
        self._runs: dict[int, Suspendable[RunResult]] = {}
        self._on_result = on_result
        self._waiting: dict[int, PendingRound] = {}
        self._batcher = MultiLaneTrainer()

    def run_all(self, queue: deque[tuple[int, Suspendable[RunResult]]], budget_bytes: int) -> None:
        """Take as many runs from the queue as RAM and the limit of open files allow, and train them to their ends."""
        footprints: dict[int, int] = {}
        max_runs = max(1, count_unused_descriptors() // FILES_PER_RUN)
        try:
            while queue and len(self._waiting) < max_runs and sum(footprints.values()) < budget_bytes:
                number, run = queue.popleft()
                self._runs[number] = run
                self._resume_paused_run(number, run.__next__)
                if number in self._waiting:
                    footprints |= self._waiting[number].grid.predicted_memory
            while self._waiting:
                self._train_one_round()
        except KeyboardInterrupt as stop:
            self._stop_unfinished_runs(stop)
            raise
        except BrokenPipeError:  # The parent process has stopped reading results.
            self._stop_unfinished_runs(Stopped(SIGTERM))
            raise

    def _resume_paused_run(self, number: int, step: ResumeRun) -> None:
        """Let one of several jointly trained runs continue until its clients must train again, or until the run ends.

        Each run pauses before local training, so that the clients of all runs can train in shared batches.
        """
        self._waiting.pop(number, None)
        try:
            self._waiting[number] = step()
        except StopIteration as end:
            self._on_result(number, end.value)

    def _train_one_round(self) -> None:
        """Do one round of local training for several runs at once, with their clients in shared vectorized batches.

        Each run has paused before its local training, and continues with the results.
        """
        tasks: dict[int, list[PreparedTrainingTask]] = {}
        lanes: list[Lane] = []
        first_lane: dict[int, int] = {}
        for number, pending in list(self._waiting.items()):  # A copy, because a failed run is removed.
            try:
                # Runs with their own hosts are collected below.
                tasks[number] = (
                    pending.grid.prepare_tasks_for_batching(pending.sent)
                    if isinstance(pending.grid, SerialGrid)
                    else []
                )
            except Exception as error:
                self._record_run_failure(number, error)
                continue
            first_lane[number] = len(lanes)
            lanes += collect_lanes_to_train_together(tasks[number])
        results = self._batcher.train(lanes)
        collected = dict[int, CollectedReplies]()
        for number, offset in first_lane.items():
            pending = self._waiting[number]
            began = perf_counter()
            waited = results.seconds
            try:
                replies = finish_whole_round(tasks[number], results, offset)
                if replies:
                    # Training happens lazily in `finish_whole_round`, so the runs split that time.
                    own_seconds = perf_counter() - began - (results.seconds - waited)
                    seconds = own_seconds + results.get_training_seconds(
                        range(offset, offset + len(collect_lanes_to_train_together(tasks[number])))
                    )
                    collected[number] = CollectedReplies(replies, {"serial": seconds}, seconds)
                else:
                    collected[number] = pending.grid.collect(pending.sent)
            except Exception as error:
                self._record_run_failure(number, error)
        # Computing all sums before all server steps makes better use of the CPU caches.
        for number in list(collected):
            self._resume_paused_run(number, partial(self._runs[number].send, collected.pop(number)))

    def _record_run_failure(self, number: int, error: Exception) -> None:
        run = self._runs[number]
        self._resume_paused_run(number, lambda: run.throw(error))

    def _stop_unfinished_runs(self, stop: KeyboardInterrupt) -> None:
        """Make every unfinished run in a group of jointly trained runs save its state and stop."""
        # Include runs that are not waiting, since a signal can arrive while one is resumed. Finished runs ignore this.
        for run in self._runs.values():
            try:
                run.throw(Stopped(stop.signum if isinstance(stop, Stopped) else SIGINT))
            except (KeyboardInterrupt, StopIteration):
                pass
            except Exception:
                traceback.print_exc()
