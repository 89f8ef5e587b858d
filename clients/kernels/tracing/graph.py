"""Record a forward pass with torch.fx, and refuse the hooks and side effects that a graph cannot show."""

from __future__ import annotations

import operator
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from typing import Any

from torch import Tensor, fx, nn
from torch.nn import functional
from torch.overrides import TorchFunctionMode

from fedsim.clients.kernels.tracing.table import UnsupportedError
from fedsim.models.modules import input_output_hooks, random_generators
from fedsim.models.modules.fx_tracing import SingleThreadTracer, trace
from fedsim.models.modules.trial_run import TRIAL_SEED

_HOOKS = "_forward_hooks", "_forward_pre_hooks", "_backward_hooks", "_backward_pre_hooks"


def record_graph(module: nn.Module, *, fills_defaults: bool) -> fx.Graph:
    """Return the graph of a forward pass, or raise an error. This seeds the global generators.

    A node's `meta["borders"]` lists the (name, node) of each submodule's input or output that is passed next.
    """
    _refuse_hooks(module)
    random_generators.seed_global_generators(TRIAL_SEED)
    with _RefuseRealTensors(module.buffers()):
        graph = trace(module, records_len=True, tracer=_Tracer(fills_defaults=fills_defaults))
    # The graph would hold the outcome of a draw as a constant.
    if random_generators.has_used_randomness_since_seeding(TRIAL_SEED):
        raise UnsupportedError("forward draws random numbers outside dropout")
    return graph


def _refuse_hooks(module: nn.Module) -> None:
    if any(getattr(nn.modules.module, f"_global{kind}") for kind in _HOOKS):
        raise UnsupportedError("a hook is registered for all modules")
    for name, part in module.named_modules():
        hooks = [hook for kind in _HOOKS for hook in getattr(part, kind).values()]
        # fedsim's own hooks, which adapt dict inputs and outputs, leave a tensor unchanged.
        if any(getattr(hook, "__module__", None) != input_output_hooks.__name__ for hook in hooks):
            raise UnsupportedError(f"{name or 'the model'} ({type(part).__name__}) has a hook")
    for name, weight in module.named_parameters():
        if weight._backward_hooks or weight._post_accumulate_grad_hooks:
            raise UnsupportedError(f"the parameter {name} has a hook")
    if "forward" in vars(module) or any("__call__" in vars(kind) for kind in {*type(module).mro()} - {nn.Module}):
        raise UnsupportedError(f"{type(module).__name__} replaces `forward` or `__call__`")


class _RefuseRealTensors(TorchFunctionMode):
    """torch.fx runs an operation on real tensors instead of recording it, such as the update of a counter."""

    def __init__(self, buffers: Iterable[Tensor]) -> None:
        super().__init__()
        self._buffers = {id(buffer) for buffer in buffers}

    def __torch_function__(
        self,
        func: Callable[..., Any],
        types: Collection[type],
        args: Sequence[Any] = (),
        kwargs: Mapping[str, Any] | None = None,
    ) -> Any:
        allowed = self._buffers if func is functional.batch_norm else set()
        for value in (*args, *(kwargs or {}).values()):
            items = value if isinstance(value, list | tuple) else [value]
            if any(isinstance(item, Tensor) and id(item) not in allowed for item in items):
                raise UnsupportedError(f"{func.__name__} uses a buffer or a constant tensor outside a layer")
        return func(*args, **(kwargs or {}))


def _record(function: Callable[[Any, Any], Any]) -> Callable[[fx.Proxy, Any], fx.Proxy]:
    return lambda proxy, other: proxy.tracer.create_proxy("call_function", function, (proxy, other), {})


class _Proxy(fx.Proxy):
    """torch.fx's own proxy records `a += b` as `a + b`, and ignores `a.data = b`."""

    __iadd__ = _record(operator.iadd)
    __isub__ = _record(operator.isub)
    __imul__ = _record(operator.imul)
    __itruediv__ = _record(operator.itruediv)

    def __setattr__(self, name: str, value: Any) -> None:
        if hasattr(Tensor, name):
            raise UnsupportedError(f"forward assigns to a tensor's `{name}`")
        super().__setattr__(name, value)


class _Tracer(SingleThreadTracer):
    def __init__(self, *, fills_defaults: bool) -> None:
        super().__init__()
        self._fills_defaults = fills_defaults

    def proxy(self, node: fx.Node) -> fx.Proxy:
        return _Proxy(node, self)

    def create_args_for_root(self, root_fn: Any, is_module: bool, concrete_args: Any = None) -> Any:
        if self._fills_defaults:
            return root_fn, [self.root, self.create_proxy("placeholder", "x", (), {})]
        return super().create_args_for_root(root_fn, is_module, concrete_args)

    def call_module(
        self, m: nn.Module, forward: Callable[..., Any], args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> Any:
        if not self.is_own_thread():
            return forward(*args, **kwargs)
        self._mark_border(m, args[0] if args else None)
        output = super().call_module(m, forward, args, kwargs)
        self._mark_border(m, output)
        return output

    def _mark_border(self, part: nn.Module, value: object) -> None:
        node = value.node if isinstance(value, fx.Proxy) else None
        last = next(iter(reversed(self.graph.nodes)))
        last.meta.setdefault("borders", []).append((self.path_of_module(part), node))
