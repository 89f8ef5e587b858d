"""Decide whether the native library trains a model. The decision depends on shapes and settings, never on timings."""

from __future__ import annotations

import torch
from torch import Tensor, nn

from fedsim.clients.kernels.native.passes import Passes
from fedsim.clients.kernels.native.plan import NativePlan, lower_module
from fedsim.clients.kernels.tracing.table import LogSoftmax, Shape, UnsupportedError
from fedsim.core import LocalTrainingConfig, ScenarioError
from fedsim.models.modules import random_generators
from fedsim.models.modules.building import list_trainable_parameters
from fedsim.task import Loss
from fedsim.task.loss_detection import is_cross_entropy
from fedsim.task.losses.cross_entropy import CrossEntropy

MIN_PARAMETERS = 60_000
"""A smaller model without convolutions trains faster in PyTorch's lanes, which batch many clients."""


def prefers_native(work: LocalTrainingConfig, module: nn.Module, *, to_lanes: bool) -> bool:
    """Whether to try the library instead of PyTorch's lanes, or else of its kernels for one client."""
    if work.kernel != "auto":
        return work.kernel == "native"
    weights = list_trainable_parameters(module)
    is_tiny = sum(map(Tensor.numel, weights)) < MIN_PARAMETERS and all(weight.ndim < 4 for weight in weights)
    return work.rules.native and work.lane == "auto" and not (is_tiny and to_lanes)


def plan_training(
    work: LocalTrainingConfig,
    module: nn.Module,
    shape: Shape,
    loss: Loss,
    y: Tensor | None,
    *,
    needs_two_examples: bool,
) -> NativePlan:
    """Return how the library trains a module, or raise UnsupportedError. A custom loss is tried on the targets `y`."""
    if work.memory_saving_option is not None:
        raise UnsupportedError(f"client.{work.memory_saving_option} is set")
    if work.lane not in ("auto", 1):
        raise UnsupportedError(f"it trains one client at a time, and client.lane is {work.lane}")
    if frozen := [name for name, weight in module.named_parameters() if not weight.requires_grad]:
        raise UnsupportedError(f"the parameter {frozen[0]} is frozen")
    program = lower_module(module, shape, needs_two_examples=needs_two_examples, rules=work.rules)
    used = {index for node in program.nodes for index in (node.weight, node.bias)}
    if unused := [name for index, (name, _) in enumerate(module.named_parameters()) if index not in used]:
        raise UnsupportedError(f"the forward pass does not use the parameter {unused[0]}")
    is_own = loss == CrossEntropy()
    if loss.is_custom and y is not None:
        output = torch.zeros(len(y), *program.output_shape)
        ends_in_log = isinstance(program.table.layers[-1].operation, LogSoftmax)
        with random_generators.restoring_generators():
            is_own = is_cross_entropy(loss, output, y.clone(), of_log_softmax=ends_in_log)
    plan = NativePlan(program, is_own, needs_two_examples)
    if work.feature_layers:
        # This fails if the library cannot give those features.
        Passes(plan, module, program.table, work.feature_layers)
    return plan


def describe_integer_input(module: nn.Module) -> str:
    """Return why the library cannot run a model of tokens."""
    layers = (f"{name} ({type(part).__name__})" for name, part in module.named_modules() if part._parameters)
    return f"the library has no layer for integer inputs, as {next(layers, 'the model')} takes"


def refuse_if_required(work: LocalTrainingConfig, reason: str) -> None:
    """Raise ScenarioError if the scenario insists on the native kernel."""
    if work.kernel == "native":
        remedy = "With `auto` or `torch`, PyTorch trains instead"
        raise ScenarioError(f"client.kernel: the native kernel cannot be used: {reason}. {remedy}")
