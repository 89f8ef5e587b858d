"""Study lanes: runs that advance in step, so that all their clients of a round train in one stream.

Each run chooses, steps, records and saves as it does alone, and ends with the same bits. What one of them meets, an
error, a divergence, an early end, is its own: the others go on without it.
"""

from __future__ import annotations

import traceback
from collections import Counter, deque
from collections.abc import Callable, Hashable, Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise
from math import ceil
from signal import SIGINT, SIGTERM
from time import perf_counter

from fedsim.analysis.outcome import RunResult
from fedsim.clients.kernels.stream import Lane, Streams
from fedsim.clients.kernels.update import Update
from fedsim.clients.node import Turn, finished, lanes
from fedsim.core.system.garbage import Litter
from fedsim.core.system.signals import Stopped
from fedsim.engine.nodes.grid import Collected
from fedsim.engine.nodes.serial import SerialGrid
from fedsim.engine.round.waiting import Play, Wanted
from fedsim.scenario import Scenario, to_mapping
from fedsim.strategies.gossip import Gossip
from fedsim.study.forking import processes

MOST = 64
"""Runs in one stream at most: with so many no client waits for company."""
ROOM_BYTES = 512 << 20
"""Where the runs under way in a process are predicted to hold so much, the rest of their stream waits for their end."""
PIECES = 3
"""Streams for each process, about, where runs are of several kinds: nobody knows which kind takes longest."""
_ENDED = Litter()
"""What runs that have ended in this process may still hold."""
Done = Callable[[int, RunResult], None]
Step = Callable[[], Wanted]


def lane_key(scenario: Scenario) -> Hashable:
    """Return what runs of one stream have in common; None for a run whose clients gain nothing from company.

    Strategies, seeds and worlds may differ, and learning rates; data, model, task and all other local work may not.
    """
    work, task = scenario.client, scenario.task
    if (
        scenario.engine.kind != "serial"
        or isinstance(scenario.strategy, Gossip)
        or scenario.model.trained_by != "stack"
    ):
        return None
    if work.timeout_s or work.lane == 1 or not work.ours or not Update.of(work).heavy_ball:
        return None
    if task is not None and task.loss is not None and task.loss.kind != "cross_entropy":
        return None
    plain = to_mapping(scenario)
    client = {key: value for key, value in plain["client"].items() if key not in ("lr", "lr_decay", "schedule")}
    kept = {key: plain.get(key) for key in ("data", "validation", "model", "task", "folder", "rounds")}
    return repr((sorted(client.items()), sorted(kept.items(), key=lambda item: item[0])))


@dataclass(frozen=True)
class Grouping:
    """How runs are put together: their places by stream, on so many processes."""

    groups: tuple[tuple[int, ...], ...]
    parallel: int

    def __str__(self) -> str:
        """Say it for people.

        >>> str(Grouping(((0, 1, 2), (3, 4)), 2)), str(Grouping(((0,), (1,)), 1))
        ('5 runs in streams of 3 and 2, on 2 processes', '2 runs, one after the other')
        """
        runs = sum(map(len, self.groups))
        sizes = [len(group) for group in self.groups]
        where = f", on {self.parallel} processes" if self.parallel > 1 else ""
        if max(sizes, default=1) == 1:
            return f"{runs} runs, one after the other" if self.parallel == 1 else f"{runs} runs{where}"
        if len(sizes) == 1:
            return f"{runs} runs in one stream"
        counted = sorted(Counter(sizes).items(), reverse=True)
        words = " and ".join(str(size) if count == 1 else f"{count} x {size}" for size, count in counted)
        return f"{runs} runs in streams of {words}{where}"


def grouping(scenarios: Sequence[Scenario], parallel: int | None, *, lanes: bool = True, most: int = MOST) -> Grouping:
    """Put runs together whose clients can train in one stream: at most `most`, and so that all processes have work.

    `parallel` None is a process for each core this one may use, where all runs train in the process that drives them;
    other engines have processes of their own, and run one at a time.
    """
    keys = [lane_key(one) if lanes else None for one in scenarios]
    own = all(one.engine.kind == "serial" for one in scenarios)
    count = processes(parallel, sum(one.rounds for one in scenarios), own=own)
    kin: dict[Hashable, list[int]] = {}
    for place, key in enumerate(keys):
        kin.setdefault((place,) if key is None else key, []).append(place)
    groups: list[tuple[int, ...]] = []
    for places in kin.values():
        # runs of one seed follow each other: its data are loaded once
        places.sort(key=lambda place: (scenarios[place].seed, place))
        among = min(count, ceil(PIECES * count * len(places) / len(scenarios)))  # processes that share this kind
        parts = min(len(places), among * ceil(len(places) / (most * among)))
        cuts = [round(part * len(places) / parts) for part in range(parts + 1)]
        groups += [tuple(places[first:last]) for first, last in pairwise(cuts)]
    groups.sort(key=lambda group: group[0])
    return Grouping(tuple(groups), max(1, min(count, len(groups))))


def run_together(plays: Mapping[int, Play[RunResult]], done: Done) -> None:
    """Drive runs to their ends, in step; call `done` with the number and the result of each as it ends.

    They begin in their order, as many at a time as there is room for, and one at least.

    Raises Stopped after a signal, when all that have begun have been saved.
    """
    queue = deque(plays.items())
    while queue:
        _ENDED.clear_above(ROOM_BYTES // 4)
        _ENDED.nbytes += _Company(done).drive(queue)


class _Company:
    """Runs that are driven together, and what each waits for."""

    def __init__(self, done: Done) -> None:
        self._plays: dict[int, Play[RunResult]] = {}
        self._done = done
        self._waiting: dict[int, Wanted] = {}
        self._streams = Streams()

    def drive(self, queue: deque[tuple[int, Play[RunResult]]]) -> int:
        """Take the first runs out of a queue and advance them until the last one has ended; return the bytes held."""
        held: dict[int, int] = {}
        try:
            while queue and sum(held.values()) < ROOM_BYTES:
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
        results = self._streams.train(together)
        for number, place in first.items():
            wanted, began, waited = self._waiting[number], perf_counter(), results.seconds
            try:
                replies = list(finished(turns[number], results, place))
                if replies:
                    # lanes train while replies are finished: that time is everybody's, and shared out below
                    own = perf_counter() - began - (results.seconds - waited)
                    seconds = own + results.share(range(place, place + len(lanes(turns[number]))))
                    collected = Collected(replies, {"serial": seconds}, seconds)
                else:
                    collected = wanted.grid.collect(wanted.sent)
            except Exception as error:
                self._fail(number, error)
                continue
            self._go_on(number, _sending(self._plays[number], collected))

    def _fail(self, number: int, error: Exception) -> None:
        play = self._plays[number]
        self._go_on(number, lambda: play.throw(error))

    def _end(self, stop: KeyboardInterrupt) -> None:
        """Have every run that has not ended save itself and end."""
        for number in list(self._waiting):
            del self._waiting[number]
            try:
                self._plays[number].throw(Stopped(stop.signum if isinstance(stop, Stopped) else SIGINT))
            except (KeyboardInterrupt, StopIteration):
                pass
            except Exception:
                traceback.print_exc()


def _sending(play: Play[RunResult], collected: Collected) -> Step:
    return lambda: play.send(collected)
