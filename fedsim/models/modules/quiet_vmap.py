"""`torch.func.vmap` as fedsim calls it: outside inference mode, and without a warning on which a user cannot act."""

from __future__ import annotations

import re
import warnings
from collections.abc import Callable
from contextlib import nullcontext, suppress
from typing import Any

import torch

_FILTER = ("ignore", re.compile("There is a performance drop"), UserWarning, None, 0)


def quiet_vmap(function: Callable[..., Any], in_dims: Any = 0) -> Callable[..., Any]:
    """Return the vectorized function. The warning about layers that run in a loop is ignored only while it runs."""
    batched = torch.func.vmap(function, in_dims)

    def call(*arguments: Any) -> Any:
        # `catch_warnings` would make Python forget which warnings it has shown, and repeat the user's at every step.
        filters: Any = warnings.filters
        filters.insert(0, _FILTER)
        try:
            # Before PyTorch 2.12, `torch.func.grad` returns zeros in inference mode.
            with torch.inference_mode(False) if torch.is_inference_mode_enabled() else nullcontext():
                return batched(*arguments)
        finally:
            # The user's code may have reset the filters.
            with suppress(ValueError):
                filters.remove(_FILTER)

    return call
