"""Several tensors that compute as one, so that an optimizer's formula updates a whole model in a few calls to a GPU."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, cast

from torch import Tensor

from fedsim.models.modules import torch_private


class TensorList:
    """Applies an elementwise method of `Tensor`, such as `add_`, to each tensor. An argument may be such a list too.

    >>> import torch
    >>> ones = TensorList([torch.ones(1), torch.ones(2)])
    >>> [tensor.tolist() for tensor in (ones.mul_(3.0).add(ones, alpha=-0.5) / 3).tensors]
    [[0.5], [0.5, 0.5]]
    """

    def __init__(self, tensors: Sequence[Tensor]) -> None:
        self.tensors = tensors

    def __getattr__(self, name: str) -> Callable[..., TensorList]:
        operation = torch_private.find_foreach(name)

        def apply(*arguments: Any, **options: Any) -> TensorList:
            operands = (one.tensors if isinstance(one, TensorList) else one for one in arguments)
            results = operation(self.tensors, *operands, **options)
            return self if name.endswith("_") else TensorList(results)

        return apply

    def __truediv__(self, divisor: float) -> TensorList:
        return self.div(divisor)


def select_tensors(tensors: Sequence[Tensor], indices: Sequence[int]) -> Tensor:
    """Return one of the tensors, or several as a `TensorList`."""
    return tensors[indices[0]] if len(indices) == 1 else cast(Tensor, TensorList([tensors[k] for k in indices]))
