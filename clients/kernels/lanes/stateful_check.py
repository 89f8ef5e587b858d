"""Decide whether a model with batch normalization or dropout trains in lanes on a GPU."""

from __future__ import annotations

import torch
from torch import Tensor, nn

from fedsim.clients.kernels.custom_model_check import summarize_error
from fedsim.clients.kernels.data_loading import LocalStepMinibatches
from fedsim.clients.kernels.kernel_selection import (
    LANE_BYTES,
    KernelChoice,
    count_clients_fitting_in_memory,
    estimate_client_bytes,
)
from fedsim.clients.kernels.lanes.stateful import StatefulLaneModel
from fedsim.clients.kernels.lanes.stateful_layers import DropoutRecorder, LaneLayers, list_batch_norm_buffers
from fedsim.clients.reproducible_numerics import without_tf32
from fedsim.core import LocalTrainingConfig
from fedsim.models import Model
from fedsim.models.modules import random_generators
from fedsim.models.modules.buffers import ModuleBuffers, build_buffer_layout, evaluation_mode
from fedsim.models.modules.building import list_trainable_parameters
from fedsim.models.modules.restore_after_forward import add_noise_to_weights, restoring_module_tensors
from fedsim.models.modules.torch_private import compute_gradients
from fedsim.system.memory_limit import is_allocation_error
from fedsim.task import Loss

MAX_CLIENT_BYTES = 256 << 20
"""A client that needs more memory keeps a GPU busy by itself."""
MIN_CLIENTS = 2
"""With dropout, a step of a lane takes as many operations as the plain steps of up to this many clients."""
MIN_BATCH_NORM_CLIENTS = 3
"""The same with batch normalization, which is not fused in a lane."""
_TRIAL_SEED = 1


def choose_stateful_lanes(
    choice: KernelChoice, config: Model, work: LocalTrainingConfig, module: nn.Module, loss: Loss, x: Tensor, y: Tensor
) -> KernelChoice:
    """Replace the sequential `choice` if the model is small and only batch normalization or dropout ruled out lanes.

    (x, y) is a trial batch on the GPU. The module is unchanged afterward.
    """
    if work.lane == 1 or work.memory_saving_option is not None:
        return choice
    with random_generators.restoring_generators(x.device), restoring_module_tensors(module), without_tf32(x):
        lane_size = _choose_lane_size(config, work, module, x) if work.lane == "auto" else work.lane
        if lane_size < MIN_CLIENTS:
            return choice
        add_noise_to_weights(list_trainable_parameters(module))
        layers = _find_layers(module, loss, x, y)
        try:
            problem = _find_obstacle(config, module, loss, layers, x, y)
        except torch.OutOfMemoryError:
            raise
        except Exception as error:
            if isinstance(error, torch.OutOfMemoryError) or is_allocation_error(error):
                raise
            problem = f"torch.func.vmap cannot run it: {summarize_error(error)}"
    if problem is not None:
        return KernelChoice("sequential", 1, f"{choice.reason}, and {problem}")
    reason = "each client has its own batch statistics and dropout masks"
    break_even = MIN_BATCH_NORM_CLIENTS if layers.buffers else MIN_CLIENTS
    min_clients = break_even if work.lane == "auto" else 1
    return KernelChoice("vmap", lane_size, reason, min_batched_clients=min_clients, layers=layers)


def _choose_lane_size(config: Model, work: LocalTrainingConfig, module: nn.Module, x: Tensor) -> int:
    # Batch normalization cannot train on the one example of the estimate. Doubling covers the masks and the
    # intermediate results of a normalization that is not fused.
    with evaluation_mode([module]):
        tokens = not x.is_floating_point()
        client_bytes = 2 * estimate_client_bytes(config, work, module, tuple(x.shape[1:]), "cuda", tokens=tokens)
    budget = work.lane_bytes or LANE_BYTES["cuda"]
    return count_clients_fitting_in_memory(budget, client_bytes) if client_bytes <= MAX_CLIENT_BYTES else 1


def _find_layers(module: nn.Module, loss: Loss, x: Tensor, y: Tensor) -> LaneLayers:
    with restoring_module_tensors(module):
        with DropoutRecorder() as recorder:
            output = module(x.clone())
        gradients = compute_gradients(loss.compute_batch_mean(output, y), list_trainable_parameters(module))
    unused = frozenset(k for k, gradient in enumerate(gradients) if gradient is None)
    return LaneLayers(list_batch_norm_buffers(module), tuple(recorder.calls), unused)


def _find_obstacle(
    config: Model, module: nn.Module, loss: Loss, layers: LaneLayers, x: Tensor, y: Tensor
) -> str | None:
    """Differentiate two clients that differ only in their padding, and return what rules out lanes, if anything."""
    if not set(layers.buffers) <= set(build_buffer_layout(module, config.buffer_mode).names):
        return "its running statistics are not part of the model"
    module_buffers = ModuleBuffers(module, config.buffer_mode)
    before = module_buffers.read()
    size = len(x) - 1
    scale = torch.zeros((1, len(x)), device=x.device)
    scale[:, :size] = 1 / size
    # Token IDs must stay valid, so the other padding is one of the examples.
    batch = LocalStepMinibatches(torch.stack([x, torch.cat([x[:size], x[:1]])]), torch.stack([y, y]), scale)
    weights = [weight.detach().expand(2, *weight.shape) for weight in list_trainable_parameters(module)]
    buffers = [torch.stack([module.get_buffer(name)] * 2) for name in layers.buffers]
    masks = layers.draw_masks([_TRIAL_SEED] * 2, [size] * 2, len(x), x.device)
    random_generators.seed_global_generators(_TRIAL_SEED, x.device)
    gradients, _ = StatefulLaneModel(module, loss, layers).differentiate(weights, buffers, masks, batch, [size] * 2)
    if random_generators.has_used_randomness_since_seeding(_TRIAL_SEED, x.device):
        return "not all of its random numbers are dropout masks"
    if changed := module_buffers.find_changed_buffers(before):
        return f"{changed[0]} does not belong to batch normalization"
    first, second = torch.cat([gradient.reshape(2, -1) for gradient in gradients], dim=1)
    if not (first - second).abs().max() <= 1e-4 * first.abs().max():
        return "the examples of a batch affect each other outside batch normalization"
    return None
