"""Choose the implementation of local training (the kernel), and how many clients train together (the lane size).

The choice depends on the model, the batch size and the device type. It never depends on timings or on free memory,
because the lane size affects the rounding of the results.
"""

from __future__ import annotations

from dataclasses import dataclass, replace

import torch
from torch import Tensor, nn

from fedsim.clients.kernels.base import Float64Sums
from fedsim.clients.kernels.convnets.tuned_sequential import ConvolutionSpeedups, find_convolution_speedups
from fedsim.clients.kernels.custom_model_check import CustomModelCheckResult
from fedsim.clients.kernels.lanes.stateful_layers import LaneLayers
from fedsim.clients.kernels.native.plan import NativePlan
from fedsim.clients.kernels.native.sums import NATIVE_SUMS
from fedsim.core import LocalTrainingConfig
from fedsim.core.text_plan import TextPlan
from fedsim.models import Model
from fedsim.models.modules import torch_private
from fedsim.models.modules.activation_memory import estimate_activation_bytes_per_example
from fedsim.models.modules.building import list_trainable_parameters
from fedsim.optimizers import create_optimizer
from fedsim.task import Loss

LANE_BYTES = {"cpu": 8 << 20, "cuda": 8 << 30}
"""The default of `client.lane_bytes`: about one core's cache on a CPU, and part of the memory on a GPU."""
TRANSIENT_MEMORY_FACTOR = 8
"""On a CPU, activations that autograd does not save may take this many times `lane_bytes`. They are freed at once."""
MAX_LANE_SIZE = 4096
"""The maximum number of clients that train together under `lane: auto`. Larger groups are not faster."""
MIN_CPU_VMAP_CLIENTS = 5
"""On a CPU, a step under `vmap` has the overhead of three or four plain steps, so fewer clients train in turn."""
MAX_CPU_VMAP_BYTES = 1 << 20
"""`vmap` saves only overhead. On a CPU, that is a small part of the step of a client that needs more memory."""
_NUMPY_SUMS = Float64Sums()


@dataclass(frozen=True)
class KernelChoice:
    """The chosen implementation of local training (the kernel), and how many clients it trains at once.

    Attributes
    ----------
    kernel : the kernel's name.
    lane_size : the number of clients that train together in one batched operation.
    reason : the reason for the choice, for the log.
    uses_backward : whether the sequential kernel computes gradients with `loss.backward()`.
    tuning : the speedups that the `tuned_sequential` kernel applies.
    min_batched_clients : `vmap` leaves fewer clients than this to a plain loop.
    layers : the batch normalization and dropout of a model that trains in lanes on a GPU.
    native : the model's program, for the `native` kernel.
    is_small : whether the `native` kernel trains a small model, for which a call costs more than a client's steps.
    text : what the `sequential` kernel may skip for a pretrained text model.
    has_fast_dropout : whether a sequential kernel draws large dropout masks with the fast generator.
    """

    kernel: str
    lane_size: int
    reason: str
    uses_backward: bool = False
    tuning: ConvolutionSpeedups | None = None
    min_batched_clients: int = 1
    layers: LaneLayers | None = None
    native: NativePlan | None = None
    is_small: bool = False
    text: TextPlan | None = None
    has_fast_dropout: bool = False

    @property
    def prefers_groups(self) -> bool:
        """Whether clients train much faster together than one by one."""
        return self.lane_size > 1 or self.is_small

    @property
    def updates_buffers(self) -> bool:
        """Whether the kernel takes and returns the module's buffers. The others are chosen only for constant ones."""
        return self.is_sequential or self.layers is not None

    @property
    def is_sequential(self) -> bool:
        """Whether clients train one at a time."""
        return self.kernel in ("sequential", "tuned_sequential", "native", "graphs")

    @property
    def sums(self) -> Float64Sums:
        """The functions that sum this kernel's updates."""
        return _NUMPY_SUMS if self.native is None else NATIVE_SUMS


