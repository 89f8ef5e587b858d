"""Turn a module into a table of layers, from which every hand-written kernel is built.

Every operation in the module's torch.fx graph must have a reader in `spellings`. As a second guard, the graph and the
module must give the same output and the same autograd graph on a trial batch.
"""

from __future__ import annotations

from collections.abc import Set
from inspect import isfunction
from math import prod
from traceback import walk_tb
from typing import Any

import torch
from torch import Tensor, fx, nn
from torch.autograd.function import BackwardCFunction

from fedsim.clients.kernels.tracing import table as ops
from fedsim.clients.kernels.tracing.builder import TableBuilder
from fedsim.clients.kernels.tracing.graph import record_graph
from fedsim.clients.kernels.tracing.sequence_builder import SequenceBuilder
from fedsim.clients.kernels.tracing.table import Layer, Shape, Table, UnsupportedError
from fedsim.models import Model
from fedsim.models.linear import Linear
from fedsim.models.mlp import Mlp
from fedsim.models.modules import random_generators
from fedsim.models.modules.model_output_check import hash_module_attributes
from fedsim.models.modules.trial_run import TRIAL_SEED, trial_run
from fedsim.plugins.errors import locate_error_in_user_code
from fedsim.plugins.variable_change_detection import find_changed_variable_names
from fedsim.system.memory_limit import is_allocation_error

_TRIAL_EXAMPLES = 3


def trace_table(module: nn.Module, input_shape: Shape, *, only: Set[object] | None = None) -> Table:
    """Return the layers that a module runs in its current mode. The module and the generators stay unchanged.

    `only` limits the spellings and idioms to those of a PyTorch kernel. `forward` may then set attributes, but not
    branch on its optional arguments or on shapes.

    Raises
    ------
    UnsupportedError : the module does something that a table cannot express.

    >>> [layer.shape for layer in trace_table(nn.Sequential(nn.Flatten(), nn.Linear(6, 4)), (2, 3)).layers]
    [(6,), (4,)]
    """
    device = next((weight.device for weight in module.parameters()), random_generators.CPU)
    try:
        with torch.inference_mode(mode=False), torch.enable_grad(), trial_run(module, device):
            x = torch.randn((_TRIAL_EXAMPLES, *input_shape)).to(device)
            if only is None and (vocabulary := count_tokens(module)):
                x = torch.randint(vocabulary, x.shape).to(device)
            if only is None:
                graph = _record_stateless(module, SequenceBuilder(module, x))
                builder: TableBuilder = SequenceBuilder(module, x)
            else:
                graph = record_graph(module)
                builder = TableBuilder(module, x, only)
            random_generators.seed_global_generators(TRIAL_SEED, device)
            *_, output = map(builder.run_node, graph.nodes)
            _compare_with_module(module, x, output, has_sequences=only is None)
            table = builder.build()
    except Exception as error:  # Tracing fails with many types of error. A broken module is reported elsewhere.
        if isinstance(error, torch.OutOfMemoryError) or is_allocation_error(error):
            raise
        called = {frame.f_code.co_name for frame, _ in walk_tb(error.__traceback__)}
        if "pack_padded_sequence" in called or any(map(_packs_sequences, module.modules())):
            raise UnsupportedError("forward packs its sequences with pack_padded_sequence") from error
        if isinstance(error, UnsupportedError):
            raise
        cause = str(error).partition("\n")[0][:160]
        place = locate_error_in_user_code(error)
        raise UnsupportedError(f"forward{place and ' at '}{place} cannot be traced: {cause}") from error
    return table


def get_known_table(config: Model, module: nn.Module, input_shape: Shape) -> Table | None:
    """Return the table of the model `linear` or `mlp`, or else None. Tracing would take as long as ten rounds."""
    if type(config) not in (Linear, Mlp) or config.is_custom_module or config.numbered_inputs:
        return None
    layers = [Layer(ops.Reshape(), (0,), (prod(input_shape),), "flatten")]
    borders: dict[str, ops.Pair] = {}
    for name, part in module.named_modules():
        if not isinstance(part, nn.Linear):
            continue
        if borders:
            layers.append(Layer(ops.Activation("relu"), (len(layers),), layers[-1].shape, "relu"))
        borders[name] = len(layers), len(layers) + 1
        dense = ops.Dense(part.weight, part.bias)
        layers.append(Layer(dense, (len(layers),), (part.out_features,), f"{name} (Linear)"))
    return Table(input_shape, tuple(layers), borders | {"": (0, len(layers))})


def count_tokens(module: nn.Module) -> int:
    """Return the size of a module's smallest embedding. Without one, this is 0, and the module is traced on floats."""
    return min((len(part.weight) for part in module.modules() if isinstance(part, nn.Embedding)), default=0)


def _packs_sequences(part: nn.Module) -> bool:
    forward = getattr(type(part), "forward", None)
    return isfunction(forward) and "pack_padded_sequence" in forward.__code__.co_names


def _record_stateless(module: nn.Module, shapes: SequenceBuilder) -> fx.Graph:
    before = hash_module_attributes(module)
    graph = record_graph(module, shapes)
    stored = [name for part in module.modules() for name, value in vars(part).items() if isinstance(value, fx.Proxy)]
    if changed := stored or find_changed_variable_names(before, hash_module_attributes(module)):
        raise UnsupportedError(f"forward changes {' and '.join(changed)}")
    return graph


def _compare_with_module(module: nn.Module, x: Tensor, traced: Tensor, *, has_sequences: bool) -> None:
    for has_gradients in (True,) if module.training else (True, False):
        random_generators.seed_global_generators(TRIAL_SEED, x.device)
        with torch.set_grad_enabled(has_gradients):
            output = module(x.clone())
        if has_gradients and _list_backward_steps(output) != _list_backward_steps(traced):
            raise UnsupportedError("forward has a block under no_grad or autocast, or a branch that tracing misses")
        # Without gradients, PyTorch takes other algorithms for recurrent layers and for linear layers on sequences.
        rounding = 1e-5 * float(traced.detach().nan_to_num().abs().max()) if has_sequences and not has_gradients else 0
        if output.shape != traced.shape or not torch.allclose(output, traced, atol=1e-8 + rounding, equal_nan=True):
            raise UnsupportedError("forward gives another output while it is traced")


def _list_backward_steps(output: Tensor) -> list[str]:
    """Name the nodes of an autograd graph. torch.fx sees only the forward half of a user's `autograd.Function`."""
    names: dict[object, str] = {}
    waiting: list[Any] = [output.grad_fn]
    while waiting:
        step = waiting.pop()
        if isinstance(step, BackwardCFunction):
            raise UnsupportedError(f"{type(step).__name__.removesuffix('Backward')} is a torch.autograd.Function")
        if step is not None and step not in names:
            names[step] = step.name()
            waiting += [earlier for earlier, _ in step.next_functions]
    return [*names.values()]
