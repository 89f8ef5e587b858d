"""Choose the default batch size for evaluation (`evaluate.batch_size`).

The choice depends only on tensor shapes and the device type. It never depends on free memory, because the batch size
affects the rounding of the loss.
"""

from __future__ import annotations

from contextlib import suppress

import torch
from torch import Tensor, nn

from fedsim.models.modules import random_generators
from fedsim.models.modules.activation_memory import estimate_activation_bytes_per_example
from fedsim.models.modules.building import list_trainable_parameters
from fedsim.models.modules.restore_after_forward import add_noise_to_weights, restoring_module_tensors
from fedsim.models.modules.trial_run import TRIAL_SEED, trial_run

DEFAULT_BATCH_SIZE = 512
MAX_DEFAULT_BATCH_BYTES = 512 << 20
"""An evaluation batch has `DEFAULT_BATCH_SIZE` examples if they need at most this many bytes."""
CONVOLUTION_BATCH_SIZE = 128
"""The limit for a convolutional network on a CPU. Larger batches are no faster, and hosts share them less evenly."""
NATIVE_BATCH_SIZE = 2048
"""The size for a small MLP on the native kernel, whose outputs take little longer than the metrics of a batch."""
REDUCED_BATCH_BYTES = {"cpu": 64 << 20, "cuda": 512 << 20}
"""The bytes of an evaluation batch when examples are large. A few large examples already keep a CPU core busy."""


def choose_batch_size(example_bytes: int, device: str = "cpu") -> int:
    """Return the number of examples in an evaluation batch, given the bytes that one example needs.

    >>> choose_batch_size(10_000), choose_batch_size(2_000_000), choose_batch_size(100_000_000)
    (512, 33, 1)
    """
    if DEFAULT_BATCH_SIZE * example_bytes <= MAX_DEFAULT_BATCH_BYTES:
        return DEFAULT_BATCH_SIZE
    return max(1, REDUCED_BATCH_BYTES[torch.device(device).type] // example_bytes)


def measure_memory_per_example(module: nn.Module, x: Tensor) -> int:
    """Return the memory that evaluating one example needs for inputs, activations and outputs, measured on batch `x`.

    The module must be in eval mode. It is unchanged afterward.
    """
    with random_generators.restoring_generators(x.device), restoring_module_tensors(module):
        nbytes = estimate_activation_bytes_per_example(module, x.clone())
        if not x.is_floating_point():
            # Padding may be trimmed from token ids, so also measure rows of full length. A model may reject them.
            with suppress(Exception):
                nbytes = max(nbytes, estimate_activation_bytes_per_example(module, torch.ones_like(x)))
    return nbytes


def mixes_examples(module: nn.Module, x: Tensor) -> bool:
    """Whether the output for the first example of the batch `x` depends on the others, beyond rounding."""
    # The test set may begin with equal examples.
    others = 2 * x[1:] + 1 if x.is_floating_point() else x[:1].expand_as(x[1:])
    outputs = []
    with torch.no_grad(), trial_run(module, x.device):
        add_noise_to_weights(list_trainable_parameters(module))
        for batch in x.clone(), torch.cat([x[:1], others]):
            random_generators.seed_global_generators(TRIAL_SEED, x.device)
            # A model may reject made-up inputs.
            with suppress(Exception):
                outputs.append(module(batch)[0].float())
    # Trimmed padding changes the length of an output.
    if len(outputs) < 2 or outputs[0].shape != outputs[1].shape:
        return False
    return bool((outputs[0] - outputs[1]).norm() > 1e-3 * outputs[0].norm())
