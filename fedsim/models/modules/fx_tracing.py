"""Trace a module with torch.fx without disturbing other threads."""

from __future__ import annotations

import threading
from collections.abc import Callable
from typing import Any

from torch import fx, nn

_TRACING = threading.Lock()


def trace(module: nn.Module) -> fx.Graph:
    """Trace a module's forward pass with torch.fx, and return its graph.

    Other threads can safely run their own models during the trace. Their calls do not appear in the graph.
    """
    # The standard tracer would intercept all modules in the process, including one that another thread is evaluating.
    with _TRACING:
        return _SingleThreadFxTracer().trace(module)


class _SingleThreadFxTracer(fx.Tracer):
    """A torch.fx tracer that records only the calls made by the thread that created it."""

    def __init__(self) -> None:
        super().__init__()
        self._thread = threading.get_ident()

    def call_module(
        self, m: nn.Module, forward: Callable[..., Any], args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> Any:
        """Record a layer's call in the torch.fx graph. A call from another thread runs without being recorded."""
        if threading.get_ident() != self._thread:
            return forward(*args, **kwargs)
        return super().call_module(m, forward, args, kwargs)
