"""The default of `evaluate.batch_size`.

It is a formula of shapes and of the device type, never of free memory, because it affects the last bits of the loss.
"""

from __future__ import annotations

from contextlib import suppress

import torch
from torch import Tensor, nn

from fedsim.models.modules import generators
from fedsim.models.modules.activations import measure_forward_bytes
from fedsim.models.modules.trial import restoring_module

USUAL_ROWS = 512
USUAL_BYTES = 512 << 20
"""An evaluation batch has `USUAL_ROWS` examples if they need at most this many bytes."""
REDUCED_BYTES = {"cpu": 64 << 20, "cuda": 512 << 20}
"""The bytes of an evaluation batch when examples are large. A few large examples already keep a CPU core busy."""


def choose_batch_size(example_bytes: int, device: str = "cpu") -> int:
    """Return the number of examples in an evaluation batch, given the bytes that one example needs.

    >>> choose_batch_size(10_000), choose_batch_size(2_000_000), choose_batch_size(100_000_000)
    (512, 33, 1)
    """
    if USUAL_ROWS * example_bytes <= USUAL_BYTES:
        return USUAL_ROWS
    return max(1, REDUCED_BYTES[torch.device(device).type] // example_bytes)


def measure_example_bytes(module: nn.Module, x: Tensor) -> int:
    """Return the bytes that one example needs for its inputs, activations and outputs, measured on a batch x (B, ...).

    The module is in eval mode, and is unchanged afterward.
    """
    with generators.restoring_generators(x.device), restoring_module(module):
        found = measure_forward_bytes(module, x.clone())
        if not x.is_floating_point():
            # Padding may be trimmed from token ids, so also measure rows of full length. A model may reject them.
            with suppress(Exception):
                found = max(found, measure_forward_bytes(module, torch.ones_like(x)))
    return found
