"""Split a module into a frozen backbone, whose features can be cached, and the head that follows it.

A split is proposed in one of two ways, and is used only if a trial shows that it computes what the module does:

- One submodule holds all trainable parameters, and the module returns its output. A decoder of the transformers
  library may return that output for one token.
- torch.fx traces the module. The cut is the last point before any trainable or random operation at which a single
  tensor carries everything that follows.
"""

from __future__ import annotations

import warnings
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

import torch
from torch import Tensor, fx, nn

from fedsim.models.modules import fx_tracing, random_generators
from fedsim.models.modules.buffers import restore_modes
from fedsim.models.modules.building import list_trainable_parameters
from fedsim.models.modules.flops import Flops, count_flops
from fedsim.models.modules.restore_after_forward import add_noise_to_weights, are_tensors_equal
from fedsim.models.modules.trial_run import TRIAL_SEED, trial_run
from fedsim.system.memory_limit import is_allocation_error

Forward = Callable[[Tensor], Tensor]
_Split = tuple[Forward, Forward, Sequence[Tensor]]
"""The backbone, the head, and the buffers that the backbone may read."""


class Part(nn.Module):
    """A module with all the parameters and buffers of `whole`, in the same order, that computes only `forward`."""

    def __init__(self, whole: nn.Module, forward: Forward) -> None:
        super().__init__()
        self.whole = whole
        # The tuple keeps a module from being registered a second time.
        self._forward = (forward,)

    def forward(self, x: Tensor) -> Tensor:
        """Run the part."""
        return self._forward[0](x)


@dataclass(frozen=True, eq=False)
class FrozenBackbone:
    """A module as `head(compute_features(x))`, where an example's features depend on nothing but the example."""

    compute_features: Forward
    head: Part
    feature_shape: tuple[int, ...]
    saved_flops: float
    head_flops: Flops
    buffers: Sequence[tuple[Tensor, Tensor]]
    """Each buffer that the backbone may read, with its initial value."""
    modes: Sequence[tuple[nn.Module, bool]]

    def prepare(self) -> bool:
        """Set the layers' modes as the module's own forward pass would. Return whether the backbone is unchanged."""
        restore_modes(self.modes)
        return all(torch.equal(buffer, initial) for buffer, initial in self.buffers)


def find_frozen_backbone(module: nn.Module, x: Tensor) -> FrozenBackbone | None:
    """Return the module's split in its current mode, or None if it has none that saves half of the forward pass.

    `x` is a trial batch of four examples.

    >>> module = nn.Sequential(nn.Linear(9, 5).requires_grad_(False), nn.ReLU(), nn.Dropout(), nn.Linear(5, 2))
    >>> find_frozen_backbone(module, torch.arange(36.0).view(4, 9)).feature_shape
    (5,)
    """
    if all(weight.requires_grad for weight in module.parameters()):
        return None
    for propose in _cut_before_head_layer, _cut_traced_graph:
        try:
            with warnings.catch_warnings(), torch.enable_grad():
                warnings.simplefilter("ignore")
                with trial_run(module, x.device):
                    split = propose(module, x)
                found = None if split is None else _try_split(module, x, split)
        except Exception as error:
            # Tracing fails in many ways, and the whole module serves then.
            if isinstance(error, torch.OutOfMemoryError) or is_allocation_error(error):
                raise
            continue
        if found is not None:
            return found
    return None


class _HeadReached(BaseException):
    """Ends a forward pass early, with the inputs of the head. The module's own handlers do not catch it."""


