"""Trace a module with torch.fx without disturbing other threads."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from inspect import isfunction
from typing import Any

from torch import fx, nn

from fedsim.plugins.type_hints import evaluate_annotations

_TRACING = threading.Lock()


def trace(
    module: nn.Module,
    *,
    records_len: bool = False,
    records_buffers: bool = False,
    is_leaf: Callable[[nn.Module], bool] | None = None,
    tracer: SingleThreadTracer | None = None,
) -> fx.Graph:
    """Trace a module's forward pass with torch.fx, and return its graph.

    Other threads can safely run their own models during the trace. Their calls do not appear in the graph. With
    `records_len`, a `forward` method may call `len` on a tensor, which torch.fx otherwise rejects. With
    `records_buffers`, operations on buffers are recorded instead of being run. `is_leaf` selects further submodules
    whose calls are recorded as one operation.
    """
    evaluate_annotations(module)
    # The standard tracer would intercept all modules in the process, including one that another thread is evaluating.
    with _TRACING, _recording_len(module) if records_len else nullcontext():
        tracer = tracer or SingleThreadTracer(is_leaf)
        tracer.proxy_buffer_attributes = records_buffers
        return tracer.trace(module)


@contextmanager
def _recording_len(module: nn.Module) -> Iterator[None]:
    """Shadow the built-in `len` in the files of the `forward` methods that call it, as `fx.wrap("len")` does."""
    scopes = []
    for part in module.modules():
        forward = type(part).forward
        if isfunction(forward) and "len" in forward.__code__.co_names and "len" not in forward.__globals__:
            forward.__globals__["len"] = _record_len
            scopes.append(forward.__globals__)
    try:
        yield
    finally:
        for scope in scopes:
            del scope["len"]


def _record_len(value: Any) -> Any:
    if not isinstance(value, fx.Proxy):
        return len(value)
    size = value.size(0)
    size.node.meta["is_len"] = True
    return size


class SingleThreadTracer(fx.Tracer):
    """A torch.fx tracer that records only the calls made by the thread that created it."""

    def __init__(self, is_leaf: Callable[[nn.Module], bool] | None = None) -> None:
        super().__init__()
        self._thread = threading.get_ident()
        self._is_leaf = is_leaf

    def is_own_thread(self) -> bool:
        """Return whether the caller is the thread that is traced."""
        return threading.get_ident() == self._thread

    def is_leaf_module(self, m: nn.Module, module_qualified_name: str) -> bool:
        """Return whether a submodule's call is recorded as one operation."""
        return super().is_leaf_module(m, module_qualified_name) or (self._is_leaf is not None and self._is_leaf(m))

    def call_module(
        self, m: nn.Module, forward: Callable[..., Any], args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> Any:
        """Record a layer's call in the torch.fx graph. A call from another thread runs without being recorded."""
        if not self.is_own_thread():
            return forward(*args, **kwargs)
        return super().call_module(m, forward, args, kwargs)
