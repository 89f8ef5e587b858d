"""Decide whether the native library trains a model. The decision depends on shapes and settings, never on timings."""

from __future__ import annotations

import torch
from torch import Tensor, nn

from fedsim.clients.kernels.native.network import PASS_EXAMPLES
from fedsim.clients.kernels.native.passes import Passes
from fedsim.clients.kernels.native.plan import NativePlan, lower_module
from fedsim.clients.kernels.optimizer_step_settings import OptimizerStepSettings
from fedsim.clients.kernels.tracing.table import LogSoftmax, Shape, Table, UnsupportedError
from fedsim.clients.kernels.tracing.tracer import count_tokens
from fedsim.core import LocalTrainingConfig, ScenarioError
from fedsim.models.modules import random_generators
from fedsim.models.modules.building import list_trainable_parameters
from fedsim.models.modules.recurrent import GruModule
from fedsim.task import Loss
from fedsim.task.classes_first import ClassesFirstTokenCrossEntropy
from fedsim.task.loss_detection import is_cross_entropy
from fedsim.task.losses.cross_entropy import CrossEntropy
from fedsim.task.losses.token_cross_entropy import TokenCrossEntropy

MIN_PARAMETERS = 60_000
"""A smaller model without convolutions or recurrence is small: Python takes longer than its step."""
_OWN_LOSSES = {None: CrossEntropy(), 0: ClassesFirstTokenCrossEntropy(), 1: TokenCrossEntropy()}
"""The loss that the library computes, by the program's `class_axis`."""


def prefers_native(work: LocalTrainingConfig, module: nn.Module, *, to_lanes: bool) -> bool:
    """Whether to try the library, even if Python then runs in each step of each client."""
    if work.kernel != "auto":
        return work.kernel == "native"
    gains_from_lanes = to_lanes and is_small(module) and not (work.runs_hooks_in_turn and work.lane_bytes is None)
    return not work.began_on_pytorch and work.lane == "auto" and not gains_from_lanes


def is_small(module: nn.Module) -> bool:
    """Whether PyTorch's lanes, which run Python once for many clients, are faster if a step needs any."""
    if any(isinstance(part, nn.RNNBase | GruModule) for part in module.modules()):
        return False
    weights = list_trainable_parameters(module)
    return sum(map(Tensor.numel, weights)) < MIN_PARAMETERS and all(weight.ndim < 4 for weight in weights)


def may_skip_python(work: LocalTrainingConfig, loss: Loss) -> bool:
    """Whether `auto` tries the library for a small model, because the settings need no Python in a step."""
    is_open = work.kernel == work.lane == "auto" and work.lane_bytes is None
    if not is_open or work.began_on_pytorch or not work.has_plain_steps:
        return False
    is_sgd = OptimizerStepSettings.from_config(work).is_heavy_ball
    return is_sgd and work.batch_size <= PASS_EXAMPLES and (loss.is_custom or loss in _OWN_LOSSES.values())


def plan_training(
    work: LocalTrainingConfig,
    module: nn.Module,
    shape: Shape,
    loss: Loss,
    y: Tensor | None,
    *,
    needs_two_examples: bool,
    table: Table | None = None,
) -> NativePlan:
    """Return how the library trains a module, or raise UnsupportedError. A custom loss is tried on the targets `y`."""
    if work.memory_saving_option is not None:
        raise UnsupportedError(f"client.{work.memory_saving_option} is set")
    if work.lane not in ("auto", 1):
        raise UnsupportedError(f"it trains one client at a time, and client.lane is {work.lane}")
    trained = [name for name, weight in module.named_parameters() if weight.requires_grad]
    embeddings = {id(part.weight) for part in module.modules() if isinstance(part, nn.Embedding)}
    named = [(name, weight) for name, weight in module.named_parameters() if id(weight) not in embeddings]
    if frozen := [name for name, weight in named if not weight.requires_grad]:
        raise UnsupportedError(f"the parameter {frozen[0]} is frozen")
    program = lower_module(module, shape, needs_two_examples=needs_two_examples, table=table)
    if unused := [name for index, name in enumerate(trained) if index not in program.used_parameters]:
        raise UnsupportedError(f"the forward pass does not use the parameter {unused[0]}")
    is_own = loss == _OWN_LOSSES[program.class_axis]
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


def check_input_type(module: nn.Module, *, tokens: bool) -> None:
    """Raise UnsupportedError unless the inputs are floats, or tokens for an embedding."""
    if tokens and not count_tokens(module):
        raise UnsupportedError("integer inputs need an nn.Embedding")
    if count_tokens(module) and not tokens:
        raise UnsupportedError("the model has an nn.Embedding, but gets floats; only int64 tokens suit the library")


def is_sequence_model(module: nn.Module) -> bool:
    """Whether a module has an embedding, a recurrent layer or a one-dimensional convolution."""
    return any(isinstance(part, nn.Embedding | nn.RNNBase | nn.Conv1d) for part in module.modules())


def refuse_if_required(work: LocalTrainingConfig, reason: str) -> None:
    """Raise ScenarioError if the scenario insists on the native kernel."""
    if work.kernel == "native":
        remedy = "With `auto` or `torch`, PyTorch trains instead"
        raise ScenarioError(f"client.kernel: the native kernel cannot be used: {reason}. {remedy}")
