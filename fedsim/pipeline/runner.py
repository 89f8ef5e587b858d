"""Call a list of client hooks for one task, and supply their inputs."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from copy import deepcopy
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import Any

import numpy as np
import numpy.typing as npt

from fedsim.core import ClientHookInputs, LinearSum, Task, TrainedClients, TrainingAdjustments
from fedsim.core.aggregation_requests import BUFFERS, DELTA, ClientBatchVectors, NodeRequest
from fedsim.core.client_hooks import NO_ADJUSTMENTS, OWN_MODEL, OWN_MODEL_OFFSET, STEP_METHODS, Rows, Shape
from fedsim.core.contracts import Ids
from fedsim.core.row_blocks import RowBlocks
from fedsim.pipeline import result_checks
from fedsim.pipeline.hook_list import BuiltInHook, DeclaredHook, HookList, list_overridden_methods
from fedsim.pipeline.protocols import LocalProblem, StoredArrays, TrainedLane
from fedsim.plugins.errors import PluginError, running_user_code


class _StoredView(Mapping[str, Rows]):
    """The stored arrays that one hook may see. Each is read when it is first needed."""

    def __init__(self, names: Sequence[str], read: Callable[[str], Rows]) -> None:
        self._names, self._read = names, read

    def __getitem__(self, name: str) -> Rows:
        if name not in self._names:
            raise KeyError(name)
        return self._read(name)

    def __iter__(self) -> Iterator[str]:
        return iter(self._names)

    def __len__(self) -> int:
        return len(self._names)

    def __deepcopy__(self, memo: dict[int, Any]) -> dict[str, Rows]:
        return {name: deepcopy(rows, memo) for name, rows in self.items()}


@dataclass
class _Lane:
    """What the hooks of one lane need both before and after training."""

    clients: Ids
    inputs: list[ClientHookInputs] = field(default_factory=list)
    shifts: dict[int, Rows | None] = field(default_factory=dict)
    stored: dict[str, Rows] = field(default_factory=dict)
    mask: npt.NDArray[np.bool_] | None = None
    lr_factor: float = 1.0
    origin: Rows | None = None
    zeroed: npt.NDArray[np.bool_] | None = None
    adjustments: TrainingAdjustments = NO_ADJUSTMENTS


class ClientHookRunner:
    """Runs the hooks of one task: `build_adjustments` before a lane trains, and `apply` afterward.

    Parameters
    ----------
    entries : the hooks to run, if not all.
    arrival_round : the round in which the server receives the updates, if it is not the task's.
    start_rounds : by client, the round in which it trained, if that is not the arrival round.
    draw_rounds : by client, the number that keys its random draws, if it is not the task's round.
    """

    def __init__(
        self,
        hooks: HookList,
        task: Task,
        trainer: LocalProblem,
        store: StoredArrays,
        entries: Sequence[DeclaredHook] | None = None,
        *,
        arrival_round: int | None = None,
        start_rounds: Mapping[int, int] | None = None,
        draw_rounds: Mapping[int, int] | None = None,
    ) -> None:
        self.hooks, self.task, self.trainer, self.store = hooks, task, trainer, store
        self.arrival_round = task.round if arrival_round is None else arrival_round
        self.stores_update = task.store_updates
        self.statistics: dict[str, float] = {}
        """The statistics that replace those of training, because they describe what was sent."""
        self.sum_filters: list[Callable[[NodeRequest, ClientBatchVectors], ClientBatchVectors]] = []
        """Functions that change the terms of a sum, but not what is stored."""
        self.lane: Any = None
        """The lane in `apply`."""
        self.model_vectors: list[str] = []
        """The names of this lane's further vectors (C, d) that the strategy produces or receives."""
        self.start_rounds = start_rounds
        self._draw_rounds = draw_rounds
        self._sent_square = 0.0
        self._started: dict[int, _Lane] = {}
        self._current = _Lane(task.clients)
        self._entries = [
            bound for entry in (hooks.entries if entries is None else entries) if (bound := self._bind(entry))
        ]

    def _bind(self, entry: DeclaredHook) -> DeclaredHook | None:
        hook = entry.hook.bind(self) if isinstance(entry.hook, BuiltInHook) else entry.hook
        if hook is None:
            return None
        if hook is entry.hook:
            return entry
        return DeclaredHook(hook, list_overridden_methods(type(hook)), {}, {})

    @cached_property
    def sent_names(self) -> frozenset[str]:
        """The names of the vectors that the server asks for."""
        return frozenset(name for request in self.task.sums.values() if (name := request.uploaded_vector_name))

    def receive_model(self) -> None:
        """Let the task's receivers replace their own models with the server's. A repeated task writes the same rows."""
        task = self.task
        if task.receivers is not None:
            model, offset = task.params[: self.hooks.setup.layout.size], task.instructions.shared.get(OWN_MODEL_OFFSET)
            self.store.overwrite(OWN_MODEL, task.receivers, model if offset is None else model + offset)

    @property
    def adjuster(self) -> Callable[[Ids], TrainingAdjustments] | None:
        """`build_adjustments`, or None if nothing changes local training."""
        is_plain = self._draw_rounds is None and self.task.instructions.is_empty
        return None if is_plain and not any(map(_acts_on_training, self._entries)) else self.build_adjustments

    def build_adjustments(self, clients: Ids) -> TrainingAdjustments:
        """Return the merged changes to the local training of a lane."""
        # Several lanes can begin before one ends. Their first clients identify them.
        begun = self._started.get(int(clients[0])) if len(clients) else None
        if begun is not None and np.array_equal(begun.clients, clients):
            return begun.adjustments
        lane, adjustments = self._begin_lane(clients)
        if len(clients) and self._entries:
            lane.adjustments = adjustments
            self._started[int(clients[0])] = lane
        return adjustments

    def build_inputs(self, clients: Ids) -> list[ClientHookInputs]:
        """Return each hook's inputs for a lane."""
        return self._read_inputs(clients).inputs

    def _begin_lane(self, clients: Ids) -> tuple[_Lane, TrainingAdjustments]:
        lane, instructions = self._read_inputs(clients), self.task.instructions
        shape, parts, step_hooks = (len(clients), self.hooks.setup.layout.size), NO_ADJUSTMENTS, []
        for index, (entry, inputs) in enumerate(zip(self._entries, lane.inputs, strict=True)):
            if not entry.methods.isdisjoint(STEP_METHODS):
                step_hooks.append((entry.hook, deepcopy(inputs) if entry.is_custom else inputs))
            if "before_training" not in entry.methods:
                continue
            part = self._call(entry, "before_training", inputs)
            if entry.is_custom:
                result_checks.check_adjustments(entry, part, len(clients), self.hooks.setup.layout)
                if not self.hooks.zeroes_nonfinite_updates:
                    result_checks.check_finite_adjustments(entry, part)
            lane.shifts[index] = part.shift
            try:
                parts = parts.merge(part)
            except ValueError as error:
                raise PluginError(f"{entry.locate('before_training')}: {error}") from None
        lane.lr_factor = instructions.lr_factor * parts.lr_factor
        lane.origin = parts.start if parts.delta_from_start else None
        if parts.zeroed is not None:
            lane.zeroed = np.broadcast_to(parts.zeroed, shape).astype(bool)
            start = self.store.move_array(self._cast(lane.inputs[0].params if parts.start is None else parts.start))
            start = np.where(self.store.move_array(lane.zeroed), np.float32(0.0), start)
            parts = replace(
                parts, start=start, delta_from_start=parts.delta_from_start or parts.start is None, zeroed=None
            )
        draws = None if self._draw_rounds is None else np.array([self._draw_rounds[c] for c in clients.tolist()])
        return lane, replace(
            parts,
            shift=self._to_rows(parts.shift, shape),
            start=self._to_rows(parts.start, shape),
            proximal_mu=instructions.proximal_mu + parts.proximal_mu,
            lr_factor=lane.lr_factor,
            draw_rounds=draws if parts.draw_rounds is None else parts.draw_rounds,
            mask=lane.mask,
            step_hooks=tuple(step_hooks),
        )

    def _to_rows(self, array: Rows | None, shape: Shape) -> Rows | None:
        if array is None:
            return None
        return self._cast(array if array.shape == shape else np.broadcast_to(array, shape).copy())

    def _cast(self, rows: Rows) -> Rows:
        return rows.astype(self.task.params.dtype, copy=False)

    def _read_inputs(self, clients: Ids) -> _Lane:
        lane, task, setup = _Lane(clients), self.task, self.hooks.setup
        if not self._entries:
            return lane
        for entry in (entry for entry in self._entries if "mask_parameters" in entry.methods):
            if (mask := entry.hook.mask_parameters(setup, task.round, clients.copy())) is not None:
                result_checks.check_mask(entry, mask, len(clients), setup.layout.size)
                lane.mask = mask & (np.ones((len(clients), 1), bool) if lane.mask is None else lane.mask)
        positions = task.clients.searchsorted(clients)
        params = task.params if task.params.ndim == 1 else task.params[positions]
        needs_gradient = self.hooks.needs_full_gradient and any(e.hook.needs_full_gradient for e in self._entries)
        common: dict[str, Any] = {
            "round": task.round,
            "params": params[..., : setup.layout.size],
            "buffers": params[..., setup.layout.size :],
            "shared": task.instructions.shared,
            "per_client": {name: values[positions] for name, values in task.instructions.per_client.items()},
            "lr": task.instructions.lr_factor * self.trainer.get_learning_rate(task.round),
            "gradient": self.trainer.compute_full_gradients(params, clients, task.round) if needs_gradient else None,
            "clients": clients,
            "setup": setup,
            "mask": lane.mask,
            "draw_round": self._draw_rounds[int(clients[0])] if self._draw_rounds and len(clients) else None,
        }
        if any(entry.hook.needs_initial_loss for entry in self._entries):
            common["initial_losses"] = self._compute_losses(params, clients)
        # A closure over `lane` would form a cycle, which keeps the lane's arrays until the garbage collector runs.
        read = _make_reader(self.store, self.hooks, clients, lane.stored)
        for entry in self._entries:
            # A rule and its correction may read each other's vectors.
            names = (*self.hooks.strategy_vectors, *entry.state) if entry.is_strategy else entry.state_names
            first = (entry.state_names or names)[:1]
            seen = self.store.has_stored(first[0], clients) if first else np.zeros(len(clients), bool)
            for name in entry.state_names[1:] if entry.state else ():
                seen |= self.store.has_stored(name, clients)
            lane.inputs.append(ClientHookInputs(stored=_StoredView(names, read), has_stored=seen, **common))
        return lane

    def _compute_losses(self, params: Rows, clients: Ids) -> Rows:
        if not len(clients):
            return np.zeros(0)
        if params.ndim == 1:
            return self.trainer.compute_losses(params, clients)
        return np.concatenate([self.trainer.compute_losses(params[k], clients[k : k + 1]) for k in range(len(clients))])

    def _call(self, entry: DeclaredHook, method: str, inputs: ClientHookInputs, *arguments: Any) -> Any:
        function = getattr(entry.hook, method)
        if not entry.is_custom:
            return function(inputs, *arguments)
        key = inputs.draw_round or inputs.round, *inputs.clients[:1].tolist(), HOOK_STREAMS.index(method)
        with running_user_code(str(getattr(entry.hook, "name", "")), inputs.setup.seed, *key):
            return function(*deepcopy((inputs, *arguments)))

    def apply(self, lane: TrainedLane) -> dict[str, Rows]:
        """Run the hooks on a trained lane. Return what the server decodes, and what the clients keep."""
        vectors = {DELTA: lane.deltas} if lane.buffers is None else {DELTA: lane.deltas, BUFFERS: lane.buffers}
        if not self._entries:
            return vectors
        self.lane, self.model_vectors = lane, []
        self._current = self._resume_lane(lane.clients)
        if self._current.zeroed is not None:
            vectors[DELTA] = np.where(self.store.move_array(self._current.zeroed), np.float32(0.0), lane.deltas)
        trained = received = vectors[DELTA]
        for index, (entry, inputs) in enumerate(zip(self._entries, self._current.inputs, strict=True)):
            if "after_training" in entry.methods:
                # A stored vector that is sent follows the client's true update. The server derives any other vector of
                # the strategy from the update that it has received, so the client must do the same.
                follows_server = entry.is_strategy and self.sent_names.isdisjoint(entry.hook.stored_vectors)
                delta = received if follows_server and "before_upload" not in entry.methods else trained
                result = self._describe_training(lane, index, delta, received, vectors)
                vectors |= self._accept(entry, "after_training", self._call(entry, "after_training", inputs, result))
            if "before_upload" in entry.methods:
                before = vectors[DELTA]
                vectors |= self._call_before_upload(entry, inputs, vectors)
                received = received if vectors[DELTA] is before else vectors[DELTA]
                trained = received if entry.hook.replaces_trained_update else trained
            if missing := [name for name in (*entry.hook.stored_vectors, *entry.uploads) if name not in vectors]:
                raise PluginError(f"{entry.locate('after_training')} must return the declared arrays {missing}")
        return vectors

    def _resume_lane(self, clients: Ids) -> _Lane:
        lane = self._started.pop(int(clients[0]), None)
        if lane is not None and (lane.clients is clients or np.array_equal(lane.clients, clients)):
            return lane
        # A client of the lane has failed, or no hook ran before training.
        if not any(map(_acts_on_training, self._entries)):
            return replace(self._read_inputs(clients), lr_factor=self.task.instructions.lr_factor)
        return replace(self._begin_lane(clients)[0], shifts={})

    def _describe_training(
        self, lane: TrainedLane, index: int, delta: Rows, received: Rows, vectors: Mapping[str, Rows]
    ) -> TrainedClients:
        entry, task, fisher = self._entries[index], self.task, None
        if entry.hook.needs_fisher or (entry.is_strategy and any(e.hook.needs_fisher for e in self._entries)):
            fisher = self.trainer.compute_fisher(task.params, received, lane.clients, lane.personal_state)
        origin = self._current.inputs[index].params if self._current.origin is None else self._current.origin
        if self._current.zeroed is not None:
            origin = self.store.move_array(self._cast(origin))
            origin = np.where(self.store.move_array(self._current.zeroed), np.float32(0.0), origin)
        return TrainedClients(
            delta,
            lane.steps,
            self._current.lr_factor * self.trainer.compute_effective_step_size(task.round, lane.steps),
            self._current.shifts.get(index),
            fisher,
            lane.losses,
            lane.buffers,
            lane.reports or {},
            vectors,
            origin,
        )

    def _call_before_upload(
        self, entry: DeclaredHook, inputs: ClientHookInputs, vectors: Mapping[str, Rows]
    ) -> Mapping[str, Rows]:
        if isinstance(entry.hook, BuiltInHook):
            return entry.hook.before_upload(inputs, vectors)
        visible = {DELTA, *self.hooks.uploads, *self.sent_names} - {BUFFERS}
        outgoing = {name: rows for name, rows in vectors.items() if name in visible}
        returned = self._accept(entry, "before_upload", self._call(entry, "before_upload", inputs, outgoing), outgoing)
        if entry is next(e for e in reversed(self._entries) if _changes_upload(e)):
            delta = returned[DELTA]
            square = float(np.asarray(np.einsum("ij,ij->i", delta, delta, dtype=np.float64)).sum())
            self._sent_square += square
            self.statistics["delta_square"] = self._sent_square
        return returned

    def _accept(
        self, entry: DeclaredHook, method: str, returned: Mapping[str, Rows], given: Mapping[str, Rows] | None = None
    ) -> dict[str, Rows]:
        """Check a hook's arrays, and convert them to the type and the device in which they are stored or sent."""
        if entry.is_custom:
            returned = self._check(entry, method, returned, given or {})
        arrays, mask = {}, self._current.mask
        for name, rows in returned.items():
            if name in self.hooks.state and name not in self.hooks.uploads:
                arrays[name] = rows.astype(self.hooks.state[name].dtype, copy=False)
                continue
            rows = self.store.move_array(self._cast(rows))
            is_sent = name in self.sent_names or (name == DELTA and given is not None)
            if name not in self.hooks.uploads and (is_sent or entry.is_strategy):
                if name not in self.model_vectors and (name != DELTA or given is None):
                    self.model_vectors.append(name)
                if is_sent and mask is not None and rows.shape == mask.shape:
                    known = self.get_server_copy(name)
                    rows = np.where(self.store.move_array(mask), rows, np.float32(0.0) if known is None else known)
            arrays[name] = rows
        return arrays

    def _check(self, entry: DeclaredHook, method: str, returned: Any, given: Mapping[str, Rows]) -> dict[str, Rows]:
        count, size = len(self._current.clients), self.hooks.setup.layout.size
        declared = {name: initial.shape for name, initial in entry.state.items()} | dict(entry.uploads)
        declared |= dict.fromkeys(entry.hook.stored_vectors, (size,))
        # State can depend on the data without noise, so it must not make a private client fail.
        unchecked = set(entry.state_names if self.hooks.zeroes_nonfinite_updates else ())
        if method == "after_training" and entry.is_strategy and isinstance(returned, Mapping):
            summed = {request.of for request in self.task.sums.values() if isinstance(request, LinearSum)}
            others = {name: rows for name, rows in returned.items() if name not in declared}
            others = result_checks.check_undeclared_vectors(entry, others, self.sent_names, summed, (count, size))
            known = {name: rows for name, rows in returned.items() if name in declared}
            checked = others | result_checks.check_arrays(entry, method, known, declared, count, unchecked=unchecked)
            return {name: checked[name] for name in returned}
        shapes = dict.fromkeys(self.sent_names - {DELTA, BUFFERS, *self.hooks.uploads}, (size,))
        allowed = shapes | {name: rows.shape[1:] for name, rows in given.items()} | declared
        if any(isinstance(request, RowBlocks) for request in self.task.sums.values()):
            unchecked.add(DELTA)
        return result_checks.check_arrays(entry, method, returned, allowed, count, unchecked=unchecked)

    def close(self) -> None:
        """Release the lanes' arrays now. Bound hooks refer back to this object, so it can outlive its task."""
        self._entries, self._started, self._current, self.lane = [], {}, _Lane(self.task.clients), None

    def read_stored(self, name: str, clients: Ids) -> tuple[Ids, Rows]:
        """Return the positions of the lane's clients that have a stored vector, and these vectors as flat rows."""
        if name not in self.hooks.stored_vectors and name not in self.hooks.state:
            return self.store.read(name, clients)
        rows = _make_reader(self.store, self.hooks, clients, self._current.stored)(name)
        return np.arange(len(clients)), rows if rows.ndim == 2 else rows.reshape(len(clients), -1)

    def get_server_copy(self, name: str) -> Rows | None:
        """Return the server's copy (C, d) of one of the lane's `stored_vectors`, or None for any other name."""
        for entry, inputs in zip(self._entries, self._current.inputs, strict=True):
            if name in entry.hook.stored_vectors:
                known: Rows = self._call(entry, "get_reference_vectors", inputs)[name]
                return self._cast(known)
        return None


