"""Store a module's buffers, such as BatchNorm statistics, as a flat float32 vector that follows the parameters.

Buffers in float32 or a narrower float type are stored as they are. Integer, boolean and float64 buffers are stored as
the difference from their initial value, so that constants stay exact. An averaged integer is rounded when it is loaded.

Some buffers are not part of the model, and are reset to their initial values before each client trains:

- all buffers under `model.buffers: frozen`;
- buffers registered with `persistent=False`;
- constants that cannot be averaged: sparse tensors, and tensors with infinite or NaN entries, such as causal masks.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress

import torch
from torch import Tensor, nn

from fedsim.core import Buffers, ScenarioError
from fedsim.models.lora.factors import RESIDUAL_BUFFER_NAME
from fedsim.models.modules import torch_private
from fedsim.models.modules.module_attribute_backup import ModuleAttributeSnapshot
from fedsim.models.modules.restore_after_forward import are_tensors_equal, restoring_module_tensors

DIRECTLY_STORED_DTYPES = (torch.float32, torch.float16, torch.bfloat16)
"""The buffer dtypes whose values are stored directly, and not as a difference from their initial values."""
_WIDE_INTEGERS = (torch.int64, torch.uint64)
_CONSTANTS_ATTRIBUTE = "_fedsim_constant_buffers"
"""The attribute in which `mark_constant_buffers` lists a layer's constant buffers."""


def build_buffer_layout(module: nn.Module, mode: str) -> Buffers:
    """Return the names and shapes of the buffers, such as BatchNorm statistics, that are part of the model's state.

    `mode` is the scenario's setting `model.buffers`: `average`, `local` or `frozen`.
    """
    buffers = [(name, tensor) for name, _, _, tensor in _find_model_buffers(module, mode)]
    return Buffers(
        tuple(name for name, _ in buffers),
        tuple(tuple(tensor.shape) for _, tensor in buffers),
        tuple(0 if name.endswith(RESIDUAL_BUFFER_NAME) else tensor.element_size() for name, tensor in buffers),
        local=mode == "local",
        read_only=sum(tensor.numel() for name, tensor in buffers if name.endswith(RESIDUAL_BUFFER_NAME)),
    )


def mark_constant_buffers(module: nn.Module, mode: str, x: Tensor) -> None:
    """Exclude from aggregation the constant buffers of a module that cannot be averaged.

    A buffer cannot be averaged if it is sparse, or contains NaN or infinity. It counts as constant if a forward pass on
    the batch `x` leaves it unchanged. The module must be in training mode for this test. A buffer that changes, such as
    a running minimum that starts at infinity, is still aggregated.

    Raises
    ------
    ScenarioError : the forward pass changes a sparse buffer.
    """
    candidates = [
        (name, layer, key, tensor.detach().clone())
        for name, layer, key, tensor in _find_model_buffers(module, mode)
        if tensor.layout != torch.strided or (tensor.is_floating_point() and not tensor.isfinite().all())
    ]
    if not candidates:
        return
    attributes = ModuleAttributeSnapshot(module)
    with restoring_module_tensors(module), torch.no_grad():
        with suppress(Exception):  # A later check on real examples reports a forward pass that fails.
            module(x)
        changed = [
            (current := torch_private.get_buffers(layer)[key]) is None or not are_tensors_equal(current, initial)
            for _, layer, key, initial in candidates
        ]
    attributes.restore()
    for (name, layer, key, initial), changes in zip(candidates, changed, strict=True):
        if not changes:
            vars(layer)[_CONSTANTS_ATTRIBUTE] = (*vars(layer).get(_CONSTANTS_ATTRIBUTE, ()), key)
        elif initial.layout != torch.strided:
            raise ScenarioError(
                f"model.buffers: the forward pass changes the sparse buffer {name}, and sparse buffers cannot be "
                "averaged; use a dense tensor"
            )


def set_training_mode(module: nn.Module, mode: str) -> None:
    """Put a module into training mode. With `model.buffers: frozen`, normalization layers stay in evaluation mode."""
    module.train()
    if mode != "frozen":
        return
    for part in find_norm_layers_with_running_stats(module):
        part.eval()


def find_norm_layers_with_running_stats(module: nn.Module) -> list[nn.Module]:
    """Return the normalization layers that are in training mode and update running statistics."""
    return [part for part in module.modules() if part.training and _tracks_running_statistics(part)]


def _tracks_running_statistics(part: nn.Module) -> bool:
    # TorchScript replaces the class of a layer, but keeps its attributes.
    may_track = isinstance(part, torch_private.BatchOrInstanceNorm) or torch_private.is_torchscript(part)
    return may_track and bool(getattr(part, "track_running_stats", False))


