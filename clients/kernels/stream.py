"""Train the lanes of several nodes or runs in one batch, with results bitwise identical to training them separately.

A lane is a group of one node's clients that train together. A *stream* is several lanes joined into one batch.

A client's result depends on its lane in only two ways: the width to which each step's batches are padded, and which
examples fall into the remainder of the softmax. Lanes with the same padding and the same step settings can share a
stream. Products and sums round the same way for any number of clients, and `stack` handles the remainders.

That holds on a CPU. cuBLAS chooses its kernel by the number of matrices in a batch, so on a GPU the last bits can
change. GPU lanes therefore share a stream only with `engine.deterministic: false`.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Hashable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from itertools import accumulate, groupby, pairwise
from time import perf_counter
from typing import NamedTuple, cast

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor

from fedsim.clients.batches import Batches, BatchSizes, draw
from fedsim.clients.device import as_array, as_tensor
from fedsim.clients.kernels.base import Kernel, LaneResult
from fedsim.clients.kernels.feed import Step, as_readonly_tensor, has_random_examples
from fedsim.clients.kernels.lane import LaneKernel
from fedsim.clients.kernels.stack import CrossEntropyOfLanes, StackStepper, detect_simd_width, find_simd_remainder
from fedsim.clients.kernels.stacked import StackedParameters
from fedsim.clients.kernels.update import StepSettings
from fedsim.core import Layout
from fedsim.core.client_hooks import PLAIN, Given
from fedsim.core.contracts import Ids, Parameters
from fedsim.privacy.clipping import clip_rows
from fedsim.task.losses.cross_entropy import CrossEntropy

WINDOW_BYTES = 64 << 20
"""The maximum bytes of computed updates that wait to be summed. On a GPU the limit is one full lane."""
Integers = npt.NDArray[np.int64]


@dataclass(frozen=True, eq=False)
class Lane:
    """A node's request to train the clients (C,) in one round, starting from the parameters (d,) or (C, d).

    `capacity` is the most clients that the lane may hold. `given` returns the strategy's corrections for some clients.
    `longest` is the norm to which updates are clipped.
    """

    kernel: Kernel
    params: Parameters
    clients: Ids
    round: int
    capacity: int
    given: Callable[[Ids], Given] | None = None
    longest: float | None = None

    @property
    def training_inputs(self) -> Given:
        """The strategy's extra training inputs for the lane's clients, such as a drift correction."""
        return PLAIN if self.given is None else self.given(self.clients)

    def train_separately(self, given: Given) -> LaneResult:
        """Train the lane separately. The updates are measured from `params`, unless `given.relative` is set."""
        if given.start is None:
            return self.kernel.train(self.params, self.clients, self.round, given=given)
        return self.rebase(self.kernel.train(given.start, self.clients, self.round, given=given), given)

    def rebase(self, result: LaneResult, given: Given) -> LaneResult:
        """Make a result's updates relative to `params`, in place, if the clients started from their own models."""
        if given.start is not None and not given.relative:
            result.deltas.__iadd__(given.start - self.params)  # `+=` would also assign to a frozen field.
        return result

    @property
    def is_full(self) -> bool:
        """Whether the lane has no room for more clients."""
        return len(self.clients) >= self.capacity


class CompositeKernel(ABC):
    """A kernel that trains a lane with several calls of other kernels, as a personalization method does.

    Lanes can train together if their kernels have the same `family`.
    """

    family: object

    @abstractmethod
    def train_together(self, lanes: Sequence[Lane], givens: Sequence[Given], streams: LaneBatcher) -> list[LaneResult]:
        """Train several lanes at once, with results bitwise identical to training each alone.

        `givens` holds the strategy's extra training inputs for each lane.
        """


