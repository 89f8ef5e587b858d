"""Run a custom module on a few examples, to validate it and to find the fastest kernel that can train it.

A batched kernel pads the clients' batches and gives each client a separate copy of every parameter. That equals
training the clients one at a time only if the forward pass draws no random numbers, changes no tensor of the module and
treats each example separately, and if no parameters share memory.
"""

from __future__ import annotations

from dataclasses import dataclass

import torch
from torch import Tensor, nn

from fedsim.clients.kernels.vmap import VmapStepper
from fedsim.core import ScenarioError
from fedsim.models import Model
from fedsim.models.modules import generators
from fedsim.models.modules.buffers import ModuleBuffers, find_running_norm_layers
from fedsim.models.modules.building import list_trainable
from fedsim.models.modules.calling import cuts_padding
from fedsim.models.modules.chain import is_chain
from fedsim.models.modules.output_check import (
    check_output,
    describe_model,
    hash_attributes,
    hash_frozen_tensors,
    reject_stateful_loss,
)
from fedsim.models.modules.sharing import find_shared_memory
from fedsim.models.modules.trial import perturb_weights, restoring_module
from fedsim.plugins.errors import format_error
from fedsim.plugins.object_state import find_changed_names
from fedsim.plugins.randomness import UnseededError, rejecting_unseeded_generators
from fedsim.system.memory_limit import is_allocation_error
from fedsim.task import Loss

_KEY = 1
_CLOSE = 1e-3
"""Two gradients differ if their distance exceeds this fraction of the largest entry."""


@dataclass(frozen=True)
class ModuleCheckResult:
    """The result of testing a custom module on a few examples: which kernel can train it, and how.

    Attributes
    ----------
    kernel : the fastest kernel that can train the module.
    reason : why no faster kernel can.
    resting : the normalization layers that must use their running statistics for a batch of one example.
    unused : the indices of the trainable parameters that get no gradient; only for the `vmap` kernel.
    """

    kernel: str
    reason: str = ""
    resting: tuple[nn.Module, ...] = ()
    unused: frozenset[int] = frozenset()


def check_module(config: Model, module: nn.Module, x: Tensor, y: Tensor, loss: Loss, outputs: int) -> ModuleCheckResult:
    """Try a module on examples x (B, *input_shape) and y (B, ...) on its device. Its tensors are unchanged afterwards.

    Raises
    ------
    ScenarioError : the module fails on the examples, returns the wrong shape, seeds the global random generator, or
        keeps state outside its parameters and buffers.
    """
    held = ModuleBuffers(module, config.buffer_mode)
    before, whose, still = held.read(), describe_model(config, module), hash_frozen_tensors(module)
    unbatchable = _find_batching_obstacle(module)
    with generators.restoring_generators(x.device), restoring_module(module):
        generators.seed_from_key(_KEY, x.device)
        versions = _read_parameter_versions(module)
        output = _compute_checked_output(whose, module, x, y, loss, outputs)
        drew, moved = generators.has_drawn_since_seeding(_KEY, x.device), held.find_changed(before)
        edited = [name for name, version in _read_parameter_versions(module).items() if versions.get(name) != version]
        if generators.was_reseeded(_KEY):
            raise ScenarioError(
                f"model: {whose} seeds torch's global generator in its forward pass; remove that call, because "
                "fedsim seeds the generator for each round, client and step"
            )
        if not output.requires_grad:
            raise ScenarioError(f"model: {whose}: the output does not require grad; remove `detach()` or `no_grad()`")
        held.load(before)
        if written := find_changed_names(hash_frozen_tensors(module), still):
            raise ScenarioError(
                f"model: {whose} writes into {' and '.join(written)}, and other hosts would not see the change; "
                "store such state in a buffer (register_buffer), and update the buffer without `.data`"
            )
        _reject_hidden_state(whose, module, x, y, loss)
        held.load(before)
        if moved:
            few = tuple(find_running_norm_layers(module))
            few = () if not few or _accepts_single_example(module, x) else few
            return ModuleCheckResult("sequential", f"its buffers change during training ({', '.join(moved[:3])})", few)
        if drew:
            return ModuleCheckResult("sequential", "it draws random numbers during training")
        if edited:
            return ModuleCheckResult("sequential", f"its forward pass modifies {edited[0]}")
        if unbatchable:
            return ModuleCheckResult("sequential", unbatchable)
        perturb_weights(list_trainable(module))
        return (
            ModuleCheckResult("stack")
            if loss.stacked and is_chain(module, x)
            else _check_vmap_gradients(module, x, y, loss)
        )


def summarize(error: Exception) -> str:
    """Return the type of an error and the start of its message, in one line."""
    return " ".join(f"{type(error).__name__}: {error}".split("\n")[0].split())[:160]


