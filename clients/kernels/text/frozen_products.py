"""Products with weights that need no gradient, by oneDNN.

oneDNN uses AVX-512 whatever the run's branch of MKL is, and its results repeat too.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import cache
from typing import Any
from weakref import WeakValueDictionary

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn import functional

from fedsim.models.modules.torch_private import DisableTorchFunction, apply_onednn_linear, pack_onednn_weight

MIN_ONEDNN_WEIGHTS = 1 << 17
"""For a smaller matrix, preparing oneDNN's product takes longer than it saves."""
MAX_PACKED_BYTES = 400_000_000
"""The most that a process spends on copies of a model's frozen matrices in oneDNN's own layout."""

_View = tuple[int, tuple[int, ...], tuple[int, ...]]
"""A matrix's address, shape and strides."""


@dataclass(frozen=True)
class _Packed:
    original: Tensor
    """Holding it keeps its address from being reused."""
    matrix: Tensor


_packed_in_process: WeakValueDictionary[_View, _Packed] = WeakValueDictionary()
"""The modules of a process share their frozen weights, and so these copies."""


@cache
def can_use_onednn() -> bool:
    """Return whether this PyTorch has the private operators for oneDNN, and whether they give the plain product."""
    generator = torch.Generator().manual_seed(0)
    x, weight, bias = (torch.randn(shape, generator=generator) for shape in [(2, 3, 40), (24, 40), (24,)])
    try:
        products = [
            apply_onednn_linear(x, form, bias)
            for matrix in (weight, weight.T.contiguous().T)
            for form in (matrix, pack_onednn_weight(matrix))
        ]
        return all(torch.allclose(product, x @ weight.T + bias, atol=1e-4) for product in products)
    except (AttributeError, RuntimeError, TypeError):
        return False


class FrozenProducts:
    """`linear` and `addmm` for a module whose frozen parameters never change.

    A packed copy makes a product with a transposed matrix up to twice as fast, and another product a little faster. The
    model's size alone decides which copies are made, because they change the rounding.
    """

    def __init__(self, module: nn.Module) -> None:
        self._frozen = [weight for weight in module.parameters() if not weight.requires_grad]
        self._copies = MAX_PACKED_BYTES // max(1, sum(weight.nbytes for weight in self._frozen))
        self._packed: dict[_View, _Packed] = {}

    def linear(self, input: Tensor, weight: Tensor, bias: Tensor | None = None) -> Tensor:
        if not _suits_onednn(input, weight, bias):
            return functional.linear(input, weight, bias)
        output: Tensor = _FrozenLinear.apply(input, weight, bias, self._pack)  # type: ignore[no-untyped-call]
        return output

    def addmm(self, input: Tensor, mat1: Tensor, mat2: Tensor, **options: Any) -> Tensor:
        if options or not _suits_onednn(mat1, mat2.T, input):
            return torch.addmm(input, mat1, mat2, **options)
        return self.linear(mat1, mat2.T, input)

    def _pack(self, weight: Tensor) -> Tensor:
        """Return the matrix's packed copy, or the matrix itself if it gets none."""
        if self._copies < (2 if weight.is_contiguous() else 1):
            return weight
        address = weight.data_ptr()
        view = address, weight.shape, weight.stride()
        if view not in self._packed:
            if all(frozen.data_ptr() != address for frozen in self._frozen):
                return weight
            packed = _packed_in_process.get(view) or _Packed(weight.detach(), pack_onednn_weight(weight))
            self._packed[view] = _packed_in_process[view] = packed
        return self._packed[view].matrix


def _suits_onednn(input: Tensor, weight: Tensor, bias: Tensor | None) -> bool:
    if weight.ndim != 2 or weight.numel() < MIN_ONEDNN_WEIGHTS or input.ndim < 2 or not input.numel():
        return False
    if bias is not None and bias.shape != weight.shape[:1]:
        return False
    parameters = [weight] if bias is None else [weight, bias]
    if torch.is_autocast_enabled("cpu") or any(tensor.dtype != torch.float32 for tensor in (input, *parameters)):
        return False
    is_dense = weight.is_contiguous() or weight.T.is_contiguous()
    return is_dense and not (torch.is_grad_enabled() and any(tensor.requires_grad for tensor in parameters))


class _FrozenLinear(torch.autograd.Function):
    @staticmethod
    def forward(
        context: Any, input: Tensor, weight: Tensor, bias: Tensor | None, pack: Callable[[Tensor], Tensor]
    ) -> Tensor:
        context.weight = weight
        context.pack = pack
        # A view could not be changed in place later.
        return apply_onednn_linear(input, pack(weight), bias).detach()

    @staticmethod
    def backward(context: Any, *gradients: Tensor) -> tuple[Tensor, None, None, None]:
        # The fast operations are active, and would intercept each call.
        with DisableTorchFunction():
            return _multiply_nonzero_rows(gradients[0], context.pack(context.weight.T)), None, None, None


def _multiply_nonzero_rows(x: Tensor, weight: Tensor) -> Tensor:
    """A classifier reads one token of each text, so in its last layer, the other tokens have no gradient."""
    values = x.numpy()
    first_column = values[..., 0]
    if not 0 < np.count_nonzero(first_column) < first_column.size / 2:
        return apply_onednn_linear(x, weight, None)
    is_used = torch.from_numpy(values.any(axis=-1))
    product = x.new_zeros(*x.shape[:-1], weight.shape[0])
    product[is_used] = apply_onednn_linear(x[is_used], weight, None)
    return product
