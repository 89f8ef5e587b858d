"""Join several small groups of clients (lanes) into one batch, with the same results as if each trained separately.

A lane is a group of one node's clients that train together. The joined lanes may belong to different nodes or runs.

A client's result depends on its lane in only two ways: the size to which each step's batches are padded, and which
examples fall into the SIMD remainder of the softmax. Lanes with the same padding and the same step settings can be
joined, and under plain SGD their learning rates may differ. `joined_loss` handles the remainders, and
`joining_check` finds the shapes whose products or sums round differently for another number of clients. Lanes with such
a shape are not joined. Nor are those of a model with another activation than ReLU, which may have remainders too.

With the native kernel, a client's result does not depend on its lane, and the lanes of one run are joined.

On a CPU, the results are therefore bitwise identical. On a GPU they can differ in rounding, because cuBLAS chooses its
algorithm by the number of matrices in a batch. GPU lanes are joined only with `engine.deterministic: false`.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Hashable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from itertools import accumulate, groupby, pairwise
from operator import attrgetter
from time import perf_counter
from typing import NamedTuple, cast

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor

from fedsim.clients.batches import Batches, BatchSizes, draw_batches
from fedsim.clients.device_arrays import view_array_as_tensor, view_tensor_as_array
from fedsim.clients.kernels.base import Kernel, LaneResult
from fedsim.clients.kernels.data_loading import as_readonly_tensor, may_apply_random_transforms
from fedsim.clients.kernels.lanes.dense_layers import DenseStepper
from fedsim.clients.kernels.lanes.joined_loss import build_joined_stepper, detect_simd_width
from fedsim.clients.kernels.lanes.joining_check import is_joining_exact
from fedsim.clients.kernels.lanes.kernel import LaneKernel
from fedsim.clients.kernels.native.kernel import LaneRequest, NativeKernel
from fedsim.clients.kernels.optimizer_step_settings import OptimizerStepSettings
from fedsim.core import Layout
from fedsim.core.client_hooks import NO_ADJUSTMENTS, TrainingAdjustments
from fedsim.core.contracts import Ids, Parameters
from fedsim.models.modules.random_generators import CPU
from fedsim.privacy.clipping import clip_update_norms
from fedsim.task.losses.cross_entropy import CrossEntropy

MAX_PENDING_UPDATE_BYTES = 64 << 20
"""On a CPU, the maximum total size of the client updates that are computed before they are summed."""
Integers = npt.NDArray[np.int64]
_PER_CLIENT_ADJUSTMENTS = ("start", "completed_rounds", "draw_rounds", "adaptive_lr", "on_step", "mask", "max_steps")


@dataclass(frozen=True, eq=False)
class Lane:
    """A group of clients that are to train together in one round, with everything that their training needs.

    Attributes
    ----------
    kernel : the implementation of local training.
    params : the flat starting model of all clients, or one row per client.
    capacity : the maximum number of clients that may train together.
    build_adjustments : returns the strategy's changes to local training, such as a drift correction, for some clients.
    clip_norm : the norm to which each client's update is clipped, or None.
    """

    kernel: Kernel
    params: Parameters
    clients: Ids
    round: int
    capacity: int
    build_adjustments: Callable[[Ids], TrainingAdjustments] | None = None
    clip_norm: float | None = None

    @property
    def adjustments(self) -> TrainingAdjustments:
        """The strategy's changes to the local training of these clients, such as a drift correction."""
        return NO_ADJUSTMENTS if self.build_adjustments is None else self.build_adjustments(self.clients)

    def build_request(self) -> LaneRequest:
        adjustments = self.adjustments
        return LaneRequest(self.params if adjustments.start is None else adjustments.start, self.clients, adjustments)

    def train_separately(self, adjustments: TrainingAdjustments) -> LaneResult:
        """Train this group of clients on its own, without joining it with other groups, and return the updates."""
        if adjustments.start is None:
            return self.kernel.train(self.params, self.clients, self.round, adjustments=adjustments)
        return self.make_updates_relative_to_global(
            self.kernel.train(adjustments.start, self.clients, self.round, adjustments=adjustments), adjustments
        )

    def make_updates_relative_to_global(self, result: LaneResult, adjustments: TrainingAdjustments) -> LaneResult:
        """Make clients' updates relative to the global model, if each client started training from its own model.

        An update changes in place from (trained model - starting model) to (trained model - global model). Nothing
        changes if the strategy asks for updates relative to the starting model.
        """
        if adjustments.start is not None and not adjustments.delta_from_start:
            result.deltas.__iadd__(adjustments.start - self.params)  # `+=` would also assign to a frozen field.
        return result

    @property
    def has_max_clients(self) -> bool:
        """Whether this group of clients (lane) has the maximum number of clients that may train in one batch."""
        return len(self.clients) >= self.capacity


