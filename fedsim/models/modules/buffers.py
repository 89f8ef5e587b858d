"""A module's buffers as part of the model: one flat float32 vector (b,) that follows the parameters.

Buffers in float32 or a narrower float type are stored as they are. Integer, boolean and float64 buffers are stored as
the difference from their initial value, so that constants stay exact. An averaged integer is rounded when it is loaded.

Some buffers are not part of the model, and are reset to their initial values before each client trains:

- all buffers under `model.buffers: frozen`;
- buffers registered with `persistent=False`;
- constants that cannot be averaged: sparse tensors, and tensors with infinite or NaN entries, such as causal masks.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress

import torch
from torch import Tensor, nn
from torch.nn.modules.batchnorm import _NormBase

from fedsim.core import Buffers, ScenarioError
from fedsim.models.lora.factors import RESIDUAL
from fedsim.models.modules.attributes import AttributeSnapshot
from fedsim.models.modules.trial import are_tensors_equal, restoring_module

AS_IT_IS = (torch.float32, torch.float16, torch.bfloat16)
"""The types whose values are stored directly, and not as a difference."""
_WIDE_INTEGERS = (torch.int64, torch.uint64)
_CONSTANTS = "_fedsim_constant_buffers"
"""The attribute in which `mark_constants` lists a layer's constant buffers."""


def build_buffer_layout(module: nn.Module, mode: str) -> Buffers:
    """Return the layout of the buffers that are part of the model under `average`, `local` or `frozen`."""
    found = [(name, tensor) for name, _, _, tensor in _find_model_buffers(module, mode)]
    return Buffers(
        tuple(name for name, _ in found),
        tuple(tuple(tensor.shape) for _, tensor in found),
        tuple(0 if name.endswith(RESIDUAL) else tensor.element_size() for name, tensor in found),
        local=mode == "local",
        read_only=sum(tensor.numel() for name, tensor in found if name.endswith(RESIDUAL)),
    )


def mark_constants(module: nn.Module, mode: str, x: Tensor) -> None:
    """Exclude constant sparse and non-finite buffers from the model. The module is in training mode.

    A forward pass on the batch `x` shows which of these buffers are constant. A running minimum that starts at
    infinity changes in that pass, so it remains part of the model.

    Raises
    ------
    ScenarioError : the forward pass changes a sparse buffer.
    """
    candidates = [
        (name, owner, key, tensor.detach().clone())
        for name, owner, key, tensor in _find_model_buffers(module, mode)
        if tensor.layout != torch.strided or (tensor.is_floating_point() and not tensor.isfinite().all())
    ]
    if not candidates:
        return
    attributes = AttributeSnapshot(module)
    with restoring_module(module), torch.no_grad():
        with suppress(Exception):  # The trial on real examples reports a forward pass that fails.
            module(x)
        changed = [
            (now := owner._buffers[key]) is None or not are_tensors_equal(now, first)
            for _, owner, key, first in candidates
        ]
    attributes.put_back()
    for (name, owner, key, first), changes in zip(candidates, changed, strict=True):
        if not changes:
            vars(owner)[_CONSTANTS] = (*vars(owner).get(_CONSTANTS, ()), key)
        elif first.layout != torch.strided:
            raise ScenarioError(
                f"model.buffers: the forward pass changes the sparse buffer {name}, and sparse buffers cannot be "
                "averaged; use a dense tensor"
            )


def set_training_mode(module: nn.Module, mode: str) -> None:
    """Put a module into training mode. Under `frozen`, normalization layers keep using their running statistics."""
    module.train()
    for part in find_running_norm_layers(module) if mode == "frozen" else ():
        part.eval()


def find_running_norm_layers(module: nn.Module) -> list[nn.Module]:
    """Return the normalization layers that are in training mode and update running statistics."""
    return [part for part in module.modules() if part.training and _tracks_statistics(part)]


def _tracks_statistics(part: nn.Module) -> bool:
    # TorchScript replaces the class of a layer, but keeps its attributes.
    return isinstance(part, _NormBase | torch.jit.ScriptModule) and bool(getattr(part, "track_running_stats", False))


@contextmanager
def evaluation_mode(parts: Sequence[nn.Module]) -> Iterator[None]:
    """Put layers into evaluation mode for the duration of the block."""
    before = [(module, module.training) for part in parts for module in part.modules()]
    for part in parts:
        part.eval()
    try:
        yield
    finally:
        for module, training in before:
            module.training = training