@contextmanager
def evaluation_mode(parts: Sequence[nn.Module]) -> Iterator[None]:
    """Put layers into evaluation mode inside a `with` block, and restore their modes afterward."""
    before = [(module, module.training) for part in parts for module in part.modules()]
    for part in parts:
        part.eval()
    try:
        yield
    finally:
        restore_modes(before)


def restore_modes(modes: Iterable[tuple[nn.Module, bool]]) -> None:
    """Switch each (module, training) with its own `train`, which may do more than set the flag. Parents come first."""
    for module, training in modes:
        if module.training != training:
            module.train(training)
            # An override may refuse a mode in which the module has been.
            module.training = training


class ModuleBuffers:
    """Reads and writes a PyTorch module's buffers as one flat vector. The module must already be on its device."""

    def __init__(self, module: nn.Module, mode: str) -> None:
        self._stored = [
            (layer, key, tensor, tensor.clone()) for _, layer, key, tensor in _find_model_buffers(module, mode)
        ]
        stored_ids = {id(tensor) for _, _, tensor, _ in self._stored}
        others = (
            (layer, key, tensor) for _, layer, key, tensor in _iterate_buffers(module) if id(tensor) not in stored_ids
        )
        # PyTorch counts in-place writes in `_version`, which is cheaper to compare than a large table of values.
        self._others = [
            (layer, key, tensor, tensor.clone(), torch_private.get_version(tensor)) for layer, key, tensor in others
        ]
        self.sizes = {name: tensor.numel() for name, _, _, tensor in _find_model_buffers(module, mode)}
        self.size = sum(self.sizes.values())
        # Each batch normalization has such a counter, and converting them one by one would take most of the calls.
        self._counters = [k for k, (_, _, tensor, _) in enumerate(self._stored) if _is_counter(tensor)]
        self._initial_counts = _join([self._stored[k][3] for k in self._counters]) if self._counters else None

    @classmethod
    def from_module(cls, module: nn.Module, mode: str) -> ModuleBuffers | None:
        """Return an object that reads and writes a module's buffers, or None if the module has no buffers."""
        return cls(module, mode) if any(True for _ in module.buffers()) else None

    def read(self) -> Tensor:
        """Return the current values of the module's buffers as one flat float32 vector."""
        parts = self.list_tensors()
        counters = [k for k in self._counters if _is_counter(parts[k])]
        encoded = {}
        if self._initial_counts is not None and counters == self._counters:
            counts = _encode_buffer(_join([parts[k] for k in counters]), self._initial_counts)
            encoded = dict(zip(counters, counts.unbind(), strict=True))
        for k, (_, _, _, initial) in enumerate(self._stored):
            parts[k] = encoded[k] if k in encoded else _encode_buffer(parts[k], initial)
        return _join(parts) if parts else torch.zeros(0)

    def list_tensors(self) -> list[Tensor]:
        """Return the buffers that the flat vector holds."""
        tensors = []
        for layer, key, _, initial in self._stored:
            current = torch_private.get_buffers(layer)[key]
            if current is None or current.shape != initial.shape:
                raise ValueError(
                    f"the module replaced its buffer {key} with a tensor of another shape; a buffer must keep its shape"
                )
            tensors.append(current.detach() if current.requires_grad else current)
        return tensors

    def decode(self, index: int, rows: Tensor) -> Tensor:
        """Convert a module buffer, such as a BatchNorm mean, from flat float32 values back to its shape and dtype.

        `index` is the buffer's position in the list of the module's buffers. `rows` holds the buffer's flat values,
        with one row per client.
        """
        initial = self._stored[index][3]
        return _decode_buffer(rows.reshape(-1, *initial.shape), initial)

    def encode(self, index: int, values: Tensor) -> Tensor:
        """The inverse of `decode`."""
        return _encode_buffer(values, self._stored[index][3]).reshape(len(values), -1)

    def find_changed_buffers(self, before: Tensor) -> list[str]:
        """Return the names of the module's buffers that have changed since they were saved in the flat vector `before`.

        Buffers that the vector omits, such as non-persistent ones, are compared with their initial values.
        """
        parts = torch.split(before, [initial.numel() for _, _, _, initial in self._stored])
        differs = [
            _differs(torch_private.get_buffers(layer)[key], _decode_buffer(part.view(initial.shape), initial))
            for (layer, key, _, initial), part in zip(self._stored, parts, strict=True)
        ]
        # A GPU answers once for all buffers.
        answers = torch.stack(differs).tolist() if differs else []
        changed = [key for (_, key, _, _), answer in zip(self._stored, answers, strict=True) if answer]
        return changed + [
            key
            for layer, key, tensor, _, version in self._others
            if torch_private.get_buffers(layer)[key] is not tensor or torch_private.get_version(tensor) != version
        ]

    def load(self, vector: Tensor) -> None:
        """Set the module's buffers from a flat vector. Buffers that are not in the vector get their initial values."""
        parts = torch.split(vector, [initial.numel() for _, _, _, initial in self._stored])
        with torch.no_grad():
            floats = []
            for k, ((layer, key, tensor, initial), part) in enumerate(zip(self._stored, parts, strict=True)):
                torch_private.get_buffers(layer)[key] = tensor  # The module may have replaced the tensor.
                if tensor.dtype == torch.float32:
                    floats.append((tensor, part if initial.ndim == 1 else part.view(initial.shape)))
                elif k not in self._counters:
                    tensor.copy_(_decode_buffer(part.view(initial.shape), initial))
            if floats:
                torch_private.foreach_copy_(*zip(*floats, strict=True))
            if self._initial_counts is not None:
                counts = _decode_buffer(torch.cat([parts[k] for k in self._counters]), self._initial_counts)
                torch_private.foreach_copy_([self._stored[k][2] for k in self._counters], counts.unbind())
            for index, (layer, key, tensor, initial, version) in enumerate(self._others):
                if torch_private.get_buffers(layer)[key] is not tensor or torch_private.get_version(tensor) != version:
                    torch_private.get_buffers(layer)[key] = tensor
                    tensor.copy_(initial)
                    self._others[index] = (layer, key, tensor, initial, torch_private.get_version(tensor))