class MultiPhaseTrainingKernel(ABC):
    """Runs local training that has several phases, such as training first the model's head and then its body.

    Personalization methods use this class. Each phase is an ordinary local training.
    """

    # Two groups of clients can train as one batch if their kernels have equal values of `batching_key`.

    batching_key: object

    @abstractmethod
    def train_together(
        self, lanes: Sequence[Lane], adjustments: Sequence[TrainingAdjustments], batcher: MultiLaneTrainer
    ) -> list[LaneResult]:
        """Train several groups of clients (lanes) at once, with results bitwise identical to training each alone.

        `adjustments` holds the strategy's changes to local training for each lane.
        """


@dataclass(frozen=True, eq=False)
class ClientsToLanesSplitter:
    """Splits a round's clients into groups (lanes) of at most `capacity` clients that train in one batched operation.

    `kernel` is the implementation of local training. `clip_norm` is the norm to which each client's update is clipped,
    or None.
    """

    kernel: Kernel
    capacity: int
    clip_norm: float | None = None

    def split_into_lanes(
        self,
        params: Parameters,
        clients: Ids,
        round: int,
        build_adjustments: Callable[[Ids], TrainingAdjustments] | None = None,
    ) -> list[Lane]:
        """Split clients, sorted by ID, into groups that train together. All of them start from the model `params`."""
        return [
            Lane(
                self.kernel,
                params,
                clients[first : first + self.capacity],
                round,
                self.capacity,
                build_adjustments,
                self.clip_norm,
            )
            for first in range(0, len(clients), self.capacity)
        ]


class MultiLaneTrainer:
    """Trains several small groups of clients (lanes) in one batch, and reuses its buffers between rounds."""

    def __init__(self) -> None:
        self._pool = np.empty((0, 0), np.float32)
        self._shared_kernels: dict[tuple[Layout, OptimizerStepSettings], LaneKernel] = {}

    def train(self, lanes: Sequence[Lane]) -> LazyLaneTrainingResults:
        """Return the training results of several groups of clients. Each group trains when its result is first read."""
        return LazyLaneTrainingResults(self, lanes)

    def get_cached_equivalent_kernel(self, kernel: LaneKernel) -> LaneKernel:
        """Return a cached local training implementation (kernel) equivalent to `kernel`, to reuse its allocated memory.

        Kernels are equivalent if they have the same model layout and optimizer settings.
        """
        return self._shared_kernels.setdefault((kernel.layout, kernel.step_settings), kernel)

    def get_buffer_for_client_updates(self, rows: int, size: int, device: torch.device) -> npt.NDArray[np.float32]:
        """Return a reusable array (rows, size) for clients' updates.

        The array from the previous call becomes invalid.
        """
        if self._pool.size < rows * size or isinstance(self._pool, np.ndarray) != (device.type == "cpu"):
            self._pool = view_tensor_as_array(torch.empty((rows * size, 1), dtype=torch.float32, device=device))
        return self._pool.reshape(-1)[: rows * size].reshape(rows, size)


