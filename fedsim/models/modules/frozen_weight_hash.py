"""Hash a model's frozen tensors, which a run depends on but does not store in its checkpoints."""

from __future__ import annotations

from collections.abc import Iterator
from hashlib import sha256

import numpy as np
import torch
from torch import Tensor, nn

from fedsim.core import Layout
from fedsim.models.modules.buffers import DIRECTLY_STORED_DTYPES
from fedsim.models.modules.module_attribute_backup import BUILTIN_MODULE_ATTRIBUTES
from fedsim.plugins.variable_change_detection import is_instance_of_user_class


def compute_frozen_weights_sha256(module: nn.Module, layout: Layout) -> str | None:
    """Return the SHA-256 hash of the frozen tensors of a newly built module, or None if it has no such tensors.

    A module may load its frozen weights from a file or a model hub that the scenario does not mention. Comparing this
    hash lets fedsim notice when those weights have changed.
    """
    tensors = dict(_iterate_frozen_tensors(module, layout))
    digest = sha256()
    for name, tensor in sorted(tensors.items()):
        digest.update(f"{name} {tensor.dtype} {tuple(tensor.shape)}\n".encode())
        for part in _split_into_dense_tensors(tensor.detach().cpu()):
            digest.update(part.reshape(-1).contiguous().view(torch.uint8).numpy().data)
    return digest.hexdigest() if tensors else None


def _iterate_frozen_tensors(module: nn.Module, layout: Layout) -> Iterator[tuple[str, Tensor]]:
    """Yield the name and value of each module tensor that checkpoints do not save, such as a frozen parameter.

    The initial values of some buffers, and tensors in ordinary Python attributes, are yielded too.
    """
    yield from ((name, value) for name, value in module.named_parameters() if not value.requires_grad)
    for name, value in module.named_buffers():
        # Other types are stored as a difference from the initial value. BatchNorm's counter is not a weight.
        relative = value.dtype not in DIRECTLY_STORED_DTYPES and not name.endswith("num_batches_tracked")
        if relative or name not in layout.buffers.names:
            yield name, value
    seen: dict[int, object] = {id(item): item for item in (*module.modules(), *module.parameters(), *module.buffers())}
    for path, layer in module.named_modules():
        for key, value in vars(layer).items():
            if key not in BUILTIN_MODULE_ATTRIBUTES:
                yield from _find_tensors_in_plain_attributes(f"{path}.{key}" if path else key, value, seen)


def _find_tensors_in_plain_attributes(
    name: str, value: object, seen: dict[int, object]
) -> Iterator[tuple[str, Tensor]]:
    """Yield (name, tensor) for each tensor in an ordinary Python attribute of a module (not a parameter or buffer).

    The search looks inside lists, tuples, dicts, modules and instances of user classes. It also finds NumPy arrays.
    """
    # `seen` records the visited objects under their `id()`, so that no object is searched twice.
    if id(value) in seen or isinstance(value, str | int | float | None):
        return
    seen[id(value)] = value
    if isinstance(value, Tensor):
        # Other tensors that require grad are computed from the trainable parameters.
        if (isinstance(value, nn.Parameter) or not value.requires_grad) and not value.is_meta:
            yield name, value
    elif isinstance(value, np.ndarray):
        if value.dtype.kind in "biufc":
            # The array's own hash stands in for it, because a tensor would be a copy of a possibly huge mapped file.
            content = sha256(np.ascontiguousarray(value).reshape(-1).view(np.uint8).data).digest()
            yield f"{name} {value.dtype} {value.shape}", torch.tensor(list(content))
    elif isinstance(value, dict | list | tuple):
        items = value if isinstance(value, dict) else dict(enumerate(value))
        for index, (key, item) in enumerate(items.items()):
            # The text of other keys may contain a memory address.
            yield from _find_tensors_in_plain_attributes(f"{name}.{key if isinstance(key, str) else index}", item, seen)
    elif isinstance(value, nn.Module) or is_instance_of_user_class(value):
        yield from _find_tensors_in_plain_attributes(name, getattr(value, "__dict__", None), seen)


def _split_into_dense_tensors(tensor: Tensor) -> tuple[Tensor, ...]:
    if tensor.layout != torch.strided:
        sparse = tensor.to_sparse_coo().coalesce()  # type: ignore[no-untyped-call]
        return sparse.indices(), sparse.values()
    return (tensor.dequantize() if tensor.is_quantized else tensor.resolve_conj().resolve_neg(),)