@dataclass(frozen=True, eq=False)
class LaneSplitter:
    """Splits a node's clients into lanes of at most `capacity` clients. See `Lane` for the attributes."""

    kernel: Kernel
    capacity: int
    longest: float | None = None

    def split_into_lanes(
        self, params: Parameters, clients: Ids, round: int, given: Callable[[Ids], Given] | None = None
    ) -> list[Lane]:
        """Return the lanes for clients (C,) with ascending ids, which all start from the parameters (d,)."""
        return [
            Lane(self.kernel, params, clients[first : first + self.capacity], round, self.capacity, given, self.longest)
            for first in range(0, len(clients), self.capacity)
        ]


class LaneBatcher:
    """Trains several lanes in one batch. It reuses its kernels and its array for updates between rounds."""

    def __init__(self) -> None:
        self._pool = np.empty((0, 0), np.float32)
        self._leads: dict[tuple[Layout, StepSettings], LaneKernel] = {}

    def train(self, lanes: Sequence[Lane]) -> LaneResults:
        """Return the results of the lanes. Each lane is trained when its result is first needed."""
        return LaneResults(self, lanes)

    def get_shared_kernel(self, kernel: LaneKernel) -> LaneKernel:
        """Return the kernel for these settings. All joined lanes share it, so that its buffers are allocated once."""
        return self._leads.setdefault((kernel.layout, kernel.update), kernel)

    def get_output_buffer(self, rows: int, size: int, device: torch.device) -> npt.NDArray[np.float32]:
        """Return an array (rows, size) to write into. It invalidates the array of the previous call."""
        if self._pool.size < rows * size or as_tensor(self._pool).device.type != device.type:
            self._pool = as_array(torch.empty((rows * size, 1), dtype=torch.float32, device=device))
        return self._pool.reshape(-1)[: rows * size].reshape(rows, size)


class LaneResults:
    """The results of lanes, to be read in ascending order. Reading a result invalidates the earlier ones."""

    def __init__(self, streams: LaneBatcher, lanes: Sequence[Lane]) -> None:
        self._streams, self._lanes = streams, lanes
        self._ready: dict[int, LaneResult | Exception] = {}
        self._shares: dict[int, float] = {}
        self.seconds = 0.0
        """The time spent on training so far."""

    def get_training_seconds(self, numbers: range) -> float:
        """Return the training time of some lanes. Lanes that trained together split it by client count."""
        return sum(self._shares.get(number, 0.0) for number in numbers)

    def iterate_lanes(self, numbers: range) -> Iterator[LaneResult]:
        """Yield the results of some lanes, or raise the error that occurred in a lane's training."""
        for number in numbers:
            if number not in self._ready:
                began = perf_counter()
                self._ready = self._train_window(number)  # This may overwrite the results of earlier lanes.
                self._record_seconds(perf_counter() - began)
            found = self._ready.pop(number)
            if isinstance(found, Exception):
                raise found
            longest = self._lanes[number].longest
            if longest is not None:
                clip_rows(found.deltas, longest)
            yield found

    def _record_seconds(self, seconds: float) -> None:
        self.seconds += seconds
        clients = sum(len(self._lanes[number].clients) for number in self._ready)
        self._shares |= {n: seconds * len(self._lanes[n].clients) / max(1, clients) for n in self._ready}

    def _train_window(self, first: int) -> dict[int, LaneResult | Exception]:
        """Train the lane `first`, together with as many following lanes as fit into `WINDOW_BYTES`."""
        lane = self._lanes[first]
        if isinstance(lane.kernel, CompositeKernel) and not lane.is_full:
            return self._train_composite(first, lane.kernel)
        numbers = [] if lane.is_full or not can_share_stream(lane.kernel) else self._find_joinable_lanes(first)
        if len(numbers) < 2:
            return {first: lane.train_separately(lane.training_inputs)}
        results = train_together([self._lanes[number] for number in numbers], self._streams)
        return dict(zip(numbers, results, strict=True))

    def _find_joinable_lanes(self, first: int) -> list[int]:
        """Return the numbers of the consecutive client groups (lanes), from `first` on, that can train in one batch."""
        lane = self._lanes[first]
        size, rows, numbers = len(lane.params), 0, []
        most = WINDOW_BYTES // (4 * size) if _get_lane_device(lane).type == "cpu" else lane.capacity
        for number in range(first, len(self._lanes)):
            lane = self._lanes[number]
            rows += len(lane.clients)
            # Results are read in order, so a window ends at the first lane that cannot join it.
            if len(lane.params) != size or rows > most or lane.is_full or not can_share_stream(lane.kernel):
                break
            numbers.append(number)
        return numbers

    def _train_composite(self, first: int, kernel: CompositeKernel) -> dict[int, LaneResult | Exception]:
        """Train the lane `first`, with as many following lanes of the same kernel `family` as fit into one lane."""
        lead, lanes, rows = self._lanes[first], [], 0
        for lane in self._lanes[first:]:
            rows += len(lane.clients)
            related = isinstance(lane.kernel, CompositeKernel) and lane.kernel.family is kernel.family
            if not related or lane.round != lead.round or rows > lead.capacity:
                break
            lanes.append(lane)
        if len(lanes) > 1:
            # After an error the lanes train alone, so that it is raised for the lane that has caused it.
            with suppress(Exception):
                givens = [lane.training_inputs for lane in lanes]
                results = kernel.train_together(lanes, givens, self._streams)
                return dict(enumerate(map(Lane.rebase, lanes, results, givens), first))
        return {first: lead.train_separately(lead.training_inputs)}


