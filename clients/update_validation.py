"""Train a round's clients, validate their updates, and report the clients that fail without stopping the others."""

from __future__ import annotations

import traceback
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from math import isfinite
from time import perf_counter
from typing import Any

import numpy as np
import numpy.typing as npt

from fedsim.clients import gpu
from fedsim.clients.custom.flat_vector_module import describe_nonfinite_entries
from fedsim.clients.custom.kernel import CustomTrainingInputs
from fedsim.clients.kernels import LaneResult
from fedsim.clients.lane_orders import LaneOrder, TrainedLanes
from fedsim.clients.training import Trainer
from fedsim.clients.training_timeout import ClientTimeoutError, enforce_deadline
from fedsim.core import Failure
from fedsim.core.client_hooks import TrainingAdjustments
from fedsim.core.contracts import Ids, Parameters, Vector
from fedsim.core.errors import ScenarioError
from fedsim.core.gpu_arrays import download, is_on_gpu
from fedsim.core.messages import BATCH_OF_ONE_ADVICE
from fedsim.data.lazy import ExampleError
from fedsim.plugins.errors import PluginError, format_error, locate_error_in_user_code
from fedsim.privacy.clipping import compute_norms

FaultInjector = Callable[[int, Ids], Mapping[Any, npt.NDArray[np.bool_]]]
"""A function that returns a round's injected faults, as a mask for each kind of fault.

`crash` and `message_loss` lose the client's update, and `nan` corrupts it.
"""


# Key prefixes for a metric that custom training reports: for its sum, and for the number of clients that report it.
METRIC_SUM_PREFIX = "metric_sum."
METRIC_COUNT_PREFIX = "metric_count."
NO_EXAMPLES = "no examples"
"""The kind of failure of a ClientApp that replies with `num-examples` 0. It never stops a run."""


@dataclass(frozen=True)
class ClientTrainingOutcome:
    """The outcome of training some clients: which ones failed, summed statistics of the others, and the time taken."""

    failures: tuple[Failure, ...]
    statistics: dict[str, float]
    train_s: float


