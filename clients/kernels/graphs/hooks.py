"""Step hooks in a slot: their inputs lie at fixed addresses, and reading anything else keeps the step eager."""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from operator import attrgetter
from typing import Any

import numpy as np
import torch
from torch import Tensor

from fedsim.clients.kernels.step_hooks.checks import HookMethod
from fedsim.clients.kernels.step_hooks.lane import StepHookRunner
from fedsim.clients.kernels.step_hooks.runner import LaneHooks
from fedsim.clients.kernels.step_hooks.step import LazyTensors, Reports, Step, add_report

Read = Callable[[Step], Tensor]


def describe_hooks(lane: LaneHooks) -> Hashable:
    """Return what a hook can branch on without reading a value: which hooks run, and which inputs they have."""
    methods = []
    for method in _list_methods(lane):
        inputs = method.inputs
        rows = [
            (name, np.shape(array)[1:]) for part in (inputs.stored, inputs.per_client) for name, array in part.items()
        ]
        shared = [(name, np.shape(array)) for name, array in inputs.shared.items()]
        methods.append((id(method.hook), method.name, method.index, *rows, *shared))
    return *methods, lane.adjustments.mask is None, lane.adjustments.frozen, lane.roles and lane.roles.shared.names


def _list_methods(lane: LaneHooks) -> list[HookMethod]:
    return lane.batch_hooks + lane.loss_hooks + lane.gradient_hooks


def _fixed(name: str) -> Any:
    return property(lambda step: step.lane.fix(step.method, name, attrgetter(name)))


def _fixed_mapping(name: str) -> Any:
    def read(step: SlotStep) -> Mapping[str, Tensor]:
        def fix(key: str) -> Tensor:
            return step.lane.fix(step.method, (name, key), lambda plain: getattr(plain, name)[key])

        return LazyTensors({key: key for key in getattr(step._method.inputs, name)}, fix)

    return property(read)


def _varying(name: str) -> Any:
    def read(step: SlotStep) -> Any:
        step.lane.varying_reads.append(name)
        return getattr(step.lane.open_plain_step(step), name)

    return property(read, lambda step, value: vars(step).update({name: value}))


class SlotStep(Step):
    """The step that hooks get in a slot."""

    lane: SlotHooks

    start = _fixed("start")
    global_params = _fixed("global_params")
    has_stored = _fixed("has_stored")
    label_counts = _fixed("label_counts")
    stored = _fixed_mapping("stored")
    shared = _fixed_mapping("shared")
    per_client = _fixed_mapping("per_client")
    # The examples and the generators of a step are found through these.
    client = _varying("client")
    round = _varying("round")
    number = _varying("number")
    lr = _varying("lr")
    is_last = _varying("is_last")
    positions = _varying("positions")

    def _zero_fixed_entries(self, gradient: Tensor) -> Tensor:
        if not self.lane.has_fixed_entries:
            return gradient
        return gradient.masked_fill(self.lane.fix(None, "fixed", _read_fixed_entries), 0.0)

    def _may_be_invalid(self, tensors: Sequence[Tensor]) -> bool:
        if not self.lane.defers_checks:
            return super()._may_be_invalid(tensors)
        self.lane.doubt += torch.cat([tensor.detach().reshape(-1) for tensor in tensors]).sum() * 0
        return False


def _read_fixed_entries(step: Step) -> Tensor:
    assert step.lane.fixed_entries is not None
    return step._take_row(step.lane.fixed_entries)


class SlotHooks(LaneHooks):
    """The hooks of one slot, for all lanes that `describe_hooks` cannot tell apart.

    Attributes
    ----------
    varying_reads : the properties that hooks have read and that differ between steps.
    doubt : NaN once a hook has returned NaN or infinity in a replay, which cannot stop to say so.
    """

    step_type = SlotStep

    def __init__(self, runner: StepHookRunner, doubt: Tensor) -> None:
        self.runner = runner
        self.doubt = doubt
        self.defers_checks = False
        self.varying_reads: list[str] = []
        self._fixed: dict[Hashable, tuple[tuple[str, int] | None, Read, Tensor]] = {}
        self._constants: dict[int, tuple[Any, Tensor]] = {}

    def load_client(self, lane: LaneHooks, row: int, main: torch.cuda.Stream) -> None:
        """Turn to a client of a lane. `main` is the stream on which that lane's tensors are created."""
        self._lane = lane
        self._row = row
        self._main = main
        self.reports: Reports = {}
        for name in _SHARED_ATTRIBUTES:
            setattr(self, name, getattr(lane, name))
        if self._fixed:
            with self._on_main_stream():
                values = [read(self._open_step(place)) for place, read, _ in self._fixed.values()]
            for (_, _, fixed), value in zip(self._fixed.values(), values, strict=True):
                fixed.copy_(value)

    @contextmanager
    def deferring_checks(self) -> Iterator[None]:
        """Let the steps of the block note invalid values in `doubt`, instead of waiting for the GPU."""
        self.defers_checks = True
        try:
            yield
        finally:
            self.defers_checks = False

    def release(self) -> None:
        """Let go of the lane's tensors."""
        for name in ("_lane", *_SHARED_ATTRIBUTES):
            vars(self).pop(name, None)

    def fix(self, method: HookMethod | None, name: Hashable, read: Read) -> Tensor:
        """Return what `read` gives for the client's step, in a tensor that will hold it for all later clients."""
        place = None if method is None else (method.name, method.index)
        if (place, name) not in self._fixed:
            with self._on_main_stream():
                value = read(self._open_step(place))
            self._fixed[place, name] = place, read, value.clone()
        return self._fixed[place, name][2]

    def open_plain_step(self, step: Step) -> Step:
        """Return the step as the lane itself would give it."""
        plain = object.__new__(Step)
        plain.__dict__ = vars(step) | {"lane": self._lane}
        return plain

    def _open_step(self, place: tuple[str, int] | None) -> Step:
        method = next((one for one in _list_methods(self._lane) if (one.name, one.index) == place), None)
        step = object.__new__(Step)
        step.__dict__ = {"lane": self._lane, "row": self._row, "method": method}
        return step

    @contextmanager
    def _on_main_stream(self) -> Iterator[None]:
        # The lane creates each tensor at its first use, and the other slots read it too.
        own = torch.cuda.current_stream()
        with torch.cuda.stream(self._main):
            yield
        own.wait_stream(self._main)

    def to_tensor(self, array: Any) -> Tensor:
        """Return a constant of the data, such as its mean."""
        if id(array) not in self._constants:
            self._constants[id(array)] = array, self._copy_to_device(array)
        return self._constants[id(array)][1]

    def add_reports(self, rows: list[int], reports: Reports) -> None:
        for name, values in reports.items():
            # A replay overwrites its results.
            add_report(self.reports, name, values if name in self.reports else values.clone())


_SHARED_ATTRIBUTES = (
    *("clients", "adjustments", "rounds", "roles", "report_shapes", "runs_user_code", "_last_reported_step"),
    *("batch_hooks", "loss_hooks", "gradient_hooks", "changes_gradients", "replaces_gradient", "_unbatchable"),
    "has_fixed_entries",
)