def can_share_stream(kernel: Kernel) -> bool:
    """Return whether a kernel's lanes can be joined into one batch. That needs `stack`, SGD and cross-entropy."""
    return (
        isinstance(kernel, LaneKernel)
        and isinstance(kernel.stepper, StackStepper)
        and type(kernel.stepper.loss) is CrossEntropy
        and kernel.update.heavy_ball
        # Random draws are seeded by the client's id, and a stream knows only row numbers.
        and not kernel.work.augment
        and not has_random_examples(kernel.source)
        and (
            detect_simd_width() is not None
            if kernel.device.type == "cpu"
            else not torch.are_deterministic_algorithms_enabled()
        )
    )


def _get_lane_device(lane: Lane) -> torch.device:
    """Return the device on which a lane trains. The lane's kernel must satisfy `can_share_stream`."""
    return cast("LaneKernel", lane.kernel).device


class _SampledLane(NamedTuple):
    """A lane with its batches. `rows` are its rows in `batches`, and `widths` its padded batch size in each step."""

    number: int
    lane: Lane
    kernel: LaneKernel
    batches: Batches
    rows: Integers
    widths: tuple[int, ...]
    given: Given


def train_together(lanes: Sequence[Lane], streams: LaneBatcher) -> list[LaneResult | Exception]:
    """Train lanes of one model size, with compatible lanes in one stream, and return the results in the same order."""
    pool = streams.get_output_buffer(
        sum(len(lane.clients) for lane in lanes), lanes[0].params.shape[-1], _get_lane_device(lanes[0])
    )
    found: dict[int, LaneResult | Exception] = {}
    given: dict[int, Given] = {}
    for number, lane in enumerate(lanes):
        try:
            beside = lane.training_inputs
            if beside.start is None and beside.taken is None and beside.pace is None and beside.on_step is None:
                given[number] = beside
                continue
            # A stream supports no other starts, carried batches, adaptive rates or hooks.
            result = lane.train_separately(beside)
        except Exception as error:  # The error is raised when this lane's result is read.
            found[number] = error
            continue
        rows, pool = pool[: len(lane.clients)], pool[len(lane.clients) :]
        np.copyto(rows, result.deltas)
        found[number] = replace(result, deltas=rows)
    for group in _group_batchable_lanes(_draw_batches(lanes, given)):
        for part in _split_into_streams(group):
            count = sum(len(one.rows) for one in part)
            try:
                found |= _train_in_stream(streams.get_shared_kernel(part[0].kernel), part, pool[:count])
            except Exception as error:
                found |= {one.number: error for one in part}
            pool = pool[count:]
    return [found[number] for number in range(len(lanes))]