class LazyLaneTrainingResults:
    """The local training results of several groups of clients (lanes). A group trains when its result is first read.

    Read the results in order. Reading one result may overwrite the earlier ones.
    """

    def __init__(self, batcher: MultiLaneTrainer, lanes: Sequence[Lane]) -> None:
        self._batcher = batcher
        self._lanes = lanes
        self._ready: dict[int, LaneResult | Exception] = {}
        self._lane_seconds: dict[int, float] = {}
        self.seconds = 0.0
        """The time spent on training so far."""

    def get_training_seconds(self, numbers: range) -> float:
        """Return the seconds spent training the given groups of clients (lanes).

        The time of groups that trained in one batch is divided in proportion to their numbers of clients.
        """
        return sum(self._lane_seconds.get(number, 0.0) for number in numbers)

    def iterate_lanes(self, numbers: range) -> Iterator[LaneResult]:
        """Yield the local training result of each requested group of clients. If a group failed, raise its error."""
        for number in numbers:
            if number not in self._ready:
                began = perf_counter()
                self._ready = self._train_next_lanes(number)  # This may overwrite the results of earlier lanes.
                self._record_training_seconds(perf_counter() - began)
            result = self._ready.pop(number)
            if isinstance(result, Exception):
                raise result
            clip_norm = self._lanes[number].clip_norm
            if clip_norm is not None:
                clip_update_norms(result.deltas, clip_norm)
            yield result

    def _record_training_seconds(self, seconds: float) -> None:
        self.seconds += seconds
        clients = sum(len(self._lanes[number].clients) for number in self._ready)
        self._lane_seconds |= {n: seconds * len(self._lanes[n].clients) / max(1, clients) for n in self._ready}

    def _train_next_lanes(self, first: int) -> dict[int, LaneResult | Exception]:
        """Train as many groups of clients (lanes) in one batch as memory allows, starting at index `first`."""
        lane = self._lanes[first]
        if isinstance(lane.kernel, MultiPhaseTrainingKernel) and not lane.has_max_clients:
            return self._train_personalized_lanes(first, lane.kernel)
        numbers = (
            [] if lane.has_max_clients or not can_join_lanes(lane.kernel) else self._find_lanes_to_train_together(first)
        )
        if len(numbers) < 2:
            return {first: lane.train_separately(lane.adjustments)}
        results = train_joined_lanes([self._lanes[number] for number in numbers], self._batcher)
        return dict(zip(numbers, results, strict=True))

    def _find_lanes_to_train_together(self, first: int) -> list[int]:
        """Return the indices of the next groups of clients (lanes) that can train in one batch, starting at `first`."""
        lane = self._lanes[first]
        is_native = isinstance(lane.kernel, NativeKernel)
        size = len(lane.params)
        rows = 0
        numbers = []
        joinable = lane.kernel
        max_clients = lane.capacity
        if not is_native and _get_lane_device(lane).type == "cpu":
            max_clients = MAX_PENDING_UPDATE_BYTES // (4 * size)
        for number in range(first, len(self._lanes)):
            lane = self._lanes[number]
            rows += len(lane.clients)
            # Results are read in order, so the search ends at the first lane that cannot be joined.
            if (
                len(lane.params) != size
                or rows > max_clients
                or lane.has_max_clients
                or not (lane.kernel is joinable or (not is_native and _can_stack_lanes(lane.kernel)))
            ):
                break
            numbers.append(number)
        return numbers

    def _train_personalized_lanes(
        self, first: int, kernel: MultiPhaseTrainingKernel
    ) -> dict[int, LaneResult | Exception]:
        """Train consecutive groups of clients (lanes) that use one personalization method, from index `first` on."""
        lead = self._lanes[first]
        lanes = []
        rows = 0
        for lane in self._lanes[first:]:
            rows += len(lane.clients)
            related = (
                isinstance(lane.kernel, MultiPhaseTrainingKernel) and lane.kernel.batching_key is kernel.batching_key
            )
            if not related or lane.round != lead.round or rows > lead.capacity:
                break
            lanes.append(lane)
        first_adjustments = lead.adjustments
        if len(lanes) > 1 and not first_adjustments.step_hooks:
            # After an error the lanes train alone, so that it is raised for the lane that has caused it.
            with suppress(Exception):
                adjustments = [first_adjustments, *(lane.adjustments for lane in lanes[1:])]
                results = kernel.train_together(lanes, adjustments, self._batcher)
                return dict(enumerate(map(Lane.make_updates_relative_to_global, lanes, results, adjustments), first))
        return {first: lead.train_separately(first_adjustments)}


def can_join_lanes(kernel: Kernel) -> bool:
    """Return whether the lanes of a kernel can be joined without changing their results."""
    return kernel.gains_from_joining() if isinstance(kernel, NativeKernel) else _can_stack_lanes(kernel)


