"""Trains clients lane by lane, checks their updates, and isolates the clients that fail."""

from __future__ import annotations

import traceback
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from math import isfinite
from time import perf_counter
from typing import Any

import numpy as np
import numpy.typing as npt

from fedsim.clients import gpu
from fedsim.clients.custom.kernel import CustomWorkInputs
from fedsim.clients.custom.model import describe_nonfinite_entries
from fedsim.clients.deadline import ClientTimeoutError, enforce_deadline
from fedsim.clients.kernels import LaneResult
from fedsim.clients.training import Trainer
from fedsim.core import Failure
from fedsim.core.client_hooks import Given
from fedsim.core.contracts import Ids, Parameters, Vector
from fedsim.data.lazy import ExampleError
from fedsim.plugins.errors import PluginError, format_error, place_of_error

Faults = Callable[[int, Ids], Mapping[Any, npt.NDArray[np.bool_]]]
"""A function that returns a round's injected faults, as a mask for each kind of fault.

`crash` and `message_loss` lose the client's update, and `nan` corrupts it.
"""


METRIC_SUM_PREFIX, METRIC_COUNT_PREFIX = "told.", "telling."
"""Prefixes of the statistics for a metric of custom training: its sum, and the number of clients that report it."""


@dataclass(frozen=True)
class DeliveryResult:
    """The failures of a round, the statistics of the clients that delivered, and the time spent training."""

    failures: tuple[Failure, ...]
    statistics: dict[str, float]
    train_s: float