def _cut_before_head_layer(module: nn.Module, x: Tensor) -> _Split | None:
    count = len(list_trainable_parameters(module))
    layers = [layer for layer in module.modules() if not _has_frozen_parameters(layer)]
    head = next((layer for layer in reversed(layers) if len(list_trainable_parameters(layer)) == count), None)
    if head is None:
        return None
    outputs: list[Any] = []
    with head.register_forward_hook(lambda _, __, output: outputs.append(output)), torch.no_grad():
        result = module(x.clone())
    is_decoder = type(module).__module__.startswith("transformers.") and head is getattr(module, "score", None)
    if len(outputs) != 1 or not (outputs[0] is result or is_decoder):
        return None
    own = {id(buffer) for buffer in head.buffers()}
    backbone = partial(_run_without if is_decoder else _run_until, module, head)
    return backbone, head, [buffer for buffer in module.buffers() if id(buffer) not in own]


def _run_without(module: nn.Module, head: nn.Module, x: Tensor) -> Tensor:
    """Let the head return its input, so that the decoder selects the features of the token that it classifies."""
    with head.register_forward_hook(lambda _, inputs, __: inputs[0]):
        features: Tensor = module(x)
    return features


def _run_until(module: nn.Module, head: nn.Module, x: Tensor) -> Tensor:
    def stop(_: nn.Module, inputs: tuple[Any, ...], keywords: dict[str, Any]) -> None:
        raise _HeadReached(*inputs, *keywords.values())

    try:
        with head.register_forward_pre_hook(stop, with_kwargs=True):
            module(x)
    except _HeadReached as reached:
        features: Tensor
        (features,) = reached.args
        return features
    raise RuntimeError("the model's forward pass skips its trainable layers for some inputs")


def _cut_traced_graph(module: nn.Module, x: Tensor) -> _Split | None:
    # Through this root, the module's hooks are traced too, and the tracer's constants stay out of the module.
    root = nn.Sequential(module)
    # A frozen submodule is one operation, so that it need not be traceable.
    graph = fx_tracing.trace(root, records_len=True, records_buffers=True, is_leaf=_is_frozen)
    nodes = list(graph.nodes)
    interpreter = fx.Interpreter(root, graph=graph)
    interpreter.env[nodes[0]] = x.clone()
    done = {nodes[0]}
    live = [nodes[0]]
    cut = 0
    random_generators.seed_global_generators(TRIAL_SEED, x.device)
    for position, node in enumerate(nodes[1:-1], 1):
        value = interpreter.env[node] = interpreter.run_node(node)
        is_trained = isinstance(value, Tensor) and value.requires_grad
        if node.op == "call_module":
            is_trained = bool(list_trainable_parameters(root.get_submodule(str(node.target))))
        if is_trained or random_generators.has_used_randomness_since_seeding(TRIAL_SEED, x.device):
            break
        done.add(node)
        live = [earlier for earlier in (*live, node) if not done.issuperset(earlier.users)]
        if live == [node] and _are_features(value, x):
            cut = position
    if not cut:
        return None
    backbone = _extract_graph(root, nodes[0], nodes[1 : cut + 1], nodes[cut])
    head = _extract_graph(root, nodes[cut], nodes[cut + 1 : -1], nodes[-1].args[0])
    return backbone, head, list(backbone.buffers())


def _extract_graph(root: nn.Module, source: fx.Node, nodes: Iterable[fx.Node], result: fx.Node) -> fx.GraphModule:
    graph = fx.Graph()
    copies = {source: graph.placeholder("x")}
    for node in nodes:
        copies[node] = graph.node_copy(node, copies.__getitem__)
    graph.output(copies[result])
    part = fx.GraphModule(root, graph)
    # Each graph has its own class, whose `__call__` prints the traceback of an error even if a trial catches it.
    type(part).__call__ = nn.Module.__call__  # type: ignore[method-assign]
    return part