def _can_stack_lanes(kernel: Kernel) -> bool:
    return (
        isinstance(kernel, LaneKernel)
        and isinstance(kernel.stepper, DenseStepper)
        and kernel.stepper.is_plain_mlp
        and type(kernel.stepper.loss) is CrossEntropy
        and kernel.step_settings.is_heavy_ball
        # Random draws are seeded by the client's id, and a joined batch knows only row numbers.
        and not kernel.work.augment
        and not may_apply_random_transforms(kernel.source)
        and (
            detect_simd_width() is not None
            if kernel.device.type == "cpu"
            else not torch.are_deterministic_algorithms_enabled()
        )
    )


def _get_lane_device(lane: Lane) -> torch.device:
    """Return the device (CPU or GPU) on which a group of clients trains with batched operations."""
    return lane.kernel.device if isinstance(lane.kernel, LaneKernel) else CPU


class _LaneWithMinibatches(NamedTuple):
    """A group of clients that train together (a lane), with the mini-batches that were drawn for them."""

    number: int
    lane: Lane
    kernel: LaneKernel
    batches: Batches
    rows: Integers  # The position of each client in `batches`.
    widths: tuple[int, ...]  # The padded batch size of each local step.
    adjustments: TrainingAdjustments
    settings: OptimizerStepSettings


def train_joined_lanes(lanes: Sequence[Lane], batcher: MultiLaneTrainer) -> list[LaneResult | Exception]:
    """Train several groups of clients (lanes), and join compatible groups into one batch for speed.

    All groups must have the same model size. Return each group's result or exception, in the order of `lanes`.
    """
    pool = batcher.get_buffer_for_client_updates(
        sum(len(lane.clients) for lane in lanes), lanes[0].params.shape[-1], _get_lane_device(lanes[0])
    )
    kernel = lanes[0].kernel
    if isinstance(kernel, NativeKernel):
        return _train_native_lanes(kernel, lanes, pool)
    results: dict[int, LaneResult | Exception] = {}
    by_lane: dict[int, TrainingAdjustments] = {}
    for number, lane in enumerate(lanes):
        try:
            lane_adjustments = lane.adjustments
            if _can_join_adjustments(lane_adjustments):
                by_lane[number] = lane_adjustments
                continue
            result = lane.train_separately(lane_adjustments)
        except Exception as error:  # The error is raised when this lane's result is read.
            results[number] = error
            continue
        rows = pool[: len(lane.clients)]
        pool = pool[len(lane.clients) :]
        np.copyto(rows, result.deltas)
        results[number] = replace(result, deltas=rows)
    for group in _group_batchable_lanes(_draw_lane_batches(lanes, by_lane)):
        for part in _pack_lanes_up_to_max_clients(group):
            count = sum(len(sampled.rows) for sampled in part)
            try:
                results |= _train_lanes_as_one_batch(
                    batcher.get_cached_equivalent_kernel(part[0].kernel), part, pool[:count]
                )
            except Exception as error:
                results |= {sampled.number: error for sampled in part}
            pool = pool[count:]
    return [results[number] for number in range(len(lanes))]


def _train_native_lanes(
    kernel: NativeKernel, lanes: Sequence[Lane], pool: npt.NDArray[np.float32]
) -> list[LaneResult | Exception]:
    """Train one kernel's lanes, in one call if they differ only in their models and shifts."""
    parts = [slice(*ends) for ends in pairwise((0, *accumulate(len(lane.clients) for lane in lanes)))]
    # After an error the lanes train alone, so that it is raised for the lane that has caused it.
    with suppress(Exception):
        if kernel.has_replayed() and all(lane.round == lanes[0].round for lane in lanes):
            requests = [lane.build_request() for lane in lanes]
            can_join = all(kernel.trains_as_cohort(request.adjustments) for request in requests)
            if can_join and (results := kernel.train_cohort(requests, lanes[0].round, pool)):
                return list(
                    map(Lane.make_updates_relative_to_global, lanes, results, (r.adjustments for r in requests))
                )
        if (adjustments := _join_adjustments(lanes)) is not None and kernel.trains_in_one_call(adjustments):
            params = lanes[0].params
            if params.ndim > 1 or any(lane.params is not params for lane in lanes):
                params = np.empty_like(pool)
                for lane, rows in zip(lanes, parts, strict=True):
                    params[rows] = lane.params
            clients = np.concatenate([lane.clients for lane in lanes])
            joined = kernel.train(params, clients, lanes[0].round, None, adjustments, pool)
            return [
                LaneResult(lane.clients, pool[rows], joined.losses[rows], joined.steps[rows], joined.examples[rows])
                for lane, rows in zip(lanes, parts, strict=True)
            ]
    return [_train_into(lane, pool[rows]) for lane, rows in zip(lanes, parts, strict=True)]