def choose_kernel(
    config: Model,
    work: LocalTrainingConfig,
    module: nn.Module,
    input_shape: tuple[int, ...],
    device: str,
    loss: Loss,
    *,
    tokens: bool = False,
    module_check: CustomModelCheckResult | None = None,
) -> KernelChoice:
    """Choose the implementation of local training (the kernel), and how many clients it trains at once.

    The scenario key `client.lane` sets the number of clients. With `auto`, it is as many as fit into the memory limit
    `client.lane_bytes`. For a custom model or loss, pass the result of testing it on a few examples as `module_check`.
    """
    # Quadratic problems always use the `quadratic` kernel. `lane: 1`, bfloat16, gradient accumulation and gradient
    # checkpointing select `sequential`. Multilayer perceptrons use `dense` if the loss has a hand-written derivative.
    # Other models use `vmap`, unless a plain loop is faster. `module_check` says what suits a custom model.
    # Convolutional models on a CPU train one client at a time.
    device_type = torch.device(device).type
    budget = work.lane_bytes or LANE_BYTES[device_type]
    size = sum(parameter.numel() for parameter in list_trainable_parameters(module))
    if config.training_kernel_name == "quadratic":
        fitting = count_clients_fitting_in_memory(budget, 2 * 8 * size)  # The quadratic kernel computes in float64.
        return KernelChoice("quadratic", fitting if work.lane == "auto" else work.lane, "closed form")
    if work.kernel == "graphs":
        return KernelChoice(
            "sequential", 1, "client.kernel is graphs" if device_type == "cuda" else "graphs need a GPU"
        )
    if work.lane == 1:
        return KernelChoice("sequential", 1, "client.lane is 1")
    if loss.couples_examples:
        return KernelChoice("sequential", 1, f"the loss {loss.kind} needs whole batches without padding")
    if work.memory_saving_option is not None:
        return KernelChoice("sequential", 1, f"client.{work.memory_saving_option} is set")
    if module_check is not None and module_check.kernel == "sequential":
        return KernelChoice("sequential", 1, module_check.reason)
    name = config.training_kernel_name if module_check is None else module_check.kernel
    note = ""
    if name == "dense" and module_check is None and not loss.has_analytic_gradient:
        name = "vmap"
        note = f"; uses vmap because the loss {loss.kind} has no hand-written derivative"
    if work.lane != "auto":
        return KernelChoice(name, work.lane, f"client.lane is {work.lane}{note}")
    if device_type == "cpu" and (config.is_convolutional or (config.is_custom_module and has_convolutions(module))):
        return KernelChoice("sequential", 1, "convolutions on a CPU train one client at a time")
    client_bytes = estimate_client_bytes(config, work, module, input_shape, device_type, tokens=tokens)
    choice = KernelChoice(
        name,
        count_clients_fitting_in_memory(budget, client_bytes),
        f"each client needs {client_bytes} bytes, and client.lane_bytes is {budget}{note}",
    )
    return _limit_vmap(choice, module, device_type, client_bytes) if name == "vmap" else choice


def _limit_vmap(choice: KernelChoice, module: nn.Module, device_type: str, client_bytes: int) -> KernelChoice:
    """Use a plain loop wherever it is faster than `vmap`."""
    if device_type != "cpu":
        return choice if choice.lane_size > 1 else KernelChoice("sequential", 1, choice.reason)
    if any(isinstance(part, nn.LSTM) for part in module.modules()):
        return KernelChoice("sequential", 1, "vmap cannot use PyTorch's fused LSTM")
    if client_bytes > MAX_CPU_VMAP_BYTES or choice.lane_size < MIN_CPU_VMAP_CLIENTS:
        return KernelChoice("sequential", 1, f"each client needs {client_bytes} bytes, so vmap would gain nothing")
    return replace(choice, min_batched_clients=MIN_CPU_VMAP_CLIENTS)


