"""Run a custom model on a few examples, to validate it and to find the fastest way (kernel) to train it.

A batched kernel pads the clients' batches and gives each client a separate copy of every parameter. That equals
training the clients one at a time only under these conditions:

- The forward pass draws no random numbers and changes no tensor of the module.
- It treats each example separately.
- No parameters share memory.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass

import torch
from torch import Tensor, nn

from fedsim.clients.gpu import warn_if_bfloat16_is_emulated
from fedsim.clients.kernels.lanes.dense_layers import DenseStepper
from fedsim.clients.kernels.lanes.dense_tracing import trace_dense_network
from fedsim.clients.kernels.lanes.vmap import VmapTrainingStepper
from fedsim.clients.reproducible_numerics import without_tf32
from fedsim.core import ScenarioError
from fedsim.models import Model
from fedsim.models.modules import random_generators, torch_private
from fedsim.models.modules.buffers import ModuleBuffers, find_norm_layers_with_running_stats
from fedsim.models.modules.building import list_trainable_parameters
from fedsim.models.modules.input_output_hooks import has_dynamic_padding
from fedsim.models.modules.model_output_check import (
    ExtraOutputsError,
    check_model_output,
    format_model_name,
    hash_frozen_tensors,
    hash_module_attributes,
    reject_stateful_loss,
)
from fedsim.models.modules.module_attribute_backup import ModuleAttributeSnapshot
from fedsim.models.modules.restore_after_forward import add_noise_to_weights, restoring_module_tensors
from fedsim.models.modules.tied_weights import find_tensors_sharing_memory
from fedsim.plugins.errors import format_error
from fedsim.plugins.randomness import UnseededError, rejecting_unseeded_generators
from fedsim.plugins.variable_change_detection import find_changed_variable_names
from fedsim.system.memory_limit import is_allocation_error
from fedsim.task import Loss

_TRIAL_SEED = 1
_GRADIENT_TOLERANCE = 1e-3
"""Two gradients differ if their distance exceeds this fraction of the largest entry."""


@dataclass(frozen=True)
class CustomModelCheckResult:
    """The result of testing a custom model on a few examples: which implementation of local training can train it.

    Attributes
    ----------
    kernel : the name of the fastest such implementation.
    reason : why no faster one can be used.
    running_stats_layers : the normalization layers that must use their running statistics for a batch of one example.
    unused_parameters : the indices of the trainable parameters that get no gradient. Only the `vmap` kernel needs them.
    is_stateful : whether only changing buffers or random draws rule out the batched kernels.
    dense_stepper : the step of the `dense` kernel.
    """

    kernel: str
    reason: str = ""
    running_stats_layers: tuple[nn.Module, ...] = ()
    unused_parameters: frozenset[int] = frozenset()
    is_stateful: bool = False
    dense_stepper: DenseStepper | None = None


def check_custom_model(
    config: Model, module: nn.Module, x: Tensor, y: Tensor, loss: Loss, outputs: int
) -> CustomModelCheckResult:
    """Test a custom model on the batch (x, y), and return the fastest implementation of local training that suits it.

    The module's tensors and the batch are unchanged afterward.

    Raises
    ------
    ScenarioError : the module fails on the examples, returns the wrong shape, seeds the global random generator, or
        keeps state outside its parameters and buffers.
    """
    buffers = ModuleBuffers(module, config.buffer_mode)
    before = buffers.read()
    model_name = format_model_name(config, module)
    frozen_hashes = hash_frozen_tensors(module)
    unbatchable = _explain_why_model_cannot_batch(module)
    if x.is_cuda and any(weight.dtype == torch.bfloat16 for weight in module.parameters()):
        warn_if_bfloat16_is_emulated()
    with random_generators.restoring_generators(x.device), restoring_module_tensors(module), without_tf32(x):
        random_generators.seed_global_generators(_TRIAL_SEED, x.device)
        versions = _read_parameter_version_counters(module)
        # Each pass gets a copy of the batch, because a model may change its input in place.
        output = _compute_and_check_model_output(model_name, module, x.clone(), y, loss, outputs)
        is_random = random_generators.has_used_randomness_since_seeding(_TRIAL_SEED, x.device)
        changed_buffers = buffers.find_changed_buffers(before)
        edited = [
            name for name, version in _read_parameter_version_counters(module).items() if versions.get(name) != version
        ]
        if random_generators.was_torch_generator_reseeded(_TRIAL_SEED):
            raise ScenarioError(
                f"model: {model_name} seeds torch's global generator in its forward pass; remove that call, because "
                "fedsim seeds the generator for each round, client and step"
            )
        if not output.requires_grad:
            raise ScenarioError(
                f"model: {model_name}: the output does not require grad; remove `detach()` or `no_grad()`"
            )
        buffers.load(before)
        if not all(weight.requires_grad for weight in module.parameters()):
            _run_with_other_weights(module, x.clone())
        if written := find_changed_variable_names(hash_frozen_tensors(module), frozen_hashes):
            raise ScenarioError(
                f"model: {model_name} writes into {' and '.join(written)}, and other worker processes would not see "
                "the change; store such state in a buffer (register_buffer), and update the buffer without `.data`"
            )
        _reject_changing_model_attributes(model_name, module, x.clone(), y, loss)
        buffers.load(before)
        is_stateful = not (edited or unbatchable or loss.couples_examples)
        if changed_buffers:
            norm_layers = tuple(find_norm_layers_with_running_stats(module))
            norm_layers = () if not norm_layers or _can_train_on_one_example(module, x.clone()) else norm_layers
            reason = f"its buffers change during training ({', '.join(changed_buffers[:3])})"
            return CustomModelCheckResult("sequential", reason, norm_layers, is_stateful=is_stateful)
        if is_random:
            return CustomModelCheckResult(
                "sequential", "it draws random numbers during training", is_stateful=is_stateful
            )
        if edited:
            return CustomModelCheckResult("sequential", f"its forward pass modifies {edited[0]}")
        if unbatchable:
            return CustomModelCheckResult("sequential", unbatchable)
        if loss.couples_examples:
            return CustomModelCheckResult("sequential", "its loss couples the examples of a batch")
        add_noise_to_weights(list_trainable_parameters(module))
        if stepper := trace_dense_network(module, loss, x, y):
            return CustomModelCheckResult("dense", dense_stepper=stepper)
        return _check_vmap_gradients(module, x, y, loss)


def _run_with_other_weights(module: nn.Module, x: Tensor) -> None:
    """Reveal a frozen teacher that follows the model. It does not move while it is still an exact copy."""
    attributes = ModuleAttributeSnapshot(module)
    # The noise may leave the range in which the model is valid.
    with restoring_module_tensors(module), suppress(Exception):
        add_noise_to_weights(list_trainable_parameters(module))
        module(x)
    attributes.restore()


def summarize_error(error: Exception) -> str:
    """Return the type of an error and the start of its message, in one line."""
    return " ".join(f"{type(error).__name__}: {error}".split("\n")[0].split())[:160]


def _explain_why_model_cannot_batch(module: nn.Module) -> str | None:
    """Return why a module cannot be trained for several clients at once, such as tied weights, or None if it can."""
    if groups := find_tensors_sharing_memory(module):
        return f"{' and '.join(name for name, _ in groups[0][:3])} share memory"
    if attribute := _find_attribute_viewing_a_parameter(module):
        return f"the attribute {attribute} shares memory with a parameter"
    for name, weight in module.named_parameters():
        if torch_private.has_gradient_hooks(weight):
            return f"a hook may give different gradients for {name}"
    if torch_private.is_torchscript(module):
        return "torch.func does not support TorchScript modules"
    if has_dynamic_padding(module):
        return "the model removes the padding from each batch"
    return None


def _find_attribute_viewing_a_parameter(module: nn.Module) -> str | None:
    """Return the name of a plain tensor attribute that shares memory with a trainable parameter, or None."""
    # A batched kernel would keep reading the initial weights through it. Comparing gradients can miss a small effect.
    addresses = {weight.untyped_storage().data_ptr() for weight in list_trainable_parameters(module) if weight.numel()}
    for prefix, part in module.named_modules():
        for name, value in vars(part).items():
            if (
                type(value) is Tensor
                and value.layout == torch.strided
                and value.untyped_storage().data_ptr() in addresses
            ):
                return f"{prefix}.{name}".lstrip(".")
    return None


def _read_parameter_version_counters(module: nn.Module) -> dict[str, tuple[int, int]]:
    """Return each trainable parameter's memory address and PyTorch version counter, to detect later changes to it."""
    return {
        name: (weight.data_ptr(), torch_private.get_version(weight))
        for name, weight in module.named_parameters()
        if weight.requires_grad
    }


