"""Build a PyTorch module from a model config, and describe the module as a flat vector."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import numpy as np
import torch
from torch import nn
from torch.nn.modules.lazy import LazyModuleMixin
from torch.nn.parameter import UninitializedParameter

from fedsim.core import CapacityError, Layout, ScenarioError
from fedsim.core.contracts import Parameters
from fedsim.core.errors import FedsimError
from fedsim.core.model_input_fields import InputFields
from fedsim.core.rng import derive_rng_key
from fedsim.models.config import CustomModel, Model
from fedsim.models.lora import find_lora
from fedsim.models.lora.layers import add_adapters
from fedsim.models.modules import random_generators, torch_private
from fedsim.models.modules.buffers import ModuleBuffers, build_buffer_layout, mark_constant_buffers, set_training_mode
from fedsim.models.modules.input_output_hooks import LogitsHook, add_input_output_hooks
from fedsim.models.modules.tied_weights import move_module_to_device
from fedsim.models.modules.weight_files import load_initial_weights
from fedsim.models.plugin import find_logits_key
from fedsim.plugins.errors import format_error
from fedsim.system.memory_limit import describe_allocation_error, find_memory_limit, is_allocation_error

if TYPE_CHECKING:
    from collections.abc import Iterator

BYTES_PER_PARAMETER = 16
"""The minimum memory for training one parameter: the global model, a client's weights, their gradient and the update,
all in float32."""


def build_model(
    config: Model,
    input_shape: tuple[int, ...],
    num_classes: int,
    seed: int = 0,
    *numbers: int,
    tokens: bool = False,
    fields: InputFields | None = None,
    trains: bool = True,
) -> nn.Module:
    """Build the PyTorch module that a model config describes, and return it in training mode.

    If the config uses the module's own initialization, the weights are drawn from `seed`, and the global random
    generators are left unchanged. Otherwise all parameters are zero, and the caller must load the initial weights.

    Parameters
    ----------
    numbers : extra integers, such as a client's index, that are mixed into `seed`.
    tokens : whether the model's inputs are integer token ids.
    fields : for a model with several named inputs, such as `input_ids` and `attention_mask`, a description of how they
        are concatenated into one tensor.
    trains : False for a module that only predicts. PyTorch's settings then stay as they are.

    Raises
    ------
    ScenarioError : the model does not accept examples of this shape, or cannot be trained.
    CapacityError : the model is too large for the memory that this process may use.
    """
    if trains:
        config.check_can_train()
    if config.uses_module_initialization:
        key = derive_rng_key(seed, "module", *numbers)
        return _build_seeded_module(config, input_shape, num_classes, key, tokens, fields, trains)
    try:
        with torch.device("meta"):  # On the meta device, the constructor draws no random numbers.
            module = config.build_module(input_shape, num_classes)
    except RuntimeError as error:  # A tensor would have more than 2^63 entries.
        raise CapacityError(f"model: {config.name} is too large: {error}") from error
    _check_model_fits_memory(config, module)
    # `to_empty` would import sympy for meta tensors, which takes half a second in every process.
    zeros = {name: torch.zeros(value.shape, dtype=value.dtype) for name, value in module.named_parameters()}
    module.load_state_dict(zeros, assign=True)
    return module


def _check_model_fits_memory(config: Model, module: nn.Module) -> None:
    """Reject a model that is too large for the available memory, before the system kills the process."""
    count = sum(value.numel() for value in list_trainable_parameters(module))
    limit, name = find_memory_limit()
    if BYTES_PER_PARAMETER * count > limit:
        raise CapacityError(
            f"model: {config.name} has {count:,} parameters and needs at least {BYTES_PER_PARAMETER * count:,} bytes "
            f"to train, but {name} is {limit:,} bytes; use a smaller model or provide more memory"
        )


def build_parameter_layout(module: nn.Module, mode: str = "average") -> Layout:
    """Return the names and shapes of a module's trainable parameters and stored buffers, in the module's order.

    `mode` is the scenario's setting `model.buffers` (`average`, `local` or `frozen`), which says how buffers such as
    BatchNorm statistics are treated. Frozen parameters are left out, because they are never sent to the server.
    """
    named = [(name, value) for name, value in module.named_parameters() if value.requires_grad]
    names = tuple(name for name, _ in named)
    shapes = tuple(tuple(value.shape) for _, value in named)
    return Layout(names, shapes, build_buffer_layout(module, mode))


def list_trainable_parameters(module: nn.Module) -> list[nn.Parameter]:
    """Return a module's trainable parameters, in the order in which they appear in the flat parameter vector."""
    return [value for value in module.parameters() if value.requires_grad]


