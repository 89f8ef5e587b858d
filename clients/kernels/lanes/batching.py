"""Join the lanes of a host's nodes, so that the native kernel trains a round's clients in one call or as one cohort.

With the native kernel, a client's result does not depend on its lane. The lanes of other kernels train separately.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from itertools import accumulate, islice, pairwise

import numpy as np
import numpy.typing as npt

from fedsim.clients.kernels.base import Kernel, LaneResult
from fedsim.clients.kernels.native.arrays import allocate
from fedsim.clients.kernels.native.kernel import LaneRequest, NativeKernel
from fedsim.core.client_hooks import NO_ADJUSTMENTS, TrainingAdjustments
from fedsim.core.contracts import Ids, Parameters
from fedsim.privacy.clipping import clip_update_norms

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
    """Trains the lanes of several nodes, and reuses the memory of their updates between rounds."""

    def __init__(self) -> None:
        self._pool = np.empty(0, np.float32)

    def train(self, lanes: Sequence[Lane]) -> LazyLaneTrainingResults:
        return LazyLaneTrainingResults(self, lanes)

    def allocate_updates(self, rows: int, size: int) -> npt.NDArray[np.float32]:
        """Return an array (rows, size), which the next call overwrites."""
        if self._pool.size < rows * size:
            self._pool = allocate(rows * size)
        return self._pool[: rows * size].reshape(rows, size)


class LazyLaneTrainingResults:
    """The results of several lanes. A lane trains when its result is first read.

    Read the results in order. Reading one result may overwrite the earlier ones.
    """

    def __init__(self, batcher: MultiLaneTrainer, lanes: Sequence[Lane]) -> None:
        self._batcher = batcher
        self._lanes = lanes
        self._ready: dict[int, LaneResult | Exception] = {}

    def iterate_lanes(self, numbers: range) -> Iterator[LaneResult]:
        """Yield the result of each of these lanes, or raise its error."""
        for number in numbers:
            if number not in self._ready:
                self._ready = self._train_next_lanes(number)
            result = self._ready.pop(number)
            if isinstance(result, Exception):
                raise result
            clip_norm = self._lanes[number].clip_norm
            if clip_norm is not None:
                clip_update_norms(result.deltas, clip_norm)
            yield result

    def _train_next_lanes(self, first: int) -> dict[int, LaneResult | Exception]:
        """Train the lane `first`, and as many of the next ones as fit."""
        lead = self._lanes[first]
        kernel = lead.kernel
        if isinstance(kernel, NativeKernel) and kernel.gains_from_joining():
            lanes: list[Lane] = []
            rows = 0
            capacity = max(lead.capacity, kernel.cohort.width if kernel.has_replayed() else 0)
            for lane in islice(self._lanes, first, None):
                is_alike = lane.kernel is kernel and lane.round == lead.round and len(lane.params) == len(lead.params)
                if not is_alike or rows + len(lane.clients) > capacity:
                    break
                lanes.append(lane)
                rows += len(lane.clients)
            if len(lanes) > 1:
                pool = self._batcher.allocate_updates(rows, lead.params.shape[-1])
                return dict(enumerate(_train_native_lanes(kernel, lanes, pool), first))
        return {first: lead.train_separately(lead.adjustments)}


def _train_native_lanes(
    kernel: NativeKernel, lanes: Sequence[Lane], pool: npt.NDArray[np.float32]
) -> list[LaneResult | Exception]:
    """Train one kernel's lanes, as one cohort, or in one call if they differ only in their models and shifts."""
    parts = [slice(*ends) for ends in pairwise((0, *accumulate(len(lane.clients) for lane in lanes)))]
    # After an error the lanes train alone, so that it is raised for the lane that has caused it.
    with suppress(Exception):
        if kernel.has_replayed():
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
