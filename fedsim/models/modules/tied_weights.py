"""Tied weights: layers registered under several names, and tensors that are views of the same memory."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor, nn
from torch.func import functional_call

from fedsim.models.modules import torch_private


def call_with_parameters(module: nn.Module, parameters: Mapping[str, Tensor], x: Tensor) -> Any:
    """Return `module(x)`, computed with the given parameter values instead of the module's own.

    `parameters` uses the names of the parameters or buffers. The module is unchanged afterward.
    """
    if torch_private.is_torchscript(module):  # functional_call accepts TorchScript only as a submodule.
        return call_with_parameters(
            nn.Sequential(module), {f"0.{name}": value for name, value in parameters.items()}, x
        )
    # If a layer is registered under several names, `functional_call` would replace its parameters several times, and
    # then restore the wrong ones. Each parameter is therefore replaced only once.
    tensors = (*module.named_parameters(), *module.named_buffers())
    replacements = {id(value): parameters[name] for name, value in tensors if name in parameters}
    slots = {
        f"{path}.{key}" if path else key: replacements[id(value)]
        for path, layer in module.named_modules()
        for key, value in (*torch_private.get_parameters(layer).items(), *torch_private.get_buffers(layer).items())
        if id(value) in replacements
    }
    return functional_call(module, slots, (x,), tie_weights=False)


def find_tensors_sharing_memory(module: nn.Module) -> list[list[tuple[str, Tensor]]]:
    """Find a module's trainable parameters that share memory with another parameter or buffer.

    Return one list of (name, tensor) pairs for each group of tensors that share memory. A single `Parameter` object
    that two layers use is not reported. Neither are slices of one vector that do not overlap.

    >>> module = nn.Sequential(nn.Linear(3, 2), nn.Linear(2, 3))
    >>> module[1].weight = nn.Parameter(module[0].weight.T)
    >>> [[name for name, _ in group] for group in find_tensors_sharing_memory(module)]
    [['0.weight', '1.weight']]
    """
    by_storage: dict[int, list[tuple[str, Tensor]]] = defaultdict(list)
    for name, tensor in (*module.named_parameters(), *module.named_buffers()):
        if tensor.layout == torch.strided and tensor.numel():
            by_storage[tensor.untyped_storage().data_ptr()].append((name, tensor))
    return [
        group
        for group in by_storage.values()
        if len(group) > 1
        and any(tensor.requires_grad for _, tensor in group)
        and _do_tensors_overlap_in_memory([t for _, t in group])
    ]


def _do_tensors_overlap_in_memory(tensors: list[Tensor]) -> bool:
    """Return whether any two of the tensors, which are views of one storage, overlap in memory."""
    used = torch.zeros(tensors[0].untyped_storage().nbytes(), dtype=torch.bool)
    for tensor in tensors:
        width = tensor.element_size()
        strides = [*(stride * width for stride in tensor.stride()), 1]
        occupied = used.as_strided((*tensor.shape, width), strides, tensor.storage_offset() * width)
        if occupied.any():
            return True
        occupied.fill_(True)
    return False


def move_module_to_device(module: nn.Module, device: torch.device) -> nn.Module:
    """Move a module to a device. Unlike with `module.to`, tensors that share memory still share it afterwards."""
    groups = [[(name, tensor.detach()) for name, tensor in group] for group in find_tensors_sharing_memory(module)]
    module.to(device)
    moved = dict((*module.named_parameters(), *module.named_buffers()))
    for group in groups:
        first_name, first = group[0]
        if moved[first_name].device == first.device:
            continue
        memory = torch.empty(0, dtype=torch.uint8, device=first.device).set_(first.untyped_storage()).to(device)
        for name, old in group:
            moved[name].data = memory.view(old.dtype).as_strided(old.shape, old.stride(), old.storage_offset())
    return module