def _is_counter(tensor: Tensor) -> bool:
    return tensor.dtype == torch.int64 and not tensor.ndim


def _join(tensors: Sequence[Tensor]) -> Tensor:
    flat = torch_private.flatten_tensors(tensors)
    return flat.clone() if len(tensors) == 1 else flat


def _encode_buffer(current: Tensor, initial: Tensor) -> Tensor:
    """Convert a module's buffer to float32, so that it can be aggregated.

    Integer and float64 values may not fit into float32 exactly. For such a buffer, the result is the change since its
    initial value. A buffer that never changes is then encoded as zero, and loses no precision.
    """
    if current.dtype in DIRECTLY_STORED_DTYPES:
        return current.float()
    if current.dtype == initial.dtype and current.dtype in _WIDE_INTEGERS:  # float64 is exact only up to 2^53.
        return (current.view(torch.int64) - initial.view(torch.int64)).float()
    return (current.double() - initial.double()).float()


def _differs(current: Tensor | None, saved: Tensor) -> Tensor:
    if current is None or current.shape != saved.shape:
        return saved.new_ones((), dtype=torch.bool)
    return (current.detach() != saved).any()


def _decode_buffer(part: Tensor, initial: Tensor) -> Tensor:
    """Convert a module's buffer from the float32 form in which it is aggregated back to its original dtype.

    For an integer or float64 buffer, the float32 form holds only the change since the buffer's initial value. This
    function adds the initial value back.
    """
    if initial.dtype in DIRECTLY_STORED_DTYPES:
        return part.to(initial.dtype)
    if initial.dtype in _WIDE_INTEGERS:
        # Only the lowest bit goes through float64, so that a tie still rounds to the even integer.
        odd = initial.view(torch.int64) & 1
        return (initial.view(torch.int64) - odd + (odd + part.double()).round().long()).view(initial.dtype)
    value = initial.double() + part.double()
    return (value if initial.dtype.is_floating_point else value.round()).to(initial.dtype)


def _find_model_buffers(module: nn.Module, mode: str) -> Iterator[tuple[str, nn.Module, str, Tensor]]:
    """Yield the buffers that are part of the model's state, such as BatchNorm statistics.

    Each item is (full name, layer, attribute name, tensor).
    """
    # FedEx-LoRA's change to a pretrained weight is part of the model in every mode, and comes last.
    for name, layer, key, tensor in sorted(
        _iterate_buffers(module), key=lambda entry: entry[2] == RESIDUAL_BUFFER_NAME
    ):
        if mode == "frozen" and key != RESIDUAL_BUFFER_NAME:
            continue
        is_saved = key not in torch_private.get_unsaved_buffer_names(layer)
        if is_saved and key not in vars(layer).get(_CONSTANTS_ATTRIBUTE, ()):
            if tensor.is_complex():
                raise ScenarioError(
                    f"model.buffers: the buffer {name} is complex and cannot be averaged; use `buffers: frozen`"
                )
            yield name, layer, key, tensor


def _iterate_buffers(module: nn.Module) -> Iterator[tuple[str, nn.Module, str, Tensor]]:
    """Yield (full name, layer, attribute name, tensor) for every buffer of a module, once each and in order."""
    seen: set[int] = set()
    for path, layer in module.named_modules():
        for key, tensor in torch_private.get_buffers(layer).items():
            if tensor is not None and id(tensor) not in seen:
                seen.add(id(tensor))
                yield f"{path}.{key}" if path else key, layer, key, tensor
