"""Lanes of several nodes, and of several runs, trained in one stream, each with the bits that it has alone.

What a client's training comes to depends on its lane by two things only: how wide each step's batches are filled up,
and which examples the softmax has left over at the lane's end. Lanes that fill up alike and take the same steps may
share a stream: products and sums give each client the same bits in any company, and `stack` keeps account of ends.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import accumulate, groupby, pairwise
from time import perf_counter
from typing import NamedTuple, cast

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor

from fedsim.clients.batches import Batches, Cuts, draw
from fedsim.clients.kernels.base import Kernel, LaneResult
from fedsim.clients.kernels.feed import Step
from fedsim.clients.kernels.lane import LaneKernel
from fedsim.clients.kernels.stack import CrossEntropyOfLanes, StackStepper, left_over, vector
from fedsim.clients.kernels.stacked import Stacked
from fedsim.clients.kernels.update import Update
from fedsim.core import Layout
from fedsim.core.client_hooks import PLAIN, Given
from fedsim.core.contracts import Ids, Parameters
from fedsim.privacy.clipping import shorten
from fedsim.task.losses.cross_entropy import CrossEntropy

WINDOW_BYTES = 64 << 20
"""Deltas that wait at a time until their nodes have added them up."""
Integers = npt.NDArray[np.int64]


@dataclass(frozen=True, eq=False)
class Lane:
    """A lane that a node asks for: clients (C,) of a round, all from the parameters (d,); `room` clients at most.

    `given` tells what they train with beside the model, when they do; no delta ends up longer than `longest`.
    """

    kernel: Kernel
    params: Parameters
    clients: Ids
    round: int
    room: int
    given: Callable[[Ids], Given] | None = None
    longest: float | None = None

    @property
    def beside(self) -> Given:
        """What the clients train with beside the model."""
        return PLAIN if self.given is None else self.given(self.clients)

    def alone(self, given: Given) -> LaneResult:
        """Train the clients by themselves; their deltas are the ways from the model, wherever they start."""
        if given.start is None:
            return self.kernel.train(self.params, self.clients, self.round, given=given)
        result = self.kernel.train(given.start, self.clients, self.round, given=given)
        # in place; `+=` would also set the field, which is frozen
        result.deltas.__iadd__(given.start - self.params)
        return result

    @property
    def full(self) -> bool:
        """Whether there is no room for company."""
        return len(self.clients) >= self.room


@dataclass(frozen=True, eq=False)
class Cutter:
    """Cuts the clients that a trainer is to train into lanes of at most `room`; the rest is as in `Lane`."""

    kernel: Kernel
    room: int
    longest: float | None = None

    def cut(
        self, params: Parameters, clients: Ids, round: int, given: Callable[[Ids], Given] | None = None
    ) -> list[Lane]:
        """Return the lanes in which clients (C,), ids ascending, train from the parameters (d,) and what is `given`."""
        return [
            Lane(self.kernel, params, clients[first : first + self.room], round, self.room, given, self.longest)
            for first in range(0, len(clients), self.room)
        ]


class Streams:
    """Trains lanes together; what it keeps between rounds is one block of deltas, and who leads."""

    def __init__(self) -> None:
        self._pool = np.empty((0, 0), np.float32)
        self._leads: dict[tuple[Layout, Update], LaneKernel] = {}

    def train(self, lanes: Sequence[Lane]) -> Results:
        """Return the results of lanes, which are trained as they are asked for."""
        return Results(self, lanes)

    def lead(self, kernel: LaneKernel) -> LaneKernel:
        """Return always the same of all kernels that take this one's steps: only its buffers grow to a stream's."""
        return self._leads.setdefault((kernel.layout, kernel.update), kernel)

    def pool(self, rows: int, size: int) -> npt.NDArray[np.float32]:
        """Return rows of d numbers to write into; what they held before is void."""
        if self._pool.size < rows * size:
            self._pool = np.empty((rows * size, 1), np.float32)
        return self._pool.reshape(-1)[: rows * size].reshape(rows, size)


class Results:
    """What lanes came to, by their numbers, ascending; those before the last one asked for are void."""

    def __init__(self, streams: Streams, lanes: Sequence[Lane]) -> None:
        self._streams, self._lanes = streams, lanes
        self._ready: dict[int, LaneResult | Exception] = {}
        self._shares: dict[int, float] = {}
        self.seconds = 0.0
        """What training has taken so far."""

    def share(self, numbers: range) -> float:
        """Return the seconds of training that fall to some lanes, by their clients."""
        return sum(self._shares.get(number, 0.0) for number in numbers)

    def of(self, numbers: range) -> Iterator[LaneResult]:
        """Yield the results of some lanes; raise what a lane's training raised."""
        for number in numbers:
            if number not in self._ready:
                began = perf_counter()
                self._ready = self._window(number)  # may write over the rows of the lanes before
                self._account(perf_counter() - began)
            found = self._ready.pop(number)
            if isinstance(found, Exception):
                raise found
            longest = self._lanes[number].longest
            if longest is not None:
                shorten(found.deltas, longest)
            yield found

    def _account(self, seconds: float) -> None:
        self.seconds += seconds
        clients = sum(len(self._lanes[number].clients) for number in self._ready)
        self._shares |= {n: seconds * len(self._lanes[n].clients) / max(1, clients) for n in self._ready}

    def _window(self, first: int) -> dict[int, LaneResult | Exception]:
        """Train a lane, and after it as many as may wait."""
        lane = self._lanes[first]
        if lane.full or not spans(lane.kernel):
            return {first: lane.alone(lane.beside)}
        size, rows, numbers = len(lane.params), 0, []
        most = max(len(lane.clients), WINDOW_BYTES // (4 * size))  # the first lane is trained whatever it takes
        for number in range(first, len(self._lanes)):
            lane = self._lanes[number]
            rows += len(lane.clients)
            # lanes come in order, so that a window ends at the first one that cannot join
            if len(lane.params) != size or rows > most or lane.full or not spans(lane.kernel):
                break
            numbers.append(number)
        if len(numbers) == 1:
            lane = self._lanes[first]
            return {first: lane.alone(lane.beside)}
        found = together([self._lanes[number] for number in numbers], self._streams)
        return dict(zip(numbers, found, strict=True))


def spans(kernel: Kernel) -> bool:
    """Return whether lanes of a kernel can share a stream: stacks by SGD, with cross-entropy, on a CPU."""
    return (
        isinstance(kernel, LaneKernel)
        and isinstance(kernel.stepper, StackStepper)
        and type(kernel.stepper.loss) is CrossEntropy
        and kernel.device.type == "cpu"
        and kernel.update.heavy_ball
        and not kernel.work.augment  # keyed by the client, which a stream knows as a row
        and vector() is not None
    )


class _Drawn(NamedTuple):
    """A lane with its batches: its rows in those of a draw, and how wide each of its steps is when it is alone."""

    number: int
    lane: Lane
    kernel: LaneKernel
    batches: Batches
    rows: Integers
    widths: tuple[int, ...]
    given: Given


def together(lanes: Sequence[Lane], streams: Streams) -> list[LaneResult | Exception]:
    """Train lanes of one model, those in one stream that go together; results in their order."""
    pool = streams.pool(sum(len(lane.clients) for lane in lanes), len(lanes[0].params))
    found: dict[int, LaneResult | Exception] = {}
    given: dict[int, Given] = {}
    for number, lane in enumerate(lanes):
        try:
            beside = lane.beside
            if beside.start is None and beside.taken is None and beside.pace is None:
                given[number] = beside
                continue
            result = lane.alone(beside)  # a stream has one start, one pace and one way to draw
        except Exception as error:  # each lane is tried by itself where it is asked for
            found[number] = error
            continue
        rows, pool = pool[: len(lane.clients)], pool[len(lane.clients) :]
        np.copyto(rows, result.deltas)
        found[number] = replace(result, deltas=rows)
    for company in _companies(_drawn(lanes, given)):
        for part in _parts(company):
            count = sum(len(one.rows) for one in part)
            try:
                found |= _stream(streams.lead(part[0].kernel), part, pool[:count])
            except Exception as error:
                found |= {one.number: error for one in part}
            pool = pool[count:]
    return [found[number] for number in range(len(lanes))]


def _companies(drawn: Sequence[_Drawn]) -> list[list[_Drawn]]:
    """Put lanes together that have the same shapes and take the same steps."""
    kinds: dict[Hashable, dict[Hashable, list[_Drawn]]] = {}
    # the lanes of a run follow each other, and their kind takes long to hash
    for (kernel, round, _), (first, *others) in groupby(drawn, lambda one: (one.kernel, one.lane.round, id(one.given))):
        kind = kinds.setdefault((kernel.layout, kernel.update.begun(round, first.given), first.given.shift is None), {})
        for one in (first, *others):
            kind.setdefault((one.lane.room, one.widths), []).append(one)
    return [company for kind in kinds.values() for company in kind.values()]


def _parts(company: Sequence[_Drawn]) -> list[list[_Drawn]]:
    """Cut a company into streams of as many clients as a lane may have."""
    parts: list[list[_Drawn]] = [[]]
    rows = 0
    for one in company:
        rows += len(one.rows)
        if parts[-1] and rows > one.lane.room:
            parts.append([])
            rows = len(one.rows)
        parts[-1].append(one)
    return parts


def _drawn(lanes: Sequence[Lane], given: Mapping[int, Given]) -> list[_Drawn]:
    """Draw the batches of the lanes in `given`; clients that several have of the same data, seed and round, once."""
    groups: dict[Hashable, list[int]] = {}
    kernels = {number: cast("LaneKernel", lanes[number].kernel) for number in given}  # no other kernel `spans` lanes
    for (kernel, round), numbers in groupby(given, lambda number: (kernels[number], lanes[number].round)):
        groups.setdefault((kernel.source.key, kernel.draws, kernel.seed, round), []).extend(numbers)
    found = []
    for group in groups.values():
        kernel, clients = kernels[group[0]], [lanes[number].clients for number in group]
        ids, ends = np.concatenate(clients), [0, *accumulate(map(len, clients))]
        rows = np.arange(len(ids))
        if kernels[group[-1]] is not kernel:  # of several runs
            ids, rows = np.unique(ids, return_inverse=True)
        batches = draw(kernel.work, kernel.seed, lanes[group[0]].round, ids, kernel.source.counts[ids])
        cuts = batches.cuts
        widths = [cuts.widths] * len(group) if cuts.alike else np.maximum.reduceat(cuts.sizes[rows], ends[:-1]).tolist()
        for number, (first, last), width in zip(group, pairwise(ends), widths, strict=True):
            here = batches, rows[first:last], tuple(filter(None, width))
            found.append(_Drawn(number, lanes[number], kernels[number], *here, given[number]))
    return found


def _stream(
    lead: LaneKernel, part: Sequence[_Drawn], pool: npt.NDArray[np.float32]
) -> dict[int, LaneResult | Exception]:
    """Train the lanes of a part in one stream; their deltas are left in `pool`."""
    joined = _Joined(part)
    params: Parameters | Tensor = part[0].lane.params
    counts = [len(one.rows) for one in part]
    lanes = np.arange(len(part)).repeat(counts)
    ends = [*pairwise((0, *accumulate(counts)))]
    # lanes of one run hold the same array, not an equal one, so that nothing has to be compared
    if any(one.lane.params is not params for one in part):
        for one, (first, last) in zip(part, ends, strict=True):
            pool[first:last] = one.lane.params  # each row holds its start until its delta takes the place
        params = torch.from_numpy(pool)
    order = joined.batches.order
    stepper = _Stepper(lead.layout, lanes if order is None else lanes[order])
    given = part[0].given
    if given.shift is not None:
        given = replace(given, shift=np.concatenate([one.given.shift for one in part if one.given.shift is not None]))
    who, round = np.arange(len(lanes)), part[0].lane.round
    done = lead.go(joined, joined.batches, params, who, round, given=given, stepper=stepper, into=pool)
    if order is not None:  # they were written with the most steps first
        np.copyto(pool, done.deltas)
    found: dict[int, LaneResult | Exception] = {}
    for one, (first, last) in zip(part, ends, strict=True):
        here = slice(first, last)
        found[one.number] = LaneResult(
            one.lane.clients, pool[here], done.losses[here], done.steps[here], done.examples[here]
        )
    return found


class _Joined:
    """The examples of several lanes as one source; its clients are the rows of the stream."""

    def __init__(self, part: Sequence[_Drawn]) -> None:
        steps, broad = len(part[0].widths), max(part[0].widths, default=0)
        draws = [[*some] for _, some in groupby(part, lambda one: id(one.batches))]
        drawn = [(some[0].batches, np.concatenate([one.rows for one in some])) for some in draws]
        self.key, self.black = None, None
        self.example_bytes = part[0].kernel.source.example_bytes
        self._clients = np.concatenate([one.lane.clients for one in part])
        self._sources = [some[0].kernel.source for some in draws]
        self._of = np.arange(len(draws)).repeat([len(rows) for _, rows in drawn])
        self._several = any(one.kernel is not part[0].kernel for one in part)
        cuts = part[0].batches.cuts  # where all are alike: as wide as each other, so of the same sizes
        if not all(batches.cuts.alike for batches, _ in drawn):
            cuts = Cuts.made(np.concatenate([batches.cuts.at(rows)[:, :steps] for batches, rows in drawn]))
        self.batches = Batches(np.concatenate([one.positions[rows, :steps, :broad] for one, rows in drawn]), cuts)

    @property
    def counts(self) -> Integers:
        """Examples of each row's client."""
        return np.concatenate([one.counts[self._clients[self._of == k]] for k, one in enumerate(self._sources)])

    def rows(self, clients: Ids, positions: Integers) -> tuple[Tensor, Tensor]:
        """Return the examples, see `Source.rows`; those that several runs have drawn alike are gathered once."""
        of, ids = self._of[clients], self._clients[clients]
        if len(self._sources) == 1 and not self._several:
            return self._sources[0].rows(ids, positions)
        _, once, again = np.unique(of * (ids.max() + 1) + ids, return_index=True, return_inverse=True)
        of, ids, positions = of[once], ids[once], positions[once]
        ends = pairwise((0, *(np.flatnonzero(of[1:] != of[:-1]) + 1).tolist(), len(of)))
        parts = [self._sources[of[first]].rows(ids[first:last], positions[first:last]) for first, last in ends]
        x, y = parts[0] if len(parts) == 1 else map(torch.cat, zip(*parts, strict=True))
        index = torch.from_numpy(again)
        return x.index_select(0, index), y.index_select(0, index)


class _Stepper:
    """Steps of a stack whose rows are of several lanes; `lanes` says of which, in the stream's order."""

    name = "stack"

    def __init__(self, layout: Layout, lanes: Integers) -> None:
        self._layout, self._lanes = layout, lanes
        self._steppers: dict[tuple[int, int], StackStepper] = {}

    def step(self, stacked: Stacked, batch: Step, update: Update) -> Tensor:
        """Take one step; see `Stepper.step`."""
        rows, broad = batch.x.shape[:2]
        if (rows, broad) not in self._steppers:
            width = vector()
            assert width is not None, "lanes are not joined where they cannot be"
            loss = CrossEntropyOfLanes(left_over=left_over(self._lanes[:rows], broad, width), vector=width)
            self._steppers[rows, broad] = StackStepper(self._layout, loss)
        return self._steppers[rows, broad].step(stacked, batch, update)
