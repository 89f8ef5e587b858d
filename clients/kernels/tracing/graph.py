"""Record a forward pass with torch.fx, and refuse the hooks and side effects that a graph cannot show."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from copy import copy
from functools import cached_property
from typing import Any

from torch import Tensor, fx, nn
from torch.nn import functional
from torch.overrides import TorchFunctionMode

from fedsim.clients.kernels.tracing.builder import TableBuilder
from fedsim.clients.kernels.tracing.proxies import Proxy, ShapedProxy, locate, refuse
from fedsim.clients.kernels.tracing.sequence_builder import SequenceBuilder
from fedsim.clients.kernels.tracing.table import UnsupportedError
from fedsim.models.modules import input_output_hooks, random_generators, torch_private
from fedsim.models.modules.fx_tracing import SingleThreadTracer, trace
from fedsim.models.modules.recurrent import read_last_token, run_gru
from fedsim.models.modules.trial_run import TRIAL_SEED


def record_graph(module: nn.Module, builder: SequenceBuilder | None = None) -> fx.Graph:
    """Return the graph of a forward pass, or raise an error. This seeds the global generators.

    `builder` computes one node after the other on a trial batch. With it, `forward` sees its tensors' shapes. A node's
    `meta` has these entries:

    - `place`: the user's line, as `locate` gives it.
    - `borders`: the (name, node) of each submodule's input or output that is passed next.
    - `layer`, with a builder: the called layer, with the options that it had then.
    """
    _refuse_hooks(module)
    random_generators.seed_global_generators(TRIAL_SEED)
    tracer = _Tracer() if builder is None else _ShapedTracer(builder)
    with _RefuseRealTensors(module.buffers(), allows_type=builder is not None):
        graph = trace(module, records_len=True, tracer=tracer)
    # The graph would hold the outcome of a draw as a constant.
    if random_generators.has_used_randomness_since_seeding(TRIAL_SEED):
        raise UnsupportedError("forward draws random numbers outside dropout")
    return graph


def _refuse_hooks(module: nn.Module) -> None:
    if torch_private.has_global_hooks():
        raise UnsupportedError("a hook is registered for all modules")
    for name, part in module.named_modules():
        hooks = torch_private.list_hooks(part)
        # fedsim's own hooks only unpack the input and select the logits.
        if any(getattr(hook, "__module__", None) != input_output_hooks.__name__ for hook in hooks):
            raise UnsupportedError(f"{name or 'the model'} ({type(part).__name__}) has a hook")
    for name, weight in module.named_parameters():
        if torch_private.has_gradient_hooks(weight):
            raise UnsupportedError(f"the parameter {name} has a hook")
    if "forward" in vars(module) or any("__call__" in vars(kind) for kind in {*type(module).mro()} - {nn.Module}):
        raise UnsupportedError(f"{type(module).__name__} replaces `forward` or `__call__`")


class _RefuseRealTensors(TorchFunctionMode):
    """torch.fx runs an operation on real tensors instead of recording it, such as the update of a counter."""

    def __init__(self, buffers: Iterable[Tensor], *, allows_type: bool) -> None:
        super().__init__()
        # `flatten_parameters` reads these, and does nothing else on a CPU.
        self._properties = (Tensor.dtype, Tensor.device, Tensor.is_cuda) if allows_type else ()
        self._buffers = {id(buffer) for buffer in buffers}

    def __torch_function__(
        self,
        func: Callable[..., Any],
        types: Collection[type],
        args: Sequence[Any] = (),
        kwargs: Mapping[str, Any] | None = None,
    ) -> Any:
        if getattr(func, "__self__", None) in self._properties:
            return func(*args)
        allowed = self._buffers if func is functional.batch_norm else set()
        for value in (*args, *(kwargs or {}).values()):
            items = value if isinstance(value, list | tuple) else [value]
            if any(isinstance(item, Tensor) and id(item) not in allowed for item in items):
                operation = "" if func.__name__ == "__get__" else f", in {func.__name__}"
                refuse(f"uses a buffer or a tensor of its own making outside a layer{operation}")
        return func(*args, **(kwargs or {}))


class _Tracer(SingleThreadTracer):
    def proxy(self, node: fx.Node) -> fx.Proxy:
        return Proxy(node, self)

    def create_node(self, *args: Any, **kwargs: Any) -> fx.Node:
        node = super().create_node(*args, **kwargs)
        node.meta["place"] = locate()
        return node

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


class _ShapedTracer(_Tracer):
    """Runs the graph so far whenever `forward` asks for a shape."""

    def __init__(self, builder: TableBuilder) -> None:
        super().__init__()
        self._autowrap_function_ids |= {id(read_last_token), id(run_gru)}
        self._builder = builder
        self._results: dict[fx.Node, Any] = {}
        self._is_running = False

    def proxy(self, node: fx.Node) -> fx.Proxy:
        return ShapedProxy(node, self)

    def create_args_for_root(self, root_fn: Any, is_module: bool, concrete_args: Any = None) -> Any:
        # The other arguments of `forward` keep their defaults.
        return root_fn, [self.root, self.create_proxy("placeholder", "x", (), {})]

    @cached_property
    def batch_size(self) -> fx.Proxy:
        return self.create_proxy("call_method", "size", (self.proxy(next(iter(self.graph.nodes))), 0), {})

    def evaluate(self, node: fx.Node) -> Any:
        """Return a node's result on the trial batch."""
        if node not in self._results:
            self._is_running = True
            try:
                with torch_private.DisableTorchFunction(), random_generators.restoring_generators():
                    for waiting in [*self.graph.nodes][len(self._results) :]:
                        self._results[waiting] = self._builder.run_node(waiting)
            finally:
                self._is_running = False
        return self._results[node]

    def find_batch_axis(self, node: fx.Node) -> int:
        """Return the axis of a node's result that counts the examples."""
        return self._builder.batch_axes.get(id(self.evaluate(node)), 0)

    def is_own_thread(self) -> bool:
        return super().is_own_thread() and not self._is_running

    def getattr(self, attr: str, attr_val: Any, parameter_proxy_cache: dict[str, Any]) -> Any:
        return attr_val if self._is_running else super().getattr(attr, attr_val, parameter_proxy_cache)

    def call_module(
        self, m: nn.Module, forward: Callable[..., Any], args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> Any:
        if not self.is_own_thread():
            return forward(*args, **kwargs)
        is_leaf = self.is_leaf_module(m, "")
        if m in (self.submodule_paths or {}):
            output = super().call_module(m, forward, args, kwargs)
        elif [*m.parameters(), *m.buffers()]:
            refuse(f"calls a {type(m).__name__} that has tensors, but is not a submodule of the model")
        else:
            _refuse_hooks(m)
            output = self.create_proxy("call_module", "", args, kwargs) if is_leaf else forward(*args, **kwargs)
        if is_leaf:
            output.node.meta["layer"] = _copy_options(m)
        return output


def _copy_options(layer: nn.Module) -> nn.Module:
    """Return a layer with the same tensors, which later changes to its attributes do not reach."""
    copied = object.__new__(type(layer))
    vars(copied).update({name: copy(value) if type(value) is dict else value for name, value in vars(layer).items()})
    return copied