def estimate_client_bytes(
    config: Model,
    work: LocalTrainingConfig,
    module: nn.Module,
    input_shape: tuple[int, ...],
    device_type: str,
    *,
    tokens: bool = False,
) -> int:
    """Return how much of `client.lane_bytes` one client needs.

    On a CPU, the limit stands for the cache, and a client needs twice its parameters plus the activations of a batch.
    On a GPU, it stands for memory, and a client needs everything that it allocates.
    """
    size = sum(parameter.numel() for parameter in list_trainable_parameters(module))
    activations = work.batch_size * measure_saved_activation_bytes(module, input_shape, tokens=tokens)
    on_cpu = device_type == "cpu"
    client_bytes = 2 * 4 * size + activations if on_cpu else _estimate_peak_gpu_bytes(work, size, activations)
    if not config.is_custom_module:
        return client_bytes
    # The forward pass counts too, because autograd saves no activations in a frozen backbone.
    example = _make_dummy_input_batch(module, input_shape, tokens)
    forward_bytes = work.batch_size * estimate_activation_bytes_per_example(module, example)
    if on_cpu:
        return max(client_bytes, forward_bytes // TRANSIENT_MEMORY_FACTOR)
    return max(client_bytes, _estimate_peak_gpu_bytes(work, size, 0) + forward_bytes)


def tune_convolutions(
    choice: KernelChoice, work: LocalTrainingConfig, module: nn.Module, input_shape: tuple[int, ...]
) -> KernelChoice:
    """Replace a plain loop on a CPU by `tuned_sequential` if a speedup applies. The module must take floats."""
    if choice.kernel != "sequential" or work.lane == 1 or work.memory_saving_option is not None:
        return choice
    tuning = find_convolution_speedups(module, input_shape)
    if not tuning.describe():
        return choice
    return KernelChoice("tuned_sequential", 1, tuning.describe(), tuning=tuning)


def _estimate_peak_gpu_bytes(work: LocalTrainingConfig, size: int, activations: int) -> int:
    """Estimate the peak GPU memory for training one client, from the parameter count and a batch's activation bytes."""
    # The weights, the update, the gradient, and one temporary of that size: a correction or a clipped gradient.
    vectors = 4
    # Each state vector of the optimizer exists twice: in the kernel and in the result.
    vectors += 2 * create_optimizer(work).num_state_vectors
    # The backward pass allocates gradients of the activations while the saved ones are still alive.
    return 4 * size * vectors + 2 * activations


def has_convolutions(module: nn.Module) -> bool:
    """Return whether a module has convolutions."""
    return any(isinstance(part, torch_private.Convolution) for part in module.modules())


def count_clients_fitting_in_memory(budget: int, item_bytes: int) -> int:
    """Return how many clients fit into `budget` bytes of memory if each needs `item_bytes`, between 1 and 4096."""
    return max(1, min(MAX_LANE_SIZE, budget // item_bytes))


def measure_saved_activation_bytes(module: nn.Module, input_shape: tuple[int, ...], *, tokens: bool = False) -> int:
    """Return the bytes that autograd saves for the backward pass of one example, measured with a forward pass."""
    # Autograd also saves the parameters, which the caller counts separately.
    seen = {parameter.untyped_storage().data_ptr() for parameter in module.parameters()}
    total = 0

    def count(tensor: Tensor) -> Tensor:
        nonlocal total
        if tensor.layout != torch.strided:  # A sparse constant has no single storage, and all clients share it.
            return tensor
        storage = tensor.untyped_storage()
        if storage.data_ptr() not in seen:
            seen.add(storage.data_ptr())
            total += storage.nbytes()
        # A saved output would refer to itself, and keep the weights alive forever.
        return tensor.detach()

    with torch.autograd.graph.saved_tensors_hooks(count, lambda tensor: tensor):
        result = module(_make_dummy_input_batch(module, input_shape, tokens))
    del result  # The output kept the saved tensors alive, so that no address was reused.
    return total


def _make_dummy_input_batch(module: nn.Module, input_shape: tuple[int, ...], tokens: bool) -> Tensor:
    """Return a batch of one example of zeros on the module's device."""
    dtype = torch.int64 if tokens else torch.float32
    device = next(module.parameters()).device
    return torch.zeros((1, *input_shape), dtype=dtype, device=device)