def _reject_changing_model_attributes(model_name: str, module: nn.Module, x: Tensor, y: Tensor, loss: Loss) -> None:
    """Raise ScenarioError if the model or the loss changes a Python attribute with every batch.

    Other worker processes would not see such state. A cache that is filled only once is allowed.
    """
    module_state = hash_module_attributes(module)
    loss_state = loss.hash_internal_state()
    random_generators.seed_global_generators(_TRIAL_SEED, x.device)
    with torch.no_grad():
        loss.compute_per_example(module(x), y)
    if changed := " and ".join(find_changed_variable_names(module_state, hash_module_attributes(module))):
        raise ScenarioError(
            f"model: {model_name} changes {changed} with every batch, which other workers would not see; "
            "use a local variable for what each call creates anew, such as a recurrent layer's hidden state, and "
            "store lasting state in a buffer (register_buffer)"
        )
    reject_stateful_loss(loss, loss_state)


def _compute_and_check_model_output(
    model_name: str, module: nn.Module, x: Tensor, y: Tensor, loss: Loss, outputs: int
) -> Tensor:
    """Return a custom model's output on a trial batch, after checking that it fits the targets and the loss."""
    try:
        with rejecting_unseeded_generators():
            output = check_model_output(module(x), model_name)
    except ScenarioError:
        raise
    except UnseededError as error:
        raise ScenarioError(f"model: {model_name}: {format_error(error)}") from error
    except Exception as error:
        if isinstance(error, torch.OutOfMemoryError) or is_allocation_error(error):
            raise
        raise ScenarioError(
            f"model: {model_name} cannot take a batch of shape {tuple(x.shape)}: {format_error(error)}"
        ) from error
    shape = f"model: {model_name} returns shape {tuple(output.shape)} for {len(x)} examples"
    fits = output.shape == (len(x), outputs) or (outputs == 1 and output.numel() == len(x))
    if y.dim() == 1 and y.dtype == torch.int64 and not fits:
        advice = (
            "; for regression on integer targets, set `task.output_scale: linear` (`log` if the outputs are "
            "logarithms), or give your loss the attribute answers = 'numbers'"
            if loss.model_output_kind == "any"
            else "; change the model or task.loss"
        )
        kind = ExtraOutputsError if output.ndim == 2 and output.shape[1] > outputs else ScenarioError
        raise kind(f"{shape}; it must be (examples, classes) = {(len(x), outputs)}{advice}")
    try:
        losses = loss.compute_per_example(output, y)
    except Exception as error:
        if isinstance(error, torch.OutOfMemoryError) or is_allocation_error(error):
            raise
        text = f"{shape}, which {loss.kind} cannot compare with targets {tuple(y.shape)}"
        raise ScenarioError(f"{text}: {format_error(error)}") from error
    if losses.shape != (len(x),):
        raise ScenarioError(
            f"{shape}; {loss.kind} returns {tuple(losses.shape)}, but must return one number per example"
        )
    return output


