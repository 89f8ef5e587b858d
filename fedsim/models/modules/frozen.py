"""A hash of the tensors that a run depends on but does not store in its checkpoints."""

from __future__ import annotations

from collections.abc import Iterator
from hashlib import sha256

import torch
from torch import Tensor, nn

from fedsim.core import Layout
from fedsim.models.modules.buffers import AS_IT_IS


def frozen_sha256(module: nn.Module, layout: Layout) -> str | None:
    """Return the SHA-256 of the frozen tensors of a newly built module, or None if it has no such tensors.

    A module may load these tensors from a file or a model hub that the scenario does not mention.
    """
    tensors = dict(_frozen(module, layout))
    digest = sha256()
    for name, tensor in sorted(tensors.items()):
        digest.update(f"{name} {tensor.dtype} {tuple(tensor.shape)}\n".encode())
        for part in _dense_parts(tensor.detach().cpu()):
            digest.update(part.reshape(-1).contiguous().view(torch.uint8).numpy().data)
    return digest.hexdigest() if tensors else None


def _frozen(module: nn.Module, layout: Layout) -> Iterator[tuple[str, Tensor]]:
    """Yield frozen parameters, buffers whose initial values matter in every round, and plain tensor attributes."""
    yield from ((name, value) for name, value in module.named_parameters() if not value.requires_grad)
    for name, value in module.named_buffers():
        # Other types are stored as a difference from the initial value. BatchNorm's counter is not a weight.
        relative = value.dtype not in AS_IT_IS and not name.endswith("num_batches_tracked")
        if relative or name not in layout.buffers.names:
            yield name, value
    for path, layer in module.named_modules():
        for key, value in vars(layer).items():
            if isinstance(value, Tensor) and not value.requires_grad and not value.is_meta:
                yield f"{path}.{key}" if path else key, value


def _dense_parts(tensor: Tensor) -> tuple[Tensor, ...]:
    if tensor.layout != torch.strided:
        sparse = tensor.to_sparse_coo().coalesce()  # type: ignore[no-untyped-call]
        return sparse.indices(), sparse.values()
    return (tensor.dequantize() if tensor.is_quantized else tensor.resolve_conj().resolve_neg(),)