def _train_into(lane: Lane, deltas: npt.NDArray[np.float32]) -> LaneResult | Exception:
    try:
        result = lane.train_separately(lane.adjustments)
    except Exception as error:
        return error
    np.copyto(deltas, result.deltas)
    return replace(result, deltas=deltas)


def _join_adjustments(lanes: Sequence[Lane]) -> TrainingAdjustments | None:
    """Return the adjustments of all lanes as one, or None if they differ in more than their shifts."""
    if any(lane.round != lanes[0].round for lane in lanes):
        return None
    parts = [lane.adjustments for lane in lanes]
    if all(part is NO_ADJUSTMENTS for part in parts):
        return NO_ADJUSTMENTS
    if not all(_can_join_adjustments(part) and part.completed_steps is None for part in parts):
        return None
    if len({(p.shift is None, p.proximal_mu, p.lr_factor, p.decay, p.frozen, p.private) for p in parts}) > 1:
        return None
    shifts = [part.shift for part in parts if part.shift is not None]
    return replace(parts[0], shift=np.concatenate(shifts)) if shifts else parts[0]


def _can_join_adjustments(adjustments: TrainingAdjustments) -> bool:
    """Return whether the adjustments are the same for all clients, apart from `shift`."""
    return adjustments is NO_ADJUSTMENTS or (
        not adjustments.step_hooks and all(getattr(adjustments, name) is None for name in _PER_CLIENT_ADJUSTMENTS)
    )


def _group_batchable_lanes(drawn: Sequence[_LaneWithMinibatches]) -> list[list[_LaneWithMinibatches]]:
    """Group the lanes (sets of clients) that can train in one batch: those with the same shapes and step settings."""
    kinds: dict[Hashable, dict[Hashable, list[_LaneWithMinibatches]]] = {}
    # The lanes of one run are adjacent, so the expensive key is hashed once per run.
    for _, (first, *others) in groupby(drawn, lambda sampled: (id(sampled.settings), id(sampled.adjustments))):
        kind = kinds.setdefault((first.kernel.layout, _get_shared_settings(first), first.adjustments.shift is None), {})
        for sampled in (first, *others):
            kind.setdefault((sampled.lane.capacity, sampled.widths), []).append(sampled)
    groups = (part for kind in kinds.values() for group in kind.values() for part in _arrange_by_rate(group))
    return [part for group in groups for part in _split_if_inexact(group)]


def _get_shared_settings(sampled: _LaneWithMinibatches) -> Hashable:
    """Return the step settings that all lanes of a batch must share."""
    kernel = sampled.kernel
    settings = sampled.settings
    if kernel.device.type == "cpu" and settings.is_plain_sgd and settings.is_same_each_step:
        return kernel.minibatch_sampling_settings, settings.decay
    return settings


def _arrange_by_rate(group: list[_LaneWithMinibatches]) -> list[list[_LaneWithMinibatches]]:
    """Sort lanes by their learning rate, and split them if mixing the rates would change a bit on this machine."""
    get_rate = attrgetter("settings.rate")
    group = sorted(group, key=get_rate)
    if get_rate(group[0]) == get_rate(group[-1]) or _keeps_bits(group[0], mixes_rates=True):
        return [group]
    return [[*same] for _, same in groupby(group, get_rate)]


def _keeps_bits(sampled: _LaneWithMinibatches, *, mixes_rates: bool) -> bool:
    layout = sampled.kernel.layout
    is_plain_sgd = sampled.settings.is_plain_sgd
    return all(
        is_joining_exact(layout, width, sampled.lane.capacity, is_plain_sgd=is_plain_sgd, mixes_rates=mixes_rates)
        for width in set(sampled.widths)
    )


