"""Let a custom loss with `takes_whole_output = True` see all that the model's `forward` returned.

Everything else in fedsim handles one tensor of logits, so the whole output travels as an attribute of that tensor.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import nullcontext
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from torch import Tensor

_ATTRIBUTE = "_fedsim_whole_output"


def takes_whole_output(loss: object) -> bool:
    """Return whether a loss needs the module's own output, which a kernel that replaces the module cannot give."""
    return getattr(loss, "takes_whole_output", False)


def attach_whole_output(logits: Tensor, output: Any) -> Tensor:
    """Return a view of the logits that carries the output from which they were selected."""
    import torch

    # The logits themselves would form a cycle with the output, which keeps the whole graph alive.
    view = logits.view_as(logits)
    device = logits.device.type
    precision = torch.get_autocast_dtype(device) if torch.is_autocast_enabled(device) else None
    setattr(view, _ATTRIBUTE, (output, precision))
    return view


def has_whole_output(logits: Tensor) -> bool:
    """Return whether the logits are only a part of what the loss reads."""
    return hasattr(logits, _ATTRIBUTE)


def call_with_whole_output(call: Callable[[Any, Tensor], Any], logits: Tensor, y: Tensor) -> Any:
    """Call a loss as a PyTorch loop would: on the whole output, and under the model's autocast."""
    import torch

    output, precision = getattr(logits, _ATTRIBUTE, (logits, None))
    with nullcontext() if precision is None else torch.autocast(logits.device.type, precision):
        result = call(output, y)
    return result.to(logits.dtype) if isinstance(result, torch.Tensor) else result
