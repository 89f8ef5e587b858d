"""Study lanes: runs that advance in step, so that all their clients of a round train in one stream.

Each run chooses, steps, records and saves as it does alone, and ends with the same bits. What one of them meets, an
error, a divergence, an early end, is its own: the others go on without it.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable, Hashable, Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise
from math import ceil

from fedsim.analysis.outcome import RunResult
from fedsim.clients.kernels.update import Update
from fedsim.engine.round.suspension import Play
from fedsim.scenario import Scenario, to_mapping
from fedsim.scenario.sections import is_deterministic, requested_device
from fedsim.strategies.gossip import Gossip
from fedsim.study.forking import processes
from fedsim.system.garbage_collection import Litter

MOST = 64
"""Runs in one stream at most: with so many no client waits for company."""
ROOM_BYTES = 512 << 20
"""Where the runs under way in a process are predicted to hold so much, the rest of their stream waits for their end."""
PIECES = 3
"""Streams for each process, about, where runs are of several kinds: nobody knows which kind takes longest."""
_ENDED = Litter()
"""What runs that have ended in this process may still hold."""
Done = Callable[[int, RunResult], None]


def lane_key(scenario: Scenario) -> Hashable:
    """Return what runs must have in common to be batched, or None for a run that cannot be batched.

    Strategies, seeds, participation and learning rates may differ. Data, model, task, device and the rest of local
    training may not. GPU runs are batched only with `engine.deterministic: false`; see `stream.spans`.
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
    device, deterministic = requested_device(scenario.engine), is_deterministic(scenario.engine)
    if device == "cuda" and deterministic:
        return None
    plain = to_mapping(scenario)
    client = {key: value for key, value in plain["client"].items() if key not in ("lr", "lr_decay", "schedule")}
    kept = {key: plain.get(key) for key in ("data", "validation", "model", "task", "folder", "rounds")}
    return repr((sorted(client.items()), sorted(kept.items(), key=lambda item: item[0]), device, deterministic))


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
    from fedsim.study.lanes.batched_runs import (
        Company,  # loads torch, which a process that only deals out runs does without
    )

    queue = deque(plays.items())
    while queue:
        _ENDED.clear_above(ROOM_BYTES // 4)
        _ENDED.nbytes += Company(done).drive(queue, ROOM_BYTES)
