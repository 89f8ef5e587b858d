"""Call a list of client hooks for one task, and supply their inputs."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from copy import deepcopy
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import Any

import numpy as np
import numpy.typing as npt

from fedsim.core import ClientHookInputs, Task, TrainedClients, TrainingAdjustments
from fedsim.core.aggregation_requests import BUFFERS, DELTA
from fedsim.core.client_hooks import (
    MAX_STEPS,
    NO_ADJUSTMENTS,
    OWN_MODEL,
    OWN_MODEL_OFFSET,
    SENT_MODELS,
    STEP_METHODS,
    Rows,
    Shape,
)
from fedsim.core.contracts import Ids
from fedsim.pipeline.checked_hook import CheckedHook
from fedsim.pipeline.hook_list import (
    STATISTIC,
    BuiltInHook,
    DeclaredHook,
    HookList,
    TaskContext,
    list_overridden_methods,
)
from fedsim.pipeline.protocols import LocalProblem, StoredArrays, TrainedLane
from fedsim.plugins.errors import PluginError


class _LazyArrays(Mapping[str, Any]):
    """The arrays that one hook may see. Each is read when it is needed."""

    def __init__(self, names: Sequence[str], read: Callable[[str], Any]) -> None:
        self._names = names
        self._read = read

    def __getitem__(self, name: str) -> Any:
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
    models: Rows | None = None
    """The models that the clients received instead of the global one."""
    model_vectors: list[str] = field(default_factory=list)
    """The names of the further vectors (C, d) that the strategy produces or receives."""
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
        self.hooks = hooks
        self.task = task
        self.trainer = trainer
        self.store = store
        self.arrival_round = task.round if arrival_round is None else arrival_round
        self.stores_update = task.store_updates
        self.statistics: dict[str, float] = {}
        """The statistics that replace those of training, because they describe what was sent."""
        self.start_rounds = start_rounds
        self._draw_rounds = draw_rounds
        self._sent_square = 0.0
        self._started: dict[int, _Lane] = {}
        self._current = _Lane(task.clients)
        self._entries = list(self._bind(hooks.entries if entries is None else entries))
        self._calls = [CheckedHook(entry, hooks, task) if entry.is_custom else entry.hook for entry in self._entries]
        self.may_change_updates = bool(self._entries)
        self.sum_filters = [hook.filter_terms for hook in self._calls if isinstance(hook, BuiltInHook)]

    def _bind(self, entries: Sequence[DeclaredHook]) -> Iterator[DeclaredHook]:
        for entry in entries:
            hook = entry.hook.bind(self._context) if isinstance(entry.hook, BuiltInHook) else entry.hook
            if hook is not None:
                yield entry if hook is entry.hook else DeclaredHook(hook, list_overridden_methods(type(hook)), {}, {})

    @cached_property
    def _context(self) -> TaskContext:
        rates = self.trainer.get_learning_rate
        return TaskContext(self.task, self.hooks.setup, self.store, rates, self.arrival_round, self.start_rounds)

    @cached_property
    def sent_names(self) -> frozenset[str]:
        """The names of the vectors that the server asks for."""
        return frozenset(name for request in self.task.sums.values() if (name := request.uploaded_vector_name))

    def receive_model(self) -> None:
        """Let the task's receivers replace their own models with the server's. A repeated task writes the same rows."""
        task = self.task
        if task.receivers is not None:
            model = task.params[: self.hooks.setup.layout.size]
            offset = task.instructions.shared.get(OWN_MODEL_OFFSET)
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
        lane = self._read_inputs(clients)
        instructions = self.task.instructions
        shape = (len(clients), self.hooks.setup.layout.size)
        parts = NO_ADJUSTMENTS
        step_hooks = []
        if lane.models is not None:
            parts = TrainingAdjustments(start=lane.models, delta_from_start=True)
        for index, (entry, inputs) in enumerate(zip(self._entries, lane.inputs, strict=True)):
            if not entry.methods.isdisjoint(STEP_METHODS):
                # A step gives its hook copies of these arrays.
                step_hooks.append((entry.hook, inputs))
            if "before_training" not in entry.methods:
                continue
            part = self._calls[index].before_training(inputs)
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
        if (limits := instructions.per_client.get(MAX_STEPS)) is not None:
            parts = replace(parts, max_steps=limits[self.task.clients.searchsorted(clients)].astype(np.int64))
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
        lane = _Lane(clients)
        task = self.task
        setup = self.hooks.setup
        if SENT_MODELS in task.instructions.per_client and len(clients):
            lane.models = self._read_sent_models(clients)
        if not self._entries:
            return lane
        for entry, hook in zip(self._entries, self._calls, strict=True):
            mask = hook.mask_parameters(setup, task.round, clients) if "mask_parameters" in entry.methods else None
            if mask is not None:
                lane.mask = mask & (np.ones((len(clients), 1), bool) if lane.mask is None else lane.mask)
        positions = task.clients.searchsorted(clients)
        params = task.params if task.params.ndim == 1 else task.params[positions]
        if lane.models is not None:
            params = np.broadcast_to(params, (len(clients), params.shape[-1])).copy()
            params[:, : setup.layout.size] = lane.models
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
            "arrival_round": self.arrival_round,
            "sent_names": self.sent_names,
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
            if entry.state:
                for name in entry.state_names[1:]:
                    seen |= self.store.has_stored(name, clients)
            lane.inputs.append(ClientHookInputs(stored=_LazyArrays(names, read), has_stored=seen, **common))
        return lane

    def _compute_losses(self, params: Rows, clients: Ids) -> Rows:
        if not len(clients):
            return np.zeros(0)
        if params.ndim == 1:
            return self.trainer.compute_losses(params, clients)
        return np.concatenate([self.trainer.compute_losses(params[k], clients[k : k + 1]) for k in range(len(clients))])

    def _read_sent_models(self, clients: Ids) -> Rows:
        models = self.task.instructions.per_client[SENT_MODELS]
        size = self.hooks.setup.layout.size
        if models.shape[1:] != (size,):
            text = f"each row of `models` must have the {size} shared parameters, got the shape {models.shape[1:]}"
            raise PluginError(f"strategy: build_instructions: {text}")
        return self.store.move_array(self._cast(models[self.task.clients.searchsorted(clients)]))

    def apply(self, lane: TrainedLane) -> dict[str, Rows]:
        """Run the hooks on a trained lane. Return what the server decodes, and what the clients keep."""
        vectors = {DELTA: lane.deltas} if lane.buffers is None else {DELTA: lane.deltas, BUFFERS: lane.buffers}
        if not self._entries:
            return vectors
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
                vectors |= self._accept(entry, self._take_statistics(self._calls[index].after_training(inputs, result)))
            if "before_upload" in entry.methods:
                before = vectors[DELTA]
                vectors |= self._call_before_upload(lane, index, vectors)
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
        entry = self._entries[index]
        task = self.task
        fisher = None
        if entry.hook.needs_fisher or (entry.is_strategy and any(e.hook.needs_fisher for e in self._entries)):
            models = self._current.models
            moved = received if models is None else received + (models - task.params[: models.shape[1]])
            fisher = self.trainer.compute_fisher(task.params, moved, lane.clients, lane.personal_state)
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

    def _call_before_upload(self, lane: TrainedLane, index: int, vectors: Mapping[str, Rows]) -> Mapping[str, Rows]:
        entry = self._entries[index]
        hook = self._calls[index]
        copies = _LazyArrays(self._current.model_vectors, self._get_server_copy)
        sends_scalars = getattr(lane, "scalars", None) is not None
        inputs = replace(self._current.inputs[index], server_copies=copies, sends_scalars=sends_scalars)
        if isinstance(hook, BuiltInHook):
            return self._take_statistics(hook.before_upload(inputs, vectors))
        visible = {DELTA, *self.hooks.uploads, *self.sent_names} - {BUFFERS}
        outgoing = {name: rows for name, rows in vectors.items() if name in visible}
        returned = self._accept(entry, hook.before_upload(inputs, outgoing), is_upload=True)
        if entry is next(e for e in reversed(self._entries) if _changes_upload(e)):
            delta = returned[DELTA]
            square = float(np.asarray(np.einsum("ij,ij->i", delta, delta, dtype=np.float64)).sum())
            self._sent_square += square
            self.statistics["delta_square"] = self._sent_square
        return returned

    def _take_statistics(self, returned: Mapping[str, Rows]) -> dict[str, Rows]:
        arrays = {}
        for name, value in returned.items():
            if name.startswith(STATISTIC):
                self.statistics[name.removeprefix(STATISTIC)] = float(value)
            else:
                arrays[name] = value
        return arrays

    def _accept(self, entry: DeclaredHook, returned: Mapping[str, Rows], *, is_upload: bool = False) -> dict[str, Rows]:
        """Convert a hook's arrays to the type and the device in which they are stored or sent."""
        arrays = {}
        mask = self._current.mask
        for name, rows in returned.items():
            if name in self.hooks.state and name not in self.hooks.uploads:
                arrays[name] = rows.astype(self.hooks.state[name].dtype, copy=False)
                continue
            rows = self.store.move_array(self._cast(rows))
            is_sent = name in self.sent_names or (name == DELTA and is_upload)
            if name not in self.hooks.uploads and (is_sent or entry.is_strategy):
                if name not in self._current.model_vectors and (name != DELTA or not is_upload):
                    self._current.model_vectors.append(name)
                if is_sent and mask is not None and rows.shape == mask.shape:
                    known = self._get_server_copy(name)
                    rows = np.where(self.store.move_array(mask), rows, np.float32(0.0) if known is None else known)
            arrays[name] = rows
        return arrays

    def close(self) -> None:
        """Release the lanes' arrays, because this object can outlive its task."""
        self._entries = []
        self._calls = []
        self._started = {}
        self._current = _Lane(self.task.clients)

    def read_stored(self, name: str, clients: Ids) -> tuple[Ids, Rows]:
        """Return the positions of the lane's clients that have a stored vector, and these vectors as flat rows."""
        if name not in self.hooks.stored_vectors and name not in self.hooks.state:
            return self.store.read(name, clients, copy=False)
        rows = _make_reader(self.store, self.hooks, clients, self._current.stored)(name)
        return np.arange(len(clients)), rows if rows.ndim == 2 else rows.reshape(len(clients), -1)

    def _get_server_copy(self, name: str) -> Rows | None:
        """Return the server's copy (C, d) of one of the lane's `stored_vectors`, or None for any other name."""
        for entry, hook, inputs in zip(self._entries, self._calls, self._current.inputs, strict=True):
            if name in entry.hook.stored_vectors:
                return self._cast(hook.get_reference_vectors(inputs)[name])
        return None


def _acts_on_training(entry: DeclaredHook) -> bool:
    return not entry.methods <= {"after_training", "before_upload"}


def _changes_upload(entry: DeclaredHook) -> bool:
    return "before_upload" in entry.methods and not isinstance(entry.hook, BuiltInHook)


def read_with_initial_value(store: StoredArrays, name: str, clients: Ids, initial: Rows | None = None) -> Rows:
    """Return a stored array (C, ...) of all the clients. A new client gets `initial`, by default a vector of zeros."""
    positions, rows = store.read(name, clients)
    if len(positions) < len(clients):
        stored = rows
        rows = np.zeros((len(clients), rows.shape[1]), rows.dtype, like=rows)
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
