"""What the native kernel knows about a module and its loss."""

from __future__ import annotations

from dataclasses import dataclass

from torch import nn

from fedsim.clients.kernels.native.lowering import Program, lower
from fedsim.clients.kernels.native.statistics import Statistics
from fedsim.clients.kernels.tracing.table import Shape, Table
from fedsim.clients.kernels.tracing.tracer import trace_table
from fedsim.models.modules.building import list_trainable_parameters


@dataclass(frozen=True)
class NativePlan:
    """A module's program, whether the loss is the library's own, and whether a batch of one uses running statistics."""

    program: Program
    has_cross_entropy: bool
    needs_two_examples: bool


def lower_module(
    module: nn.Module, input_shape: Shape, *, needs_two_examples: bool = False, table: Table | None = None
) -> Program:
    """Return the program of a module in its current mode, or raise UnsupportedError. A known `table` saves tracing."""
    table = table or trace_table(module, input_shape)
    weights = list_trainable_parameters(module)
    return lower(table, weights, Statistics(module, table), needs_two_examples=needs_two_examples)
