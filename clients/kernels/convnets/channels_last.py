"""Run code that was written for contiguous images in the channels-last memory format, where that is safe."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.overrides import TorchFunctionMode


class ChannelsLastAdapter(TorchFunctionMode):
    """Inside a `with` block, `view` copies where it would fail, and dropout draws the mask of a contiguous tensor.

    A write to such a copy does not reach the original, so the caller must compare the outputs of a trial batch.
    """

    def __torch_function__(
        self,
        func: Callable[..., Any],
        types: Collection[type],
        args: Sequence[Any] = (),
        kwargs: Mapping[str, Any] | None = None,
    ) -> Any:
        """Run a call, adapted if its result would depend on the memory format."""
        kwargs = kwargs or {}
        if func in (Tensor.view, Tensor.view_as) and not args[0].is_contiguous():
            try:
                return func(*args, **kwargs)
            except RuntimeError:
                return func(args[0].contiguous(), *args[1:], **kwargs)
        if func is functional.dropout and kwargs["training"] and not (x := args[0]).is_contiguous():
            mask = functional.dropout(torch.ones(x.shape, dtype=x.dtype), kwargs["p"])
            return x.mul_(mask) if kwargs["inplace"] else x * mask
        return func(*args, **kwargs)


def to_channels_last(x: Tensor) -> Tensor:
    """Return a batch of images in the channels-last memory format, with matching strides even for a single channel."""
    return x.to(memory_format=torch.channels_last)


def may_module_crash_in_channels_last(module: nn.Module) -> bool:
    """Return whether a module has a convolution for which oneDNN may access invalid memory in the channels-last format.

    - A strided 1x1 convolution whose channels do not fill whole SIMD vectors, of up to 16 values, overruns a buffer.
      That corrupts the weight gradient or ends the process; see https://github.com/uxlfoundation/oneDNN/issues/6035.
    - A convolution with both stride and dilation along one axis ends the process on very narrow images.
    """
    layers = (part for part in module.modules() if isinstance(part, nn.Conv2d | nn.ConvTranspose2d))
    return any(_may_crash_in_channels_last(part.weight, part.stride, part.dilation) for part in layers)


def _may_crash_in_channels_last(weight: Tensor, stride: int | Sequence[int], dilation: int | Sequence[int]) -> bool:
    """Apply the test of `may_module_crash_in_channels_last` to one convolution."""
    strides = _as_pair(stride)
    overruns = max(strides) > 1 and set(weight.shape[2:]) == {1} and weight.shape[1] % 16 != 0
    return overruns or any(min(pair) > 1 for pair in zip(strides, _as_pair(dilation), strict=True))


class ChannelsLastCrashDetector(TorchFunctionMode):
    """Detects convolution calls inside a `with` block that could crash oneDNN in the channels-last memory format.

    Unlike `may_module_crash_in_channels_last`, which inspects layers, this also sees direct calls of `F.conv2d`.
    """

    has_unsafe_call = False

    def __torch_function__(
        self,
        func: Callable[..., Any],
        types: Collection[type],
        args: Sequence[Any] = (),
        kwargs: Mapping[str, Any] | None = None,
    ) -> Any:
        """Run a PyTorch call, and record whether it is a convolution that is unsafe in the channels-last format."""
        if func is torch.conv2d or func is torch.conv_transpose2d:
            last = ("dilation",) if func is torch.conv2d else ("output_padding", "groups", "dilation")
            arguments = dict(zip(("input", "weight", "bias", "stride", "padding", *last), args, strict=False))
            arguments |= kwargs or {}
            self.has_unsafe_call |= _may_crash_in_channels_last(
                arguments["weight"], arguments.get("stride", 1), arguments.get("dilation", 1)
            )
        return func(*args, **(kwargs or {}))


def _as_pair(value: int | Sequence[int]) -> tuple[int, int]:
    """Convert a layer option such as the stride to a (height, width) pair. A single integer applies to both."""
    return (value, value) if isinstance(value, int) else (value[0], value[-1])