@dataclass
class UpdateValidatingTrainer:
    """Trains some clients for one round, and passes on only the valid updates.

    A client is reported as a failure if it raises an error, takes longer than `timeout_s`, or returns NaN or infinity.

    Attributes
    ----------
    faults : a function that returns the client failures to simulate, or None.
    params : the starting model, or one row per client.
    clients : the client IDs, in ascending order.
    optimizer_state : the clients' optimizer states, one row per client.
    known_failures : the clients that have already failed in this round. They are not trained.
    custom_inputs : the stored states and server vectors that custom training code receives.
    build_adjustments : returns the strategy's changes to local training, such as a drift correction, for some clients.
    zeroes_nonfinite : whether an update with NaN or infinity becomes 0, unless the NaN was injected.
    trained_lanes : the lanes that other hosts have trained for this one.
    """

    trainer: Trainer
    faults: FaultInjector | None
    params: Parameters
    clients: Ids
    round: int
    optimizer_state: npt.NDArray[np.float32] | None = None
    timeout_s: float | None = field(default=None, kw_only=True)
    known_failures: Sequence[Failure] = field(default=(), kw_only=True)
    custom_inputs: CustomTrainingInputs | None = field(default=None, kw_only=True)
    build_adjustments: Callable[[Ids], TrainingAdjustments] | None = field(default=None, kw_only=True)
    zeroes_nonfinite: bool = field(default=False, kw_only=True)
    trained_lanes: TrainedLanes | None = field(default=None, kw_only=True)
    squares: Vector | None = field(default=None, init=False)
    """The squared norms of the updates in the lane that was yielded last."""
    idle_lanes: list[LaneResult] = field(default_factory=list, init=False)
    """The clients that had no examples. They deliver nothing, but keep their new state."""
    _train_s: float = field(default=0.0, init=False)
    _nan_clients: Ids | None = field(default=None, init=False)
    _failures: list[Failure] = field(default_factory=list, init=False)
    _statistics: dict[str, float] = field(default_factory=lambda: defaultdict(float), init=False)

    @cached_property
    def clients_left_to_train(self) -> Ids:
        """The IDs of the clients to train: all except those that failed earlier or are lost to an injected fault."""
        self._failures += self.known_failures
        failed = [failure.client for failure in self.known_failures]
        alive = np.setdiff1d(self.clients, failed) if failed else self.clients
        if self.faults is not None and len(alive):
            alive, self._nan_clients = self._inject_faults(self.faults, alive)
        return alive

    def run(
        self, on_lane: Callable[[LaneResult], None], lanes: Iterator[LaneResult] | None = None
    ) -> ClientTrainingOutcome:
        """Call `on_lane` with each lane of `iterate_valid_lanes`."""
        for lane in self.iterate_valid_lanes(lanes):
            on_lane(lane)
        return self.outcome

    def iterate_valid_lanes(self, lanes: Iterator[LaneResult] | None = None) -> Iterator[LaneResult]:
        """Train the clients, and yield each lane's valid updates in order of client ID.

        If all `clients_left_to_train` have already trained, pass their results as `lanes`.
        """
        return (lane for lane in self.iterate_checked_lanes(lanes) if len(lane.clients))

    @property
    def outcome(self) -> ClientTrainingOutcome:
        """The failures, statistics and training time so far."""
        self._failures.sort(key=lambda failure: failure.client)
        return ClientTrainingOutcome(tuple(self._failures), dict(self._statistics), self._train_s)

    def _inject_faults(self, faults: FaultInjector, clients: Ids) -> tuple[Ids, Ids]:
        """Simulate the configured client faults, and record crashes and lost messages as failures.

        Return the clients that still train, and those among them whose update is to be replaced with NaN.
        """
        masks = faults(self.round, clients)
        alive = np.ones(len(clients), bool)
        for kind in ("crash", "message_loss"):
            lost = masks[kind] & alive
            self._failures.extend(Failure(int(c), kind, f"injected {kind}") for c in clients[lost])
            alive &= ~lost
        return clients[alive], clients[alive & masks["nan"]]

    def iterate_checked_lanes(self, lanes: Iterator[LaneResult] | None = None) -> Iterator[LaneResult]:
        """Like `iterate_valid_lanes`, but also yield a lane that has no valid update left."""
        pending = [self.clients_left_to_train]
        while pending:
            began = perf_counter()
            try:
                if lanes is None:
                    lanes = self.train_without_update_checks(pending[0])
                if self.timeout_s is None:
                    lane = next(lanes, None)
                else:
                    with enforce_deadline(self._compute_training_time_limit(len(pending[0]))):
                        lane = next(lanes, None)
            except Exception as error:
                reraise_if_error_stops_run(error)
                pending[1:1] = self._plan_retries(pending[0], error)
                lane = None
            self._train_s += perf_counter() - began
            if lane is None:
                lanes = None
                del pending[0]
            else:
                pending[0] = pending[0][len(lane.clients) :]
                yield self._validate_updates(lane, self._nan_clients)

    def _plan_retries(self, rest: Ids, error: Exception) -> list[Ids]:
        """Record which of the remaining clients fail, and return the groups in which the others train."""
        # Custom training runs one client at a time, so the error belongs to the next client.
        if self.custom_inputs is not None or len(rest) == 1:
            self._failures.append(_describe_client_failure(int(rest[0]), error))
            return [rest[1:]] if len(rest) > 1 else []
        # A trial has no side effects, because all randomness is keyed.
        healthy = [client for client in rest if self._try_training_client_alone(client)]
        # If the clients only fail together, they train one at a time.
        return [np.array(healthy, np.int64)] if len(healthy) < len(rest) else np.split(rest, len(rest))

    def _compute_training_time_limit(self, num_remaining: int) -> float | None:
        """Return the seconds that the next group of clients may take to train, or None without `client.timeout_s`."""
        if self.timeout_s is None:
            return None
        return self.timeout_s * max(
            1, min(num_remaining, self.trainer.clients_per_call)
        )  # A lane gets the time of all its clients.

    def _try_training_client_alone(self, client: int) -> bool:
        """Train one client alone to find out whether it caused its group's failure. Return whether it succeeds.

        If it fails, the failure is recorded.
        """
        try:
            with enforce_deadline(self.timeout_s):
                for _ in self.train_without_update_checks(np.array([client], np.int64)):
                    continue
        except Exception as error:
            reraise_if_error_stops_run(error)
            self._failures.append(_describe_client_failure(client, error))
            return False
        return True

    def train_without_update_checks(self, group: Ids) -> Iterator[LaneResult]:
        """Train some of the clients and yield their results, without injecting faults or validating the updates."""
        rows = self.clients.searchsorted(group)
        # Selecting all rows would copy every client's model.
        has_all_rows = self.params.ndim == 1 or len(group) == len(self.clients)
        return self.trainer.train_lanes(
            self.params if has_all_rows else self.params[rows],
            group,
            self.round,
            optimizer_state=None if self.optimizer_state is None else self.optimizer_state[rows],
            build_adjustments=self.build_adjustments,
            custom_inputs=self.custom_inputs,
            trained_lanes=self.trained_lanes,
        )

    def list_lanes(self) -> list[Ids]:
        """Return the clients of each lane, provided that none raises an error."""
        clients = self.clients_left_to_train
        size = self.trainer.clients_per_call
        return [clients[first : first + size] for first in range(0, len(clients), size)]

    def build_lane_order(self, lane: Ids) -> LaneOrder:
        """Return what is needed to train one of the lanes. This runs the hooks' `before_training`."""
        rows = self.clients.searchsorted(lane)
        params = self.params if self.params.ndim == 1 else self.params[rows]
        state = None if self.optimizer_state is None else self.optimizer_state[rows]
        with enforce_deadline(self._compute_training_time_limit(len(lane))):
            return self.trainer.build_lane_order(
                params, lane, self.round, state, self.build_adjustments, self.custom_inputs
            )

    def _validate_updates(self, lane: LaneResult, nan_clients: Ids | None) -> LaneResult:
        """Drop client updates that have the wrong shape or are not finite, and add the rest to the round's metrics."""
        deltas = lane.deltas
        size = self.trainer.layout.size
        if deltas.shape != (len(lane.clients), size):
            text = f"the update has shape {deltas.shape[1:]}, expected ({size},)"
            self._failures.extend(Failure(int(c), "shape", text) for c in lane.clients)
            return lane.select_clients(np.zeros(0, np.int64))
        # Under privacy, a missing reply would reveal data, so the update of 0 stays.
        if self.trainer.work.app is not None and not self.trainer.work.tolerates_nonfinite and not lane.examples.all():
            lane = self._drop_idle_clients(lane)
            if not len(lane.clients):
                return lane
            deltas = lane.deltas
        if self.zeroes_nonfinite:
            deltas[~np.isfinite(np.asarray(compute_norms(deltas)))] = 0.0
        if nan_clients is not None:
            deltas[np.isin(lane.clients, nan_clients)] = np.nan
        # float64 holds the square of any float32, so a squared norm is finite if and only if the update is.
        squares = self.trainer.kernel_choice.sums.multiply_rows(deltas, deltas)
        if is_on_gpu(squares):
            squares, losses, buffers = download(squares, lane.losses, lane.buffers)
            lane = replace(lane, losses=losses, buffers=buffers)
        square = float(squares.sum())
        if lane.buffers is not None or not isfinite(square):
            lane, squares = self._keep_finite_updates(lane, squares)
            square = float(squares.sum())
        self.squares = squares
        statistics = self._statistics
        statistics["clients"] += len(lane.clients)
        statistics["examples"] += sum(lane.examples.tolist())
        statistics["steps"] += sum(lane.steps.tolist())
        statistics["loss"] += float(lane.losses.sum())
        statistics["delta_square"] += square
        for reported in lane.metrics or ():
            for name, value in reported.items():
                if isfinite(value):
                    statistics[f"{METRIC_SUM_PREFIX}{name}"] += value
                    statistics[f"{METRIC_COUNT_PREFIX}{name}"] += 1.0
        return lane

    def _drop_idle_clients(self, lane: LaneResult) -> LaneResult:
        idle = lane.select_clients(np.flatnonzero(lane.examples == 0))
        self.idle_lanes.append(idle)
        text = "the reply has `num-examples` 0, and so no weight"
        self._failures.extend(Failure(client, NO_EXAMPLES, text) for client in idle.clients.tolist())
        return lane.select_clients(np.flatnonzero(lane.examples))

    def _keep_finite_updates(self, lane: LaneResult, squares: Vector) -> tuple[LaneResult, Vector]:
        """Keep the clients whose update and buffers contain no NaN or infinity, and record the others as failures."""
        finite = np.isfinite(squares)
        if lane.buffers is not None:
            finite &= np.isfinite(lane.buffers).all(axis=1)
        if finite.all():
            return lane, squares
        for row in np.flatnonzero(~finite):
            update = lane.deltas[row]
            if lane.buffers is not None:
                update = np.concatenate([update, lane.buffers[row]])
            text = describe_nonfinite_entries(self.trainer.layout, np.asarray(update))
            if self._nan_clients is not None and lane.clients[row] in self._nan_clients:
                text = "injected nan"
            self._failures.append(Failure(int(lane.clients[row]), "non-finite", text))
        valid = np.flatnonzero(finite)
        return lane.select_clients(valid), squares[valid]