def _find_batching_obstacle(module: nn.Module) -> str | None:
    """Return what in the module's structure rules out the batched kernels, or None."""
    if groups := find_shared_memory(module):
        return f"{' and '.join(name for name, _ in groups[0][:3])} share memory"
    if isinstance(module, torch.jit.ScriptModule):
        return "torch.func does not support TorchScript modules"
    if cuts_padding(module):
        return "each batch is cut to its longest row"
    return None


def _read_parameter_versions(module: nn.Module) -> dict[str, tuple[int, int]]:
    """Return the address and the count of in-place writes of each trainable parameter."""
    return {name: (one.data_ptr(), one._version) for name, one in module.named_parameters() if one.requires_grad}


def _reject_hidden_state(whose: str, module: nn.Module, x: Tensor, y: Tensor, loss: Loss) -> None:
    """Reject attributes that change when the same batch is repeated. A cache that is filled once is allowed."""
    theirs, own = hash_attributes(module), loss.remembered()
    generators.seed_from_key(_KEY, x.device)
    with torch.no_grad():
        loss.of(module(x), y)
    if counts := " and ".join(find_changed_names(theirs, hash_attributes(module))):
        raise ScenarioError(
            f"model: {whose} changes {counts} with every batch, and other hosts would not see the change; "
            "store such state in a buffer (register_buffer)"
        )
    reject_stateful_loss(loss, own)


def _compute_checked_output(whose: str, module: nn.Module, x: Tensor, y: Tensor, loss: Loss, outputs: int) -> Tensor:
    """Return the module's output, after checking that it fits the targets and the loss."""
    try:
        with rejecting_unseeded_generators():
            output = check_output(module(x), whose)
    except ScenarioError:
        raise
    except UnseededError as error:
        raise ScenarioError(f"model: {whose}: {format_error(error)}") from error
    except Exception as error:
        if isinstance(error, torch.OutOfMemoryError) or is_allocation_error(error):
            raise
        raise ScenarioError(
            f"model: {whose} cannot take a batch of shape {tuple(x.shape)}: {format_error(error)}"
        ) from error
    shape = f"model: {whose} returns shape {tuple(output.shape)} for {len(x)} examples"
    if y.dim() == 1 and y.dtype == torch.int64 and output.shape != (len(x), outputs):
        cure = "; for regression on integers, set answers = 'numbers' in the loss" if loss.answers == "any" else ""
        raise ScenarioError(f"{shape}; it must be (examples, classes) = {(len(x), outputs)}{cure}")
    try:
        each = loss.of(output, y)
    except Exception as error:
        if isinstance(error, torch.OutOfMemoryError) or is_allocation_error(error):
            raise
        text = f"{shape}, which {loss.kind} cannot compare with targets {tuple(y.shape)}"
        raise ScenarioError(f"{text}: {format_error(error)}") from error
    if each.shape != (len(x),):
        raise ScenarioError(f"{shape}; {loss.kind} returns {tuple(each.shape)}, but must return one number per example")
    return output


def _accepts_single_example(module: nn.Module, x: Tensor) -> bool:
    """Return whether the module can train on a batch of one example, which batch normalization cannot."""
    try:
        module(x[:1])
    except (ValueError, torch.jit.Error):
        return False
    return True


def _check_vmap_gradients(module: nn.Module, x: Tensor, y: Tensor, loss: Loss) -> ModuleCheckResult:
    """Compare the gradients of two clients under `vmap` with those from autograd. The second batch is padded."""
    weights, short = list_trainable(module), max(1, len(x) // 2)
    try:
        scale = torch.zeros((2, len(x)), device=x.device)
        scale[0], scale[1, :short] = 1.0 / len(x), 1.0 / short  # The other rows are padding.
        stacked = {n: w.detach().expand(2, *w.shape) for n, w in module.named_parameters() if w.requires_grad}
        stepper = VmapStepper(module, loss)
        targets = torch.stack([y, y])
        together, _ = stepper.gradient(stacked, torch.stack([x, x]), targets, loss.reweigh(targets, scale))
        unused = []
        for client, count in enumerate((len(x), short)):
            alone = torch.autograd.grad(loss.mean(module(x[:count]), y[:count]), weights, allow_unused=True)
            unused.append(frozenset(k for k, gradient in enumerate(alone) if gradient is None))
            for name, gradient in zip(stacked, alone, strict=True):
                got = together[name][client]
                wanted = torch.zeros_like(got) if gradient is None else gradient
                if not torch.allclose(got, wanted, rtol=0.0, atol=_CLOSE * float(wanted.abs().max()) + 1e-7):
                    why = "the examples of a batch affect each other, so batches cannot be padded"
                    return ModuleCheckResult(
                        "sequential",
                        why if client else f"torch.func and autograd compute different gradients for {name}",
                    )
    except Exception as error:
        return ModuleCheckResult("sequential", f"torch.func cannot map it over clients: {summarize(error)}")
    return ModuleCheckResult("vmap", unused=unused[0] & unused[1])