def _group_batchable_lanes(drawn: Sequence[_SampledLane]) -> list[list[_SampledLane]]:
    """Group the lanes that have the same shapes and the same step settings."""
    kinds: dict[Hashable, dict[Hashable, list[_SampledLane]]] = {}
    # The lanes of one run are adjacent, so the expensive key is hashed once per run.
    for (kernel, round, _), (first, *others) in groupby(drawn, lambda one: (one.kernel, one.lane.round, id(one.given))):
        kind = kinds.setdefault(
            (kernel.layout, kernel.update.for_round(round, first.given), first.given.shift is None), {}
        )
        for one in (first, *others):
            kind.setdefault((one.lane.capacity, one.widths), []).append(one)
    return [group for kind in kinds.values() for group in kind.values()]


def _split_into_streams(group: Sequence[_SampledLane]) -> list[list[_SampledLane]]:
    """Split a group of lanes into streams with at most as many clients as one lane may hold."""
    parts: list[list[_SampledLane]] = [[]]
    rows = 0
    for one in group:
        rows += len(one.rows)
        if parts[-1] and rows > one.lane.capacity:
            parts.append([])
            rows = len(one.rows)
        parts[-1].append(one)
    return parts


def _draw_batches(lanes: Sequence[Lane], given: Mapping[int, Given]) -> list[_SampledLane]:
    """Draw the batches of the lanes in `given`. Runs with the same data, seed and round share one draw."""
    groups: dict[Hashable, list[int]] = {}
    # `can_join_lanes` accepts no other kernel.
    kernels = {number: cast("LaneKernel", lanes[number].kernel) for number in given}
    for (kernel, round), numbers in groupby(given, lambda number: (kernels[number], lanes[number].round)):
        groups.setdefault((kernel.source.key, kernel.draws, kernel.seed, round), []).extend(numbers)
    found = []
    for group in groups.values():
        kernel, clients = kernels[group[0]], [lanes[number].clients for number in group]
        ids, ends = np.concatenate(clients), [0, *accumulate(map(len, clients))]
        rows = np.arange(len(ids))
        if kernels[group[-1]] is not kernel:  # The lanes belong to several runs.
            ids, rows = np.unique(ids, return_inverse=True)
        batches = draw(kernel.work, kernel.seed, lanes[group[0]].round, ids, kernel.source.counts[ids])
        cuts = batches.cuts
        widths = [cuts.widths] * len(group) if cuts.alike else np.maximum.reduceat(cuts.sizes[rows], ends[:-1]).tolist()
        for number, (first, last), width in zip(group, pairwise(ends), widths, strict=True):
            here = batches, rows[first:last], tuple(filter(None, width))
            found.append(_SampledLane(number, lanes[number], kernels[number], *here, given[number]))
    return found


def _train_in_stream(
    lead: LaneKernel, part: Sequence[_SampledLane], pool: npt.NDArray[np.float32]
) -> dict[int, LaneResult | Exception]:
    """Train several lanes as one batch of clients, and write their updates into `pool`."""
    joined = _JoinedSource(part)
    params: Parameters | Tensor = part[0].lane.params
    counts = [len(one.rows) for one in part]
    lanes = np.arange(len(part)).repeat(counts)
    ends = [*pairwise((0, *accumulate(counts)))]
    # The lanes of one run hold the same array object, so no values need to be compared.
    if any(one.lane.params is not params for one in part):
        for one, (first, last) in zip(part, ends, strict=True):
            pool[first:last] = one.lane.params  # Each row holds the starting weights until its update replaces them.
        params = as_tensor(pool)
    order = joined.batches.longest_first
    # Only a CPU has the softmax remainders that `_MultiLaneStepper` reproduces.
    stepper = (
        _MultiLaneStepper(lead.layout, lanes if order is None else lanes[order]) if lead.device.type == "cpu" else None
    )
    given = part[0].given
    if given.shift is not None:
        given = replace(given, shift=np.concatenate([one.given.shift for one in part if one.given.shift is not None]))
    who, round = np.arange(len(lanes)), part[0].lane.round
    done = lead.train_on_batches(joined, joined.batches, params, who, round, given=given, stepper=stepper, into=pool)
    if order is not None:  # The rows were written in sorted order, most steps first.
        np.copyto(pool, done.deltas)
    found: dict[int, LaneResult | Exception] = {}
    for one, (first, last) in zip(part, ends, strict=True):
        here = slice(first, last)
        found[one.number] = LaneResult(
            one.lane.clients, pool[here], done.losses[here], done.steps[here], done.examples[here]
        )
    return found


