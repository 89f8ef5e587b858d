"""Decide whether the native library trains a model. The decision depends on shapes and settings, never on timings."""

from __future__ import annotations

from dataclasses import dataclass

import torch
from torch import Tensor, nn

from fedsim.clients.kernels.native.lowering import Program, lower
from fedsim.clients.kernels.native.statistics import Statistics
from fedsim.clients.kernels.native.structs import Kind
from fedsim.clients.kernels.tracing.table import LogSoftmax, Shape, UnsupportedError
from fedsim.clients.kernels.tracing.tracer import trace_table
from fedsim.core import LocalTrainingConfig, ScenarioError
from fedsim.models.modules import random_generators
from fedsim.models.modules.building import list_trainable_parameters
from fedsim.task import Loss
from fedsim.task.loss_detection import is_cross_entropy
from fedsim.task.losses.cross_entropy import CrossEntropy

MIN_PRODUCTS = 20_000
"""A model with fewer multiply-adds per example trains faster in PyTorch's lanes, which batch many clients."""


@dataclass(frozen=True)
class NativePlan:
    """A module's program, whether the loss is the library's own, and whether a batch of one uses running statistics."""

    program: Program
    has_cross_entropy: bool
    needs_two_examples: bool

    def is_faster(self, *, than_lanes: bool) -> bool:
        """Whether the library beats PyTorch's lanes, or else its kernels for one client."""
        is_convolutional = any(node.kind == Kind.CONVOLUTION for node in self.program.nodes)
        return not than_lanes or is_convolutional or self.program.products >= MIN_PRODUCTS


def lower_module(module: nn.Module, input_shape: Shape, *, needs_two_examples: bool = False) -> Program:
    """Return the program of a module in its current mode, or raise UnsupportedError."""
    table = trace_table(module, input_shape)
    return lower(
        table, list_trainable_parameters(module), Statistics(module, table), needs_two_examples=needs_two_examples
    )


def plan_training(
    module: nn.Module, input_shape: Shape, loss: Loss, y: Tensor | None, *, needs_two_examples: bool
) -> NativePlan:
    """Return how the library trains a module, or raise UnsupportedError. A custom loss is tried on the targets `y`."""
    program = lower_module(module, input_shape, needs_two_examples=needs_two_examples)
    used = {index for node in program.nodes for index in (node.weight, node.bias)}
    names = [name for name, weight in module.named_parameters() if weight.requires_grad]
    if unused := [name for index, name in enumerate(names) if index not in used]:
        raise UnsupportedError(f"the forward pass does not use the parameter {unused[0]}")
    is_own = loss == CrossEntropy()
    if loss.is_custom and y is not None:
        ends_in_log = isinstance(program.table.layers[-1].operation, LogSoftmax)
        with random_generators.restoring_generators():
            is_own = is_cross_entropy(
                loss, torch.zeros(len(y), *program.output_shape), y.clone(), of_log_softmax=ends_in_log
            )
    return NativePlan(program, is_own, needs_two_examples)


def check_settings(work: LocalTrainingConfig, device: torch.device, *, tokens: bool) -> None:
    """Raise UnsupportedError if a setting rules the library out."""
    if device.type != "cpu":
        raise UnsupportedError(f"it runs on a CPU, and the device is {device}")
    if work.memory_saving_option is not None:
        raise UnsupportedError(f"client.{work.memory_saving_option} is set")
    if work.lane != "auto" and (work.lane > 1 or work.kernel == "auto"):
        raise UnsupportedError(f"client.lane is {work.lane}")


def refuse_if_required(work: LocalTrainingConfig, reason: str) -> None:
    """Raise ScenarioError if the scenario insists on the native kernel."""
    if work.kernel == "native":
        raise ScenarioError(
            f"client.kernel: the native kernel cannot be used: {reason}. With `auto` or `torch`, PyTorch trains"
        )
