"""List the operations of a step, to find out whether a replay can stand for it."""

from __future__ import annotations

import warnings
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager
from typing import Any

import torch
from torch import Tensor

from fedsim.clients.kernels.custom_model_check import summarize_error
from fedsim.clients.kernels.step_hooks.checks import is_interruption
from fedsim.models.modules import torch_private

Operations = list[tuple[str, ...]]
DIFFERS = "its operations differ between two steps, or between two copies of the model"
REPLAY_DIFFERS = "a replay has given another result than the eager step"
_WAITS = "the step reads a value from the GPU or sends one, as `.item()`, a branch on a tensor or `torch.tensor` does"
_COPIES = "the step copies a tensor between the CPU and the GPU"


class NotReplayableError(Exception):
    """A replay could give another result than Python. The message says why."""


def rehearse(step: Callable[[], object], own: Sequence[Tensor]) -> Operations:
    """Run a step, and return its operations with their scalars and shapes. Its results may round differently.

    The model's `own` tensors are named by their position, so a faithful copy of the model gives the same list.
    """
    return record_operations(step, Recorder(own), _refusing_waits())


def record_operations(step: Callable[[], object], recorder: Recorder, guard: AbstractContextManager[Any]) -> Operations:
    """Run a step under a recorder, and under a `guard` that raises an error if Python reads a tensor's values."""
    try:
        with guard, recorder:
            step()
    except Exception as error:
        if is_interruption(error):
            raise
        cause = _WAITS if "synchroniz" in str(error) else f"recording the step fails: {summarize_error(error)}"
        recorder.obstacle = recorder.obstacle or cause
    if recorder.obstacle is not None:
        raise NotReplayableError(recorder.obstacle)
    return recorder.operations


@contextmanager
def _refusing_waits() -> Iterator[None]:
    # A wait during a capture would leave CUDA's allocator and generator in a broken state.
    before = torch.cuda.get_sync_debug_mode()
    with warnings.catch_warnings(action="ignore"):  # PyTorch calls this mode a prototype.
        torch.cuda.set_sync_debug_mode("error")
    try:
        yield
    finally:
        torch.cuda.set_sync_debug_mode(before)


class Recorder(torch_private.TorchDispatchMode):  # type: ignore[no-untyped-call]
    """Lists the operations that PyTorch runs, and notes an obstacle to their replay."""

    def __init__(self, own: Sequence[Tensor]) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self.operations: Operations = []
        self.obstacle: str | None = None
        self._positions = {_get_address(tensor): position for position, tensor in enumerate(own)}
        self._positions.pop(0, None)

    @classmethod
    def _should_skip_dynamo(cls) -> bool:
        # Otherwise the first operation imports the compiler.
        return False

    def __torch_dispatch__(
        self, func: Any, types: object, args: Sequence[Any] = (), kwargs: Mapping[str, Any] | None = None
    ) -> Any:
        inputs = list(flatten_arguments([*args, *(kwargs or {}).values()]))
        tensors = [value for value in inputs if isinstance(value, Tensor)]
        name = func.overloadpacket.__name__
        if name in ("_to_copy", "copy_"):
            devices = {tensor.device.type for tensor in tensors}
            devices |= {value.type for value in inputs if isinstance(value, torch.device)}
            if len(devices) > 1:
                self.obstacle = _COPIES
        if any(tensor.layout != torch.strided for tensor in tensors):
            self.obstacle = "the step has a sparse tensor"
        elif name != "detach":
            self.operations.append((name, *map(self._describe, inputs)))
        return func(*args, **(kwargs or {}))

    def _describe(self, value: Any) -> str:
        if not isinstance(value, Tensor):
            return repr(value)
        if value.is_cpu and not value.ndim:
            return repr(value.item())
        return f"{value.dtype} {value.shape} {value.stride()} {self._positions.get(_get_address(value))}"


def _get_address(tensor: Tensor) -> int:
    return tensor.untyped_storage().data_ptr() if tensor.layout == torch.strided else 0


def flatten_arguments(values: Sequence[Any]) -> Iterator[Any]:
    """Yield an operation's arguments, with the entries of a list in its place."""
    for value in values:
        if isinstance(value, list | tuple):
            yield from value
        else:
            yield value