def _split_if_inexact(group: list[_LaneWithMinibatches]) -> list[list[_LaneWithMinibatches]]:
    """Split lanes with the same shapes and step settings if joining them would change a bit on this machine."""
    kernel = group[0].kernel
    if len(group) == 1 or kernel.device.type != "cpu" or _keeps_bits(group[0], mixes_rates=False):
        return [group]
    return [[sampled] for sampled in group]


def _pack_lanes_up_to_max_clients(group: Sequence[_LaneWithMinibatches]) -> list[list[_LaneWithMinibatches]]:
    """Pack groups of clients (lanes) into batches, without exceeding the number of clients that may train at once."""
    parts: list[list[_LaneWithMinibatches]] = [[]]
    rows = 0
    for sampled in group:
        rows += len(sampled.rows)
        if parts[-1] and rows > sampled.lane.capacity:
            parts.append([])
            rows = len(sampled.rows)
        parts[-1].append(sampled)
    return parts


def _draw_lane_batches(lanes: Sequence[Lane], by_lane: Mapping[int, TrainingAdjustments]) -> list[_LaneWithMinibatches]:
    """Draw the mini-batches of several groups of clients. Runs with the same data, seed and round share one draw."""
    groups: dict[Hashable, list[int]] = {}
    # `can_join_lanes` accepts no other kernel.
    kernels = {number: cast("LaneKernel", lanes[number].kernel) for number in by_lane}
    for (kernel, round), numbers in groupby(by_lane, lambda number: (kernels[number], lanes[number].round)):
        groups.setdefault(
            (kernel.source.dataset_key, kernel.minibatch_sampling_settings, kernel.seed, round), []
        ).extend(numbers)
    settings: dict[int, OptimizerStepSettings] = {}
    for (kernel, round, _), numbers in groupby(by_lane, lambda k: (kernels[k], lanes[k].round, id(by_lane[k]))):
        alike = [*numbers]
        settings |= dict.fromkeys(alike, kernel.step_settings.for_round(round, by_lane[alike[0]]))
    sampled_lanes = []
    for group in groups.values():
        kernel = kernels[group[0]]
        clients = [lanes[number].clients for number in group]
        ids = np.concatenate(clients)
        ends = [0, *accumulate(map(len, clients))]
        rows = np.arange(len(ids))
        if kernels[group[-1]] is not kernel:  # The lanes belong to several runs.
            ids, rows = np.unique(ids, return_inverse=True)
        batches = draw_batches(kernel.work, kernel.seed, lanes[group[0]].round, ids, kernel.source.example_counts[ids])
        batch_sizes = batches.batch_sizes
        widths = (
            [batch_sizes.max_sizes] * len(group)
            if batch_sizes.is_uniform
            else np.maximum.reduceat(batch_sizes.sizes[rows], ends[:-1]).tolist()
        )
        for number, (first, last), width in zip(group, pairwise(ends), widths, strict=True):
            lane_batches = batches, rows[first:last], tuple(filter(None, width))
            sampled_lanes.append(
                _LaneWithMinibatches(
                    number, lanes[number], kernels[number], *lane_batches, by_lane[number], settings[number]
                )
            )
    return sampled_lanes


def _train_lanes_as_one_batch(
    lead: LaneKernel, part: Sequence[_LaneWithMinibatches], pool: npt.NDArray[np.float32]
) -> dict[int, LaneResult | Exception]:
    """Train several groups of clients as one batch, and write their updates into the array `pool`."""
    joined = _MultiLaneExampleSource(part)
    params: Parameters | Tensor = part[0].lane.params
    counts = [len(sampled.rows) for sampled in part]
    lanes = np.arange(len(part)).repeat(counts)
    ends = [*pairwise((0, *accumulate(counts)))]
    # The lanes of one run hold the same array object, so no values need to be compared.
    if any(sampled.lane.params is not params for sampled in part):
        for sampled, (first, last) in zip(part, ends, strict=True):
            pool[first:last] = (
                sampled.lane.params
            )  # Each row holds the starting weights until its update replaces them.
        params = view_array_as_tensor(pool)
    order = joined.batches.client_order_by_step_count
    stepper = None
    # Only a CPU has the softmax remainders that this loss reproduces. Its gradient has other strides than the plain
    # loss's, which changes the rounding of a lone client.
    if lead.device.type == "cpu" and len(part) > 1:
        sorted_lanes = lanes if order is None else lanes[order]
        rates = np.array([sampled.settings.rate for sampled in part])[sorted_lanes].tolist()
        stepper = build_joined_stepper(lead.layout, sorted_lanes, rates)
    adjustments = part[0].adjustments
    if adjustments.shift is not None:
        adjustments = replace(
            adjustments,
            shift=np.concatenate(
                [sampled.adjustments.shift for sampled in part if sampled.adjustments.shift is not None]
            ),
        )
    row_ids = np.arange(len(lanes))
    round = part[0].lane.round
    trained = lead.train_on_batches(
        joined, joined.batches, params, row_ids, round, adjustments=adjustments, stepper=stepper, out=pool
    )
    if order is not None:  # The rows were written in sorted order, most steps first.
        np.copyto(pool, trained.deltas)
    results: dict[int, LaneResult | Exception] = {}
    for sampled, (first, last) in zip(part, ends, strict=True):
        rows = slice(first, last)
        results[sampled.number] = LaneResult(
            sampled.lane.clients, pool[rows], trained.losses[rows], trained.steps[rows], trained.examples[rows]
        )
    return results


