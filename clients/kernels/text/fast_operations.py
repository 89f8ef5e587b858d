"""Replace some functions of PyTorch by faster ones, for any model on a CPU."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional
from torch.overrides import TorchFunctionMode

from fedsim.clients.kernels.text.dropout import attend, drop_out
from fedsim.clients.kernels.text.frozen_products import FrozenProducts, can_use_onednn


def use_fast_operations(
    device: torch.device, products: FrozenProducts, attention: Callable[..., Tensor] = attend
) -> AbstractContextManager[Any]:
    """Return a context in which this thread uses the faster functions."""
    return _FastOperations(products, attention) if device.type == "cpu" else nullcontext()


class _FastOperations(TorchFunctionMode):
    def __init__(self, products: FrozenProducts, attention: Callable[..., Tensor]) -> None:
        super().__init__()
        self._replacements: dict[Any, Callable[..., Tensor]] = {
            functional.dropout: drop_out,
            functional.scaled_dot_product_attention: attention,
        }
        if torch.backends.cpu.get_cpu_capability() == "AVX512" and can_use_onednn():
            self._replacements |= {functional.linear: products.linear, torch.addmm: products.addmm}

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        return self._replacements.get(func, func)(*args, **(kwargs or {}))
