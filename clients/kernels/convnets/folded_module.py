"""Evaluate a network with each batch normalization folded into the convolution before it."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor, fx, nn
from torch.nn import functional
from torch.nn.utils.fusion import fuse_conv_bn_weights

from fedsim.clients.kernels.tracing.graph import record_graph
from fedsim.models.modules import random_generators, torch_private
from fedsim.models.modules.restore_after_forward import restoring_module_tensors
from fedsim.system.memory_limit import is_allocation_error

_IN_PLACE: dict[Any, Callable[[Tensor], Tensor]] = {
    **dict.fromkeys((nn.ReLU, torch.relu, functional.relu, "relu"), torch.relu_),
    **dict.fromkeys((nn.ReLU6, functional.relu6), lambda x: x.clamp_(0.0, 6.0)),
}


class FoldedModule(fx.Interpreter):
    """Runs a module's graph with its current parameters and buffers. `run(x)` returns the output."""

    def __init__(self, module: nn.Module, graph: fx.Graph) -> None:
        super().__init__(module, graph=graph)
        self.extra_traceback = False
        self.norms = {norm.args[0]: norm for norm in graph.nodes if self._can_fold(norm)}
        """The normalization that each convolution includes."""
        self._shortcuts: dict[fx.Node, Callable[[Tensor], Tensor]] = {}
        for norm in self.norms.values():
            self._shortcuts[norm] = lambda x: x
            if len(norm.users) == 1:
                (user,) = norm.users
                if user.args[:1] == (norm,) and (activation := _IN_PLACE.get(self._get_kind(user))):
                    self._shortcuts[user] = activation

    def run_node(self, n: fx.Node) -> Any:
        """Run one operation, or what replaces it."""
        if n not in self.norms and n not in self._shortcuts:
            return super().run_node(n)
        x = self.env[n.all_input_nodes[0]]
        if n in self._shortcuts:
            return self._shortcuts[n](x)
        convolution = self.fetch_attr(str(n.target))
        norm = self.fetch_attr(str(self.norms[n].target))
        statistics = norm.running_mean, norm.running_var, norm.eps
        weight, bias = fuse_conv_bn_weights(convolution.weight, convolution.bias, *statistics, norm.weight, norm.bias)
        return torch_private.convolve(convolution, x, weight, bias)

    def _can_fold(self, node: fx.Node) -> bool:
        if self._get_kind(node) is not nn.BatchNorm2d or len(node.args) != 1:
            return False
        (source,) = node.all_input_nodes
        norm = self.fetch_attr(str(node.target))
        is_fixed = not norm.training and norm.running_mean is not None
        return is_fixed and self._get_kind(source) is nn.Conv2d and len(source.users) == 1

    def _get_kind(self, node: fx.Node) -> Any:
        if node.op != "call_module":
            return node.target if node.op in ("call_function", "call_method") else None
        part = self.fetch_attr(str(node.target))
        return None if "forward" in vars(part) else type(part)


def fold_module(module: nn.Module, input_shape: tuple[int, ...]) -> Callable[[Tensor], Tensor]:
    """Return a faster forward function for a module in eval mode, or the module itself if there is none."""
    if not any(type(part) is nn.BatchNorm2d for part in module.modules()):
        return module
    x = torch.rand((2, *input_shape), generator=torch.Generator().manual_seed(0))
    with torch.no_grad(), random_generators.restoring_generators(), restoring_module_tensors(module):
        try:
            folded = FoldedModule(module, record_graph(module))
            if not folded.norms:
                return module
            expected = module(x.clone())
            agrees = (folded.run(x) - expected).norm() <= 1e-3 * expected.norm()
        except Exception as error:  # Tracing fails with many types of error.
            if is_allocation_error(error):
                raise
            return module
    return folded.run if agrees else module