class _MultiLaneExampleSource:
    """Supplies training examples when several groups of clients, possibly of different runs, train as one batch.

    A client is identified by its position in that batch instead of by its ID.
    """

    def __init__(self, part: Sequence[_LaneWithMinibatches]) -> None:
        steps = len(part[0].widths)
        padded_size = max(part[0].widths, default=0)
        draws = [[*same_draw] for _, same_draw in groupby(part, lambda sampled: id(sampled.batches))]
        drawn = [(same_draw[0].batches, np.concatenate([sampled.rows for sampled in same_draw])) for same_draw in draws]
        self.dataset_key = None
        self.normalized_black_pixel_value = None
        self.bytes_per_example = part[0].kernel.source.bytes_per_example
        self._clients = np.concatenate([sampled.lane.clients for sampled in part])
        self._sources = [same_draw[0].kernel.source for same_draw in draws]
        self._source_indices = np.arange(len(draws)).repeat([len(rows) for _, rows in drawn])
        self._has_several_runs = any(sampled.kernel is not part[0].kernel for sampled in part)
        batch_sizes = part[0].batches.batch_sizes  # If each lane is uniform, equal widths imply equal batch sizes.
        if not all(batches.batch_sizes.is_uniform for batches, _ in drawn):
            batch_sizes = BatchSizes.from_sizes(
                np.concatenate([batches.batch_sizes.select_clients(rows)[:, :steps] for batches, rows in drawn])
            )
        positions = [sampled.positions[rows, :steps, :padded_size] for sampled, rows in drawn]
        self.batches = Batches(positions[0] if len(drawn) == 1 else np.concatenate(positions), batch_sizes)

    @property
    def example_counts(self) -> Integers:
        """The number of training examples of each client, for several groups of clients that train as one batch."""
        return np.concatenate(
            [source.example_counts[self._clients[self._source_indices == k]] for k, source in enumerate(self._sources)]
        )

    def gather_examples(self, clients: Ids, positions: Integers) -> tuple[Tensor, Tensor]:
        """Return training examples (x, y) for several groups of clients that train as one batch.

        The groups may belong to different runs. Examples that several runs need are read only once.
        """
        source_indices = self._source_indices[clients]
        ids = self._clients[clients]
        if len(self._sources) == 1 and not self._has_several_runs:
            return self._sources[0].gather_examples(ids, positions)
        _, unique, inverse = np.unique(source_indices * (ids.max() + 1) + ids, return_index=True, return_inverse=True)
        source_indices = source_indices[unique]
        ids = ids[unique]
        positions = positions[unique]
        ends = pairwise(
            (0, *(np.flatnonzero(source_indices[1:] != source_indices[:-1]) + 1).tolist(), len(source_indices))
        )
        parts = [
            self._sources[source_indices[first]].gather_examples(ids[first:last], positions[first:last])
            for first, last in ends
        ]
        x, y = parts[0] if len(parts) == 1 else map(torch.cat, zip(*parts, strict=True))
        index = as_readonly_tensor(inverse, x.device)
        return x.index_select(0, index), y.index_select(0, index)
