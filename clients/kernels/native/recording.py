"""Run a client's step with its hooks onto a tape, and leave the client as it was."""

from __future__ import annotations

from collections.abc import Callable, Hashable, Sequence
from functools import partial
from operator import attrgetter
from typing import Any, NamedTuple

from torch import Tensor

from fedsim.clients.kernels.graphs.rehearsal import record_operations
from fedsim.clients.kernels.native.arrays import Floats
from fedsim.clients.kernels.native.direct_model import DirectModel, Weights
from fedsim.clients.kernels.native.tape import MODEL, STEP, RefusingReads, Tape, Value
from fedsim.clients.kernels.step_hooks.checks import is_finite
from fedsim.clients.kernels.step_hooks.replayed_step import (
    Place,
    Read,
    ReplayedStep,
    describe_varying_read,
    open_inputs,
)
from fedsim.clients.kernels.step_hooks.step import Step


class NotFiniteError(Exception):
    """A replay has met NaN or infinity where the step checks for them. Only the hooks themselves can say why."""


class Recording(NamedTuple):
    """A tape whose outputs are the loss, the gradient and the reports."""

    tape: Tape
    outputs: list[Value | Tensor]
    report_names: list[str]


def record_step(step: Step, model: DirectModel) -> Recording:
    """Raise NotReplayableError if a replay cannot stand for the step."""
    tape = Tape()
    # A hook may change the batch without an operation, as `requires_grad_` does.
    step = step.copy_with(x=step.x.clone(), y=step.y.clone())
    tape.add_input("x", attrgetter("x"), STEP, step.x)
    tape.add_input("y", attrgetter("y"), STEP, step.y)
    tape.add_input("params", attrgetter("own_params"), MODEL, model.own_params)
    recorded_model = object.__new__(_RecordedModel)
    recorded_model.__dict__ = vars(model) | {"tape": tape, "descends": False, "examples": None, "_x": step.x}
    vars(recorded_model).pop("_own_weights", None)
    recorded = object.__new__(_RecordedStep)
    recorded.__dict__ = vars(step) | {"tape": tape, "reports": {}, "get_model": lambda: recorded_model}
    outputs: list[Value | Tensor] = []

    def run() -> None:
        results = recorded.compute_gradient(step.lane.gradient_hooks)
        outputs.extend(tape.record_outputs([*results, *recorded.reports.values()]))
        tape.operations.append(tuple(recorded.reports))

    record_operations(run, tape, RefusingReads(tape))
    return Recording(tape, outputs, list(recorded.reports))


class _RecordedStep(ReplayedStep):
    tape: Tape

    def read_fixed(self, place: Place, name: Hashable, read: Read) -> Tensor:
        return self.tape.add_steady_input((place, name), partial(_read_input, place, read), self)

    def read_varying(self, name: str) -> Any:
        raise self.tape.refuse(describe_varying_read(name))

    def _may_be_invalid(self, tensors: Sequence[Tensor]) -> bool:
        for tensor in tensors:
            self.tape.call(_require_finite, None, tensor)
        return False


def _read_input(place: Place, read: Read, step: Step) -> Tensor:
    return read(open_inputs(step.lane, step.row, place))


def _require_finite(model: object, tensor: Tensor) -> None:
    if not is_finite(tensor):
        raise NotFiniteError


class _RecordedModel(DirectModel):
    """Puts each call of the library on the tape. Any other way to the library reads values, which the tape refuses."""

    tape: Tape

    def _make_leaves(self, params: Tensor) -> Weights:
        with self.tape.paused():
            weights = super()._make_leaves(params)
            self.tape.forbid(weights.head.values())
        return weights

    def _run_pass(self, run: Callable[..., list[Floats]], *arguments: Any) -> list[Tensor]:
        params, x, *buffers = arguments
        if any(buffers):
            raise self.tape.refuse("a hook runs the model with other buffers")
        results: list[Tensor] = self.tape.call(
            _run_frozen_pass if buffers else run, self, params, x, returns_arrays=True
        )
        return results

    def finish_gradient(self, gradients: Sequence[Tensor | None]) -> Tensor:
        gradient: Tensor = self.tape.call(DirectModel.finish_gradient, self, gradients)
        return gradient

    def differentiate_task(self, x: Tensor, y: Tensor) -> tuple[Tensor, Tensor] | None:
        if not self.can_differentiate_task(x, y):
            return None
        results: tuple[Tensor, Tensor] = self.tape.call(_differentiate_task, self, self._params, x, y)
        return results


def _run_frozen_pass(model: DirectModel, params: Tensor, x: Tensor) -> list[Floats]:
    return model.run_frozen_pass(params, x, {}, may_have_changed=False)


def _differentiate_task(model: DirectModel, params: Tensor, x: Tensor, y: Tensor) -> tuple[Tensor, Tensor] | None:
    with model.holding(params):
        return DirectModel.differentiate_task(model, x, y)