@dataclass
class UpdateDelivery:
    """Trains some clients for one round, and passes on only the valid updates.

    A client that raises an error, takes longer than `timeout_s` or delivers values that are not finite is reported as a
    failure and removed from its lane. The clients in `struck` have already failed and are not trained. `kept` holds the
    optimizer states, `foreign` the inputs of custom training, `given` the strategy's inputs and `buffers` the local
    buffers, as in `Trainer.train_lanes`.
    """

    trainer: Trainer
    faults: Faults | None
    params: Parameters
    clients: Ids
    round: int
    kept: npt.NDArray[np.float32] | None = None
    timeout_s: float | None = field(default=None, kw_only=True)
    struck: Sequence[Failure] = field(default=(), kw_only=True)
    foreign: CustomWorkInputs | None = field(default=None, kw_only=True)
    given: Callable[[Ids], Given] | None = field(default=None, kw_only=True)
    buffers: npt.NDArray[np.float32] | None = field(default=None, kw_only=True)
    _poisoned: Ids | None = field(default=None, init=False)
    _failures: list[Failure] = field(default_factory=list, init=False)
    _statistics: dict[str, float] = field(default_factory=lambda: defaultdict(float), init=False)

    @cached_property
    def remaining_clients(self) -> Ids:
        """The clients that are trained: those that have not failed already or by an injected fault."""
        self._failures += self.struck
        gone = [failure.client for failure in self.struck]
        alive = np.setdiff1d(self.clients, gone) if gone else self.clients
        if self.faults is not None and len(alive):
            alive, self._poisoned = self._inject_faults(self.faults, alive)
        return alive

    def run(self, take: Callable[[LaneResult], None], lanes: Iterator[LaneResult] | None = None) -> DeliveryResult:
        """Train the clients, and call `take` with each checked lane in ascending order of clients.

        Pass `lanes` if the clients in `alive` are trained elsewhere, together with those of other nodes.
        """
        trained, train_s = self._train_lanes(self.remaining_clients, lanes), 0.0
        while True:
            began = perf_counter()  # Lanes train inside `next`, so this leaves out the time of `take`.
            lane = next(trained, None)
            train_s += perf_counter() - began
            if lane is None:
                break
            good = self._check(lane, self._poisoned)
            if len(good.clients):
                take(good)
        self._failures.sort(key=lambda failure: failure.client)
        return DeliveryResult(tuple(self._failures), dict(self._statistics), train_s)

    def _inject_faults(self, faults: Faults, clients: Ids) -> tuple[Ids, Ids]:
        """Record the injected faults. Return the clients that still train, and those whose update becomes NaN."""
        struck = faults(self.round, clients)
        alive = np.ones(len(clients), bool)
        for kind in ("crash", "message_loss"):
            lost = struck[kind] & alive
            self._failures.extend(Failure(int(c), kind, f"injected {kind}") for c in clients[lost])
            alive &= ~lost
        return clients[alive], clients[alive & struck["nan"]]

    def _train_lanes(self, clients: Ids, ready: Iterator[LaneResult] | None) -> Iterator[LaneResult]:
        """Train lane by lane.

        If a lane raises an error or times out, its clients are tried one at a time to find those that fail. The others
        then train as if these had not been selected.
        """
        pending = [clients]
        while pending:
            group = pending.pop(0)
            done = 0
            try:
                lanes = self.train_unchecked(group) if ready is None else ready
                ready = None  # A generator that has raised cannot continue, so a retry trains new lanes.
                while True:
                    with enforce_deadline(self._compute_time_limit(len(group) - done)):
                        lane = next(lanes, None)
                    if lane is None:
                        break
                    yield lane
                    done += len(lane.clients)
            except Exception as error:
                _raise_if_fatal(error)
                rest = group[done:]  # The earlier lanes have been yielded.
                # Custom training runs one client at a time, so the error belongs to the next client.
                if self.foreign is not None or len(rest) == 1:
                    self._failures.append(_describe_failure(int(rest[0]), error))
                    pending = [rest[1:], *pending] if len(rest) > 1 else pending
                    continue
                # A trial has no side effects, because all randomness is keyed.
                sound = [client for client in rest if self._try_training_alone(client)]
                again = np.array(sound, np.int64)
                # If the clients only fail together, they train one at a time.
                pending = [*([again] if len(sound) < len(rest) else np.split(rest, len(rest))), *pending]

    def _compute_time_limit(self, left: int) -> float | None:
        """Return how long the next lane may take."""
        if self.timeout_s is None:
            return None
        return self.timeout_s * max(1, min(left, self.trainer.group))  # A lane gets the time of all its clients.

    def _try_training_alone(self, client: int) -> bool:
        """Train one client as a trial. Return whether it succeeds, and record the failure if not."""
        try:
            with enforce_deadline(self.timeout_s):
                for _ in self.train_unchecked(np.array([client], np.int64)):
                    continue
        except Exception as error:
            _raise_if_fatal(error)
            self._failures.append(_describe_failure(client, error))
            return False
        return True

    def train_unchecked(self, group: Ids) -> Iterator[LaneResult]:
        """Train some of the clients, each with its own starting point, optimizer state and buffers if it has any."""
        rows = self.clients.searchsorted(group)
        return self.trainer.train_lanes(
            self.params if self.params.ndim == 1 else self.params[rows],
            group,
            self.round,
            kept=None if self.kept is None else self.kept[rows],
            buffers=None if self.buffers is None else self.buffers[rows],
            given=self.given,
            foreign=self.foreign,
        )

    def _check(self, lane: LaneResult, poisoned: Ids | None) -> LaneResult:
        """Keep only the finite updates of the right length, and add them to the statistics."""
        deltas, size = lane.deltas, self.trainer.layout.size
        if deltas.shape != (len(lane.clients), size):
            text = f"the update has shape {deltas.shape[1:]}, expected ({size},)"
            self._failures.extend(Failure(int(c), "shape", text) for c in lane.clients)
            return lane.at(np.zeros(0, np.int64))
        if poisoned is not None:
            deltas[np.isin(lane.clients, poisoned)] = np.nan
        # float64 holds the square of any float32, so a squared norm is finite if and only if the update is.
        # From a GPU only these C numbers are downloaded.
        squares = np.asarray(np.einsum("ij,ij->i", deltas, deltas, dtype=np.float64))
        square = float(squares.sum())
        if lane.buffers is not None or not isfinite(square):
            lane, squares = self._keep_finite_updates(lane, squares)
            square = float(squares.sum())
        statistics = self._statistics
        statistics["clients"] += len(lane.clients)
        statistics["examples"] += sum(lane.examples.tolist())
        statistics["steps"] += sum(lane.steps.tolist())
        statistics["loss"] += float(lane.losses.sum())
        statistics["delta_square"] += square
        for reported in lane.metrics or ():
            for name, value in reported.items():
                statistics[f"{METRIC_SUM_PREFIX}{name}"] += value
                statistics[f"{METRIC_COUNT_PREFIX}{name}"] += 1.0
        return lane

    def _keep_finite_updates(self, lane: LaneResult, squares: Vector) -> tuple[LaneResult, Vector]:
        """Return the part of a lane whose updates and buffers are finite, and record the others as failures."""
        finite = np.isfinite(squares)
        if lane.buffers is not None:
            finite &= np.isfinite(lane.buffers).all(axis=1)
        if finite.all():
            return lane, squares
        for place in np.flatnonzero(~finite):
            moved = lane.deltas[place]
            if lane.buffers is not None:
                moved = np.concatenate([moved, lane.buffers[place]])
            text = describe_nonfinite_entries(self.trainer.layout, np.asarray(moved))
            self._failures.append(Failure(int(lane.clients[place]), "non-finite", text))
        valid = np.flatnonzero(finite)
        return lane.at(valid), squares[valid]


def _raise_if_fatal(error: Exception) -> None:
    """Raise an error that is not the fault of a client, such as running out of GPU memory."""
    if isinstance(error, (*gpu.FATAL, ExampleError)):
        raise error
    if clear := gpu.explain_gpu_error(error, "while training"):
        raise clear from error


def _describe_failure(client: int, error: Exception) -> Failure:
    """Describe a client's error: one line with the user's file and line number, followed by the traceback."""
    if isinstance(error, ClientTimeoutError):
        return Failure(int(client), "timeout", str(error))
    trace = "".join(traceback.format_exception(error)).strip()
    if isinstance(error, PluginError):
        return Failure(int(client), error.kind, f"{error}\n{error.details or trace}")
    return Failure(int(client), "raised", f"{format_error(error)}\n{trace}" if place_of_error(error) else trace)
