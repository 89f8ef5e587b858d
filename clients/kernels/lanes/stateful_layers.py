"""Batch normalization and dropout for one client of a lane, whose batch may be padded.

Batch normalization takes its statistics from the real examples only. Dropout multiplies by masks that were drawn
beforehand, with the seeds and calls of the sequential kernel, so that a client gets the masks that it would get alone.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.overrides import TorchFunctionMode

from fedsim.models.modules import random_generators

_DROPOUTS = (functional.dropout, functional.dropout1d, functional.dropout2d, functional.dropout3d)


@dataclass(frozen=True)
class DropoutCall:
    """One use of dropout in a forward pass. `shape` leaves out the batch axis."""

    function: Callable[..., Tensor]
    p: float
    inplace: bool
    shape: tuple[int, ...]

    @classmethod
    def parse(cls, function: Callable[..., Any], args: Sequence[Any], kwargs: dict[str, Any]) -> DropoutCall | None:
        """Describe an intercepted call, or return None if it draws no dropout mask."""
        if function not in _DROPOUTS or not kwargs["training"] or not kwargs["p"]:
            return None
        return cls(function, kwargs["p"], kwargs["inplace"], tuple(args[0].shape[1:]))

    def draw_mask(self, ones: Tensor) -> Tensor:
        """Return the factors for one batch. On a GPU, the draws depend on `inplace`."""
        return self.function(ones.clone() if self.inplace else ones, self.p, True, self.inplace)


@dataclass(frozen=True)
class LaneLayers:
    """What a model with batch normalization or dropout needs in order to train in lanes.

    Attributes
    ----------
    buffers : the names of the buffers that batch normalization updates.
    dropouts : the uses of dropout in a forward pass, in order.
    unused : the indices of the trainable parameters that get no gradient.
    """

    buffers: tuple[str, ...]
    dropouts: tuple[DropoutCall, ...]
    unused: frozenset[int]

    def draw_masks(self, keys: Sequence[int], sizes: Sequence[int], width: int, device: torch.device) -> list[Tensor]:
        """Return the masks (clients, width, ...) of each dropout, from the clients' seeds and batch sizes."""
        if not self.dropouts:
            return []
        ones = [torch.ones((width, *call.shape), dtype=torch.float32, device=device) for call in self.dropouts]
        parts: list[list[Tensor]] = [[] for _ in self.dropouts]
        for key, size in zip(keys, sizes, strict=True):
            random_generators.seed_global_generators(key, device)
            for call, full, rows in zip(self.dropouts, ones, parts, strict=True):
                rows += [call.draw_mask(full[:size]), full[size:]]
        return [torch.unflatten(torch.cat(rows), 0, (len(keys), width)) for rows in parts]


def list_batch_norm_buffers(module: nn.Module) -> tuple[str, ...]:
    """Return the names of the buffers that PyTorch's own batch normalization layers update."""
    return tuple(
        name
        for prefix, layer in module.named_modules()
        if type(layer) in (nn.BatchNorm1d, nn.BatchNorm2d, nn.BatchNorm3d) and layer.training
        for name, _ in layer.named_buffers(prefix)
    )


class DropoutRecorder(TorchFunctionMode):
    """Lists the uses of dropout inside a `with` block."""

    def __init__(self) -> None:
        super().__init__()
        self.calls: list[DropoutCall] = []

    def __torch_function__(
        self, func: Callable[..., Any], types: Any, args: Sequence[Any] = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        if (call := DropoutCall.parse(func, args, kwargs or {})) is not None:
            self.calls.append(call)
        return func(*args, **(kwargs or {}))


class PaddedBatchMode(TorchFunctionMode):
    """Replaces batch normalization and dropout in one client's forward pass.

    Parameters
    ----------
    scale : (batch,) 1 / batch size for a real example, and 0 for padding.
    masks : the client's mask for each of `dropouts`.
    is_single : whether the batch has one example and must use the running statistics. None means that it does not.
    """

    def __init__(
        self, scale: Tensor, dropouts: Sequence[DropoutCall], masks: Sequence[Tensor], is_single: Tensor | None
    ) -> None:
        super().__init__()
        self._scale = scale[:, None]
        self._is_single = is_single
        self._is_real = self._scale.sign()
        self._size = self._is_real.sum()
        self._masks = zip(dropouts, masks, strict=True)

    def __torch_function__(
        self, func: Callable[..., Any], types: Any, args: Sequence[Any] = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        kwargs = kwargs or {}
        if func is functional.batch_norm and kwargs["training"]:
            return self._normalize(*args, **kwargs)
        if (call := DropoutCall.parse(func, args, kwargs)) is None:
            return func(*args, **kwargs)
        expected, mask = next(self._masks, (None, None))
        if mask is None or call != expected or args[0].shape != mask.shape:
            raise ValueError("the model's use of dropout depends on the batch; set client.lane to 1")
        return args[0].mul_(mask) if call.inplace else args[0] * mask

    def _normalize(
        self,
        x: Tensor,
        running_mean: Tensor | None,
        running_var: Tensor | None,
        weight: Tensor | None,
        bias: Tensor | None,
        training: bool,
        momentum: float,
        eps: float,
    ) -> Tensor:
        if len(x) != len(self._scale):
            raise ValueError("the first axis of a batch normalization's input is not the batch")
        values = x.reshape(*x.shape[:2], -1)
        is_single = self._is_single
        mean = (values.mean(2) * self._scale).sum(0)
        if is_single is not None and running_mean is not None:
            mean = torch.where(is_single, running_mean, mean)
        centered = values - mean[:, None]
        variance = ((centered * centered).mean(2) * self._scale).sum(0)
        if running_mean is not None and running_var is not None:
            count = self._size * values.shape[2]
            unbiased = variance.detach() * (count / (count - 1))
            if is_single is not None:
                variance = torch.where(is_single, running_var, variance)
                unbiased = torch.where(is_single, running_var, unbiased)
            running_mean.add_(mean.detach() - running_mean, alpha=momentum)
            running_var.add_(unbiased - running_var, alpha=momentum)
        gain = (variance + eps).rsqrt()
        # Padding becomes 0, because a small variance could make it overflow.
        gain = (gain if weight is None else gain * weight) * self._is_real
        output = centered * gain[:, :, None]
        return (output if bias is None else output + bias[:, None]).view(x.shape)