def _can_train_on_one_example(module: nn.Module, x: Tensor) -> bool:
    """Return whether the module can train on a batch of one example, which batch normalization cannot."""
    try:
        module(x[:1])
    except (ValueError, torch_private.TorchScriptError):
        return False
    return True


def _check_vmap_gradients(module: nn.Module, x: Tensor, y: Tensor, loss: Loss) -> CustomModelCheckResult:
    """Test whether `torch.func.vmap` gives a custom model the same gradients as autograd, for two trial clients.

    If so, the result selects batched training with `vmap`. Otherwise, it selects training one client at a time.
    """
    # The second client's batch is padded, which reveals a model whose examples affect each other.
    weights = list_trainable_parameters(module)
    short = max(1, len(x) // 2)
    try:
        scale = torch.zeros((2, len(x)), device=x.device)
        # The other rows are padding.
        scale[0] = 1.0 / len(x)
        scale[1, :short] = 1.0 / short
        stacked = {n: w.detach().expand(2, *w.shape) for n, w in module.named_parameters() if w.requires_grad}
        stepper = VmapTrainingStepper(module, loss)
        targets = torch.stack([y, y])
        batched, _ = stepper.compute_gradients(
            stacked, torch.stack([x, x]), targets, loss.reweight_for_masked_tokens(targets, scale)
        )
        unused = []
        for client, count in enumerate((len(x), short)):
            separate = torch.autograd.grad(
                loss.compute_batch_mean(module(x.clone()[:count]), y[:count]), weights, allow_unused=True
            )
            unused.append(frozenset(k for k, gradient in enumerate(separate) if gradient is None))
            for name, gradient in zip(stacked, separate, strict=True):
                got = batched[name][client]
                expected = torch.zeros_like(got) if gradient is None else gradient
                if not torch.allclose(
                    got, expected, rtol=0.0, atol=_GRADIENT_TOLERANCE * float(expected.abs().max()) + 1e-7
                ):
                    why = "the examples of a batch affect each other, so batches cannot be padded"
                    return CustomModelCheckResult(
                        "sequential",
                        why if client else f"torch.func and autograd compute different gradients for {name}",
                    )
    except Exception as error:
        if isinstance(error, torch.OutOfMemoryError) or is_allocation_error(error):
            raise
        return CustomModelCheckResult("sequential", f"torch.func.vmap cannot run the model: {summarize_error(error)}")
    return CustomModelCheckResult("vmap", unused_parameters=unused[0] & unused[1])