class ModuleBuffers:
    """Reads and writes the buffers of one module as one vector. The module must already be on its device."""

    def __init__(self, module: nn.Module, mode: str) -> None:
        self._kept = [
            (owner, key, tensor, tensor.clone()) for _, owner, key, tensor in _find_model_buffers(module, mode)
        ]
        mine = {id(tensor) for _, _, tensor, _ in self._kept}
        others = ((owner, key, tensor) for _, owner, key, tensor in _iterate_buffers(module) if id(tensor) not in mine)
        # PyTorch counts in-place writes in `_version`, which is cheaper to compare than a large table of values.
        self._others = [(owner, key, tensor, tensor.clone(), tensor._version) for owner, key, tensor in others]
        self.size = sum(tensor.numel() for _, _, tensor, _ in self._kept)

    @classmethod
    def from_module(cls, module: nn.Module, mode: str) -> ModuleBuffers | None:
        """Return the buffers of a module, or None if it has no buffers at all."""
        return cls(module, mode) if any(True for _ in module.buffers()) else None

    def read(self) -> Tensor:
        """Return the current buffers, (b,) float32."""
        parts = []
        for owner, key, _, first in self._kept:
            now = owner._buffers[key]
            if now is None or now.shape != first.shape:
                raise ValueError(
                    f"the module replaced its buffer {key} with a tensor of another shape; a buffer must keep its shape"
                )
            parts.append(_encode(now.detach(), first).reshape(-1))
        return torch.cat(parts) if parts else torch.zeros(0)

    def decode(self, place: int, rows: Tensor) -> Tensor:
        """Return the values (C, *shape) that the entries (C, n) of the model's buffer number `place` represent."""
        first = self._kept[place][3]
        return _decode(rows.reshape(-1, *first.shape), first)

    def find_changed(self, before: Tensor) -> list[str]:
        """Return the names of the buffers that differ from `before` (b,), or from their initial values."""
        parts = torch.split(before, [first.numel() for _, _, _, first in self._kept])
        found = [
            key
            for (owner, key, _, first), part in zip(self._kept, parts, strict=True)
            if (now := owner._buffers[key]) is None
            or not torch.equal(now.detach(), _decode(part.view(first.shape), first))
        ]
        return found + [
            key
            for owner, key, tensor, _, version in self._others
            if owner._buffers[key] is not tensor or tensor._version != version
        ]

    def load(self, vector: Tensor) -> None:
        """Set the model's buffers from a vector (b,), and reset all other buffers to their initial values."""
        parts = torch.split(vector, [first.numel() for _, _, _, first in self._kept])
        with torch.no_grad():
            for (owner, key, tensor, first), part in zip(self._kept, parts, strict=True):
                owner._buffers[key] = tensor  # The module may have replaced the tensor.
                tensor.copy_(_decode(part.view(first.shape), first))
            for place, (owner, key, tensor, first, version) in enumerate(self._others):
                if owner._buffers[key] is not tensor or tensor._version != version:
                    owner._buffers[key] = tensor
                    tensor.copy_(first)
                    self._others[place] = (owner, key, tensor, first, tensor._version)


def _encode(now: Tensor, first: Tensor) -> Tensor:
    """Return the float32 entries that represent a buffer whose initial value is `first`."""
    if now.dtype in AS_IT_IS:
        return now.float()
    if now.dtype == first.dtype and now.dtype in _WIDE_INTEGERS:  # float64 is exact only up to 2^53.
        return (now.view(torch.int64) - first.view(torch.int64)).float()
    return (now.double() - first.double()).float()


def _decode(part: Tensor, first: Tensor) -> Tensor:
    """Return the buffer that float32 entries represent; the inverse of `_encode`."""
    if first.dtype in AS_IT_IS:
        return part.to(first.dtype)
    if first.dtype in _WIDE_INTEGERS:
        # Only the lowest bit goes through float64, so that a tie still rounds to the even integer.
        odd = first.view(torch.int64) & 1
        return (first.view(torch.int64) - odd + (odd + part.double()).round().long()).view(first.dtype)
    value = first.double() + part.double()
    return (value if first.dtype.is_floating_point else value.round()).to(first.dtype)


def _find_model_buffers(module: nn.Module, mode: str) -> Iterator[tuple[str, nn.Module, str, Tensor]]:
    """Yield (name, owner, key, tensor) for each buffer that is part of the model."""
    # The change of a LoRA base is part of the model in every mode, and comes last.
    for name, owner, key, tensor in sorted(_iterate_buffers(module), key=lambda found: found[2] == RESIDUAL):
        if mode == "frozen" and key != RESIDUAL:
            continue
        if key not in owner._non_persistent_buffers_set and key not in vars(owner).get(_CONSTANTS, ()):
            if tensor.is_complex():
                raise ScenarioError(
                    f"model.buffers: the buffer {name} is complex and cannot be averaged; use `buffers: frozen`"
                )
            yield name, owner, key, tensor


def _iterate_buffers(module: nn.Module) -> Iterator[tuple[str, nn.Module, str, Tensor]]:
    """Yield every buffer once, in the module's order."""
    seen: set[int] = set()
    for place, owner in module.named_modules():
        for key, tensor in owner._buffers.items():
            if tensor is not None and id(tensor) not in seen:
                seen.add(id(tensor))
                yield f"{place}.{key}" if place else key, owner, key, tensor