def flatten_module_to_vector(module: nn.Module, mode: str = "average") -> Parameters:
    """Return a module's trainable parameters, followed by its buffers, as one flat float32 vector."""
    parts = [value.detach().reshape(-1) for value in list_trainable_parameters(module)]
    vector: Parameters = torch.cat([*parts, ModuleBuffers(module, mode).read()]).cpu().numpy().astype(np.float32)
    return vector


def _build_seeded_module(
    config: Model,
    input_shape: tuple[int, ...],
    num_classes: int,
    key: int,
    tokens: bool,
    fields: InputFields | None,
    trains: bool,
) -> nn.Module:
    """Build a module with the global random generators seeded by `key`, and check that it can be trained."""
    dtype = torch.int64 if tokens else torch.float32
    with random_generators.restoring_generators():
        random_generators.seed_global_generators(key)
        try:
            module: Any = config.build_module(input_shape, num_classes)
            is_module = isinstance(module, nn.Module)
            if is_module:
                if any(tensor.is_cuda for tensor in (*module.parameters(), *module.buffers())):
                    move_module_to_device(module, torch.device("cpu"))
                if isinstance(config, CustomModel):
                    logits = LogitsHook(find_logits_key(config), num_classes, None if fields else tuple(input_shape))
                    add_input_output_hooks(module, fields, logits)
                _materialize_lazy_layers(module, torch.zeros((1, *input_shape), dtype=dtype))
        except Exception as error:
            if is_allocation_error(error.__cause__ or error):
                raise CapacityError(f"model: {config.name}: {describe_allocation_error()}") from error
            if isinstance(error, FedsimError):
                raise
            raise ScenarioError(f"model: {config.name}: {format_error(error)}") from error
        if not is_module:
            raise ScenarioError(f"model: {config.name} returns {type(module).__name__}, not a torch.nn.Module")
        if random_generators.was_torch_generator_reseeded(key):
            raise ScenarioError(
                f"model: {config.name} seeds torch's global generator; remove that call, because fedsim seeds the "
                "generator with the run's seed so that each seed gets different initial weights"
            )
        lora = find_lora(config)
        if lora is not None:
            if (
                config.initial_weights_source is not None
            ):  # The file uses the parameter names from before adapters are added.
                load_initial_weights(module, config.initial_weights_source)
            add_adapters(module, lora, config.find_head_modules(module))
    if lines := [f"model: {config.name}: {line}" for line in _explain_why_module_cannot_train(module)]:
        raise ScenarioError("\n".join(lines))
    _check_model_fits_memory(config, module)
    if config.initial_weights_source is not None and lora is None:
        load_initial_weights(module, config.initial_weights_source)
    set_training_mode(module, config.buffer_mode)
    if trains and any(torch_private.is_torchscript(part) for part in module.modules()):
        # The profiling executor rewrites a graph after its first calls. Rounding would then depend on how many
        # clients a worker process has trained before.
        torch_private.disable_jit_profiling()
    with random_generators.restoring_generators():
        random_generators.seed_global_generators(key)
        mark_constant_buffers(module, config.buffer_mode, torch.zeros((2, *input_shape), dtype=dtype))
    built: nn.Module = module
    return built


def _materialize_lazy_layers(module: nn.Module, example: torch.Tensor) -> None:
    """Pass one example through a module with lazy layers, such as `nn.LazyLinear`, so that they create parameters."""
    if any(isinstance(part, LazyModuleMixin) for part in module.modules()):
        with torch.no_grad():
            module.eval()(example)  # In training mode, batch normalization rejects a single example.


def _explain_why_module_cannot_train(module: nn.Module) -> Iterator[str]:
    """Yield the reasons why a module cannot be trained."""
    for name, value in module.named_parameters():
        if isinstance(value, UninitializedParameter):
            yield f"the shape of the lazy parameter {name} is unknown after a forward pass; use or remove its layer"
        elif value.device.type != "cpu":
            yield f"the parameter {name} is on {value.device}; build the module on the CPU and set `engine.device`"
        elif value.requires_grad and value.dtype != torch.float32:
            yield f"{name} is {str(value.dtype).removeprefix('torch.')}, but must be float32; call .float()"
    if not any(value.requires_grad for value in module.parameters()):
        yield "no parameter requires grad, so there is nothing to train"
