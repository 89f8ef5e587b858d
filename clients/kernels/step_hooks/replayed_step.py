"""The step that hooks get while a kernel prepares a replay. Only some of its inputs can be replayed."""

from __future__ import annotations

from collections.abc import Callable, Hashable, Mapping
from operator import attrgetter
from typing import Any

import numpy as np
from torch import Tensor

from fedsim.clients.kernels.step_hooks.checks import HookMethod
from fedsim.clients.kernels.step_hooks.lane import LaneInputs
from fedsim.clients.kernels.step_hooks.step import LazyTensors, Step

Read = Callable[[Step], Tensor]
Place = tuple[str, int] | None
"""The name of a hook's method and the hook's position in the list, which are the same in every lane."""


def describe_hooks(lane: LaneInputs) -> Hashable:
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


def _list_methods(lane: LaneInputs) -> list[HookMethod]:
    return lane.batch_hooks + lane.loss_hooks + lane.gradient_hooks


def open_inputs(lane: LaneInputs, row: Any, place: Place) -> Step:
    """Return a step that has only a client's inputs for the round."""
    method = next((one for one in _list_methods(lane) if (one.name, one.index) == place), None)
    step = object.__new__(Step)
    step.__dict__ = {"lane": lane, "row": row, "method": method}
    return step


def describe_varying_read(name: str) -> str:
    """Return why a hook that reads this property of the step cannot be replayed."""
    return f"a hook reads step.{name}, which changes between steps"


def _fixed(name: str) -> Any:
    return property(lambda step: step.read_fixed(step.place, name, attrgetter(name)))


def _fixed_mapping(name: str) -> Any:
    def read(step: ReplayedStep) -> Mapping[str, Tensor]:
        def fix(key: str) -> Tensor:
            return step.read_fixed(step.place, (name, key), lambda plain: getattr(plain, name)[key])

        return LazyTensors({key: key for key in getattr(step._method.inputs, name)}, fix)

    return property(read)


def _varying(name: str) -> Any:
    return property(lambda step: step.read_varying(name), lambda step, value: vars(step).update({name: value}))


class ReplayedStep(Step):
    """A step whose subclass decides what happens when a hook reads an input."""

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

    @property
    def place(self) -> Place:
        return None if self.method is None else (self.method.name, self.method.index)

    def read_fixed(self, place: Place, name: Hashable, read: Read) -> Tensor:
        """Return a tensor that stays the same for a client's round. `read` takes it from `open_inputs`."""
        raise NotImplementedError

    def read_varying(self, name: str) -> Any:
        """Return a property that rules out a replay."""
        raise NotImplementedError

    def _zero_fixed_entries(self, gradient: Tensor) -> Tensor:
        if not self.lane.has_fixed_entries:
            return gradient
        return gradient.masked_fill(self.read_fixed(None, "fixed", _read_fixed_entries), 0.0)


def _read_fixed_entries(step: Step) -> Tensor:
    assert step.lane.fixed_entries is not None
    return step._take_row(step.lane.fixed_entries)
