"""Estimate the memory that a forward pass needs while it runs, apart from what autograd saves."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence

import torch
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode
from torch.utils.weak import WeakIdKeyDictionary

LIVE_TENSORS = 3
"""The number of activations of the largest size that are assumed to exist at once: an operation's input, its output,
and a residual or a softmax."""


def estimate_activation_bytes_per_example(module: nn.Module, x: Tensor) -> int:
    """Estimate the bytes of memory per example that a forward pass on the batch `x` needs, even without gradients.

    The estimate is a fixed multiple of the size of the largest activation or output, because several activations exist
    at once. It depends only on tensor shapes, so it is the same on every machine.

    >>> estimate_activation_bytes_per_example(nn.Sequential(nn.Linear(5, 100), nn.Linear(100, 2)), torch.ones(2, 5))
    1200
    """
    with torch.no_grad(), _ActivationSizeRecorder(x) as recorder:
        output = module(x)
    # TorchScript hides its operations, so the output is counted separately.
    largest: int = max(recorder.largest, *map(_count_tensor_bytes, _find_nested_tensors([x, output])))
    return LIVE_TENSORS * -(-largest // len(x))


class _ActivationSizeRecorder(TorchFunctionMode):
    """Records the size of the largest activation in a forward pass, to estimate the memory that a batch needs.

    It ignores tensors that do not depend on the model's input, because they do not grow with the batch size.
    """

    def __init__(self, x: Tensor) -> None:
        super().__init__()
        self.largest = 0
        self._derived = WeakIdKeyDictionary({x: True})

    def __torch_function__(
        self,
        func: Callable[..., object],
        types: object,
        args: Sequence[object] = (),
        kwargs: Mapping[str, object] | None = None,
    ) -> object:
        result = func(*args, **(kwargs or {}))
        if any(tensor in self._derived for tensor in _find_nested_tensors([args, kwargs])):
            for tensor in _find_nested_tensors(result):
                self._derived[tensor] = True
                self.largest = max(self.largest, _count_tensor_bytes(tensor))
        return result


def _find_nested_tensors(value: object) -> Iterator[Tensor]:
    if isinstance(value, Tensor):
        yield value
    elif isinstance(value, Mapping | list | tuple):
        for item in value.values() if isinstance(value, Mapping) else value:
            yield from _find_nested_tensors(item)


def _count_tensor_bytes(tensor: Tensor) -> int:
    return tensor.numel() * tensor.element_size() if tensor.layout == torch.strided else 0