HOOK_STREAMS = ("before_training", "after_training", "before_upload", "get_reference_vectors")
"""The methods in which a custom hook may draw from the global generators. Each has its own seed."""


def _acts_on_training(entry: DeclaredHook) -> bool:
    return not entry.methods <= {"after_training", "before_upload"}


def _changes_upload(entry: DeclaredHook) -> bool:
    return "before_upload" in entry.methods and not isinstance(entry.hook, BuiltInHook)


def read_with_initial_value(store: StoredArrays, name: str, clients: Ids, initial: Rows | None = None) -> Rows:
    """Return a stored array (C, ...) of all the clients. A new client gets `initial`, by default a vector of zeros."""
    positions, rows = store.read(name, clients)
    if len(positions) < len(clients):
        stored, rows = rows, np.zeros((len(clients), rows.shape[1]), rows.dtype, like=rows)
        if initial is not None:
            rows[:] = initial.reshape(1, -1)
        rows[positions] = stored
    return rows if initial is None else rows.reshape(len(clients), *initial.shape)


def _make_reader(store: StoredArrays, hooks: HookList, clients: Ids, cache: dict[str, Rows]) -> Callable[[str], Rows]:
    def read(name: str) -> Rows:
        if name not in cache:
            cache[name] = read_with_initial_value(store, name, clients, hooks.state.get(name))
        return cache[name]

    return read
