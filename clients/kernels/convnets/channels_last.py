"""Run code that was written for contiguous images on images in the channels-last memory format."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor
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