class _JoinedSource:
    """Presents the examples of several lanes as one source. Its client ids are the rows of the joined batch."""

    def __init__(self, part: Sequence[_SampledLane]) -> None:
        steps, broad = len(part[0].widths), max(part[0].widths, default=0)
        draws = [[*some] for _, some in groupby(part, lambda one: id(one.batches))]
        drawn = [(some[0].batches, np.concatenate([one.rows for one in some])) for some in draws]
        self.key, self.black = None, None
        self.example_bytes = part[0].kernel.source.example_bytes
        self._clients = np.concatenate([one.lane.clients for one in part])
        self._sources = [some[0].kernel.source for some in draws]
        self._of = np.arange(len(draws)).repeat([len(rows) for _, rows in drawn])
        self._several = any(one.kernel is not part[0].kernel for one in part)
        cuts = part[0].batches.cuts  # If each lane is uniform, equal widths imply equal batch sizes.
        if not all(batches.cuts.alike for batches, _ in drawn):
            cuts = BatchSizes.from_sizes(
                np.concatenate([batches.cuts.select_clients(rows)[:, :steps] for batches, rows in drawn])
            )
        self.batches = Batches(np.concatenate([one.positions[rows, :steps, :broad] for one, rows in drawn]), cuts)

    @property
    def counts(self) -> Integers:
        """The number of examples of each row's client."""
        return np.concatenate([one.counts[self._clients[self._of == k]] for k, one in enumerate(self._sources)])

    def rows(self, clients: Ids, positions: Integers) -> tuple[Tensor, Tensor]:
        """Return the examples (x, y) of the given rows. Batches that several runs share are gathered once."""
        of, ids = self._of[clients], self._clients[clients]
        if len(self._sources) == 1 and not self._several:
            return self._sources[0].rows(ids, positions)
        _, once, again = np.unique(of * (ids.max() + 1) + ids, return_index=True, return_inverse=True)
        of, ids, positions = of[once], ids[once], positions[once]
        ends = pairwise((0, *(np.flatnonzero(of[1:] != of[:-1]) + 1).tolist(), len(of)))
        parts = [self._sources[of[first]].rows(ids[first:last], positions[first:last]) for first, last in ends]
        x, y = parts[0] if len(parts) == 1 else map(torch.cat, zip(*parts, strict=True))
        index = as_readonly_tensor(again, x.device)
        return x.index_select(0, index), y.index_select(0, index)


class _MultiLaneStepper:
    """Takes steps for a stack with rows from several lanes. `lanes` gives the lane of each row, in sorted order."""

    name = "stack"

    def __init__(self, layout: Layout, lanes: Integers) -> None:
        self._layout, self._lanes = layout, lanes
        self._steppers: dict[tuple[int, int], StackStepper] = {}

    def step(self, stacked: StackedParameters, batch: Step, update: StepSettings) -> Tensor:
        """Update the parameters of all lanes by one step, and return each client's batch loss before the step."""
        rows, broad = batch.x.shape[:2]
        if (rows, broad) not in self._steppers:
            width = detect_simd_width()
            assert width is not None, "lanes are not joined where they cannot be"
            loss = CrossEntropyOfLanes(left_over=find_simd_remainder(self._lanes[:rows], broad, width), vector=width)
            self._steppers[rows, broad] = StackStepper(self._layout, loss)
        return self._steppers[rows, broad].step(stacked, batch, update)