def _try_split(module: nn.Module, x: Tensor, split: _Split) -> FrozenBackbone | None:
    backbone, head, buffers = split
    initial = [(buffer, buffer.clone()) for buffer in buffers]
    # 16-bit layers round differently in batches of different sizes.
    tolerance = 1e-4 if all(weight.element_size() >= 4 for weight in module.parameters()) else 3e-2
    with trial_run(module, x.device):
        flops = count_flops(module, x.clone())
        # The forward pass may itself put layers into eval mode.
        modes = [(layer, layer.training) for layer in module.modules()]
        random_generators.seed_global_generators(TRIAL_SEED, x.device)
        with torch.no_grad():
            features = backbone(x.clone())
            in_parts = torch.cat([backbone(part.clone()).flatten() for part in (x[:1], x[1:])])
            # A function of the whole batch, such as `x / x.max()`, can be the same in both parts by chance.
            among_others = [backbone(torch.cat([x[:1], others]))[:1] for others in _make_extreme_examples(x[1:])]
        if (
            random_generators.has_used_randomness_since_seeding(TRIAL_SEED, x.device)
            or not all(are_tensors_equal(*pair) for pair in initial)
            or not _are_features(features, x)
            or not _are_close(features.flatten(), in_parts, tolerance)
            or not all(_are_close(features[:1], first, tolerance) for first in among_others)
        ):
            return None
        head_flops = count_flops(head, features.clone())
        if flops.forward <= 2 * head_flops.forward:
            return None
        # Other weights expose a value that tracing has turned into a constant.
        add_noise_to_weights(list_trainable_parameters(module))
        operations, tensors = _trace_training_step(module, module, x)
        own_operations, own_tensors = _trace_training_step(module, head, features.contiguous())
        pairs = zip(tensors, own_tensors, strict=True)
        if operations != own_operations or not all(_are_close(*pair, tolerance) for pair in pairs):
            return None
    shape = tuple(features.shape[1:])
    saved_flops = flops.forward - head_flops.forward
    return FrozenBackbone(backbone, Part(module, head), shape, saved_flops, head_flops, initial, modes)


def _make_extreme_examples(x: Tensor) -> list[Tensor]:
    """Return examples far above and far below the range of `x`. There are none for token ids."""
    if not x.is_floating_point():
        return []
    distance = 10 * (1 + x.abs().max())
    return [3 * x + distance, 3 * x - distance]


def _trace_training_step(module: nn.Module, forward: Forward, x: Tensor) -> tuple[set[str], list[Tensor]]:
    """Return the custom operations of a backward pass, and the output, the gradients and the new buffers."""
    with trial_run(module, x.device):
        output = forward(x.clone())
        # torch.fx traces through an `autograd.Function`, and so loses its backward pass.
        pending: list[Any] = [output.grad_fn]
        seen: set[Any] = set()
        while pending:
            if (function := pending.pop()) is not None and function not in seen:
                seen.add(function)
                pending += [following for following, _ in function.next_functions]
        custom = {node.name() for node in seen if issubclass(type(node), torch.autograd.function.FunctionCtx)}
        weights = list_trainable_parameters(module)
        direction = torch.rand(output.shape).to(output)
        gradients = torch.autograd.grad(output, weights, direction, allow_unused=True, materialize_grads=True)
        return custom, [output.detach(), *gradients, *(buffer.clone() for buffer in module.buffers())]


def _are_features(value: object, x: Tensor) -> bool:
    if not isinstance(value, Tensor) or value.dtype != torch.float32 or value.shape[:1] != x.shape[:1]:
        return False
    # A model may trim the padding of token sequences, so that their features have no fixed shape.
    return value.dim() == 2 or (value.dim() > 2 and x.is_floating_point())


def _are_close(expected: Tensor, actual: Tensor, tolerance: float) -> bool:
    if expected.shape != actual.shape:
        return False
    if are_tensors_equal(expected, actual):
        return True
    # The absolute term is for gradients that are zero but for rounding.
    return bool((expected - actual).abs().max() <= tolerance * expected.abs().max() + 1e-6)


def _has_frozen_parameters(module: nn.Module) -> bool:
    return not all(weight.requires_grad for weight in module.parameters())


def _is_frozen(module: nn.Module) -> bool:
    return _has_frozen_parameters(module) and not list_trainable_parameters(module)