def is_injected(failure: Failure) -> bool:
    """Return whether a failure certainly comes from `faults`."""
    return failure.text == ("injected nan" if failure.kind == "non-finite" else f"injected {failure.kind}")


def reraise_if_error_stops_run(error: Exception) -> None:
    """Re-raise a training error that must stop the whole run, such as the GPU running out of memory.

    Errors that are the fault of a single client are not raised.
    """
    if isinstance(error, (*gpu.FATAL_ERRORS, ExampleError, ScenarioError)):
        raise error
    if explained := gpu.explain_gpu_error(error, "while training"):
        raise explained from error


def _describe_client_failure(client: int, error: Exception) -> Failure:
    """Convert a client's exception to a `Failure`, whose text gives the line in the user's code and the traceback."""
    if isinstance(error, ClientTimeoutError):
        return Failure(int(client), "timeout", str(error))
    trace = "".join(traceback.format_exception(error)).strip()
    if isinstance(error, PluginError):
        return Failure(int(client), error.kind, f"{error}\n{error.details or trace}")
    if "more than 1 value per channel" in str(error):
        return Failure(int(client), "raised", f"{format_error(error)}; {BATCH_OF_ONE_ADVICE}\n{trace}")
    return Failure(
        int(client), "raised", f"{format_error(error)}\n{trace}" if locate_error_in_user_code(error) else trace
    )
