"""A CUDA stream with its own random generator and its own memory for graphs."""

from __future__ import annotations

import gc
import warnings
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import TypeVar

import torch

from fedsim.models.modules import random_generators

T = TypeVar("T")


class GraphStream:
    """Graphs of different streams can run at once. Those of one generator could not: they share its seed tensors."""

    def __init__(self, device: torch.device) -> None:
        self.stream = torch.cuda.Stream(device)  # type: ignore[no-untyped-call]
        self.generator = torch.Generator(device)
        self._default_generator = random_generators.get_gpu_generator(device)
        self._pool = torch.cuda.graph_pool_handle()

    @contextmanager
    def activate(self) -> Iterator[None]:
        """Send the block's operations to this stream, and let them draw from this generator."""
        before = self._default_generator.graphsafe_get_state()
        self._default_generator.graphsafe_set_state(self.generator)
        try:
            with torch.cuda.stream(self.stream):
                yield
        finally:
            self._default_generator.graphsafe_set_state(before)

    def capture(self, work: Callable[[], T]) -> tuple[torch.cuda.CUDAGraph, T]:
        """Record the operations of `work` without running them. A replay fills the tensors that it has returned.

        The graphs share their memory, so a replay of one may overwrite the results of another.
        """
        graph = torch.cuda.CUDAGraph()
        with _pausing_garbage_collection():
            graph.capture_begin(self._pool, capture_error_mode="thread_local")
            try:
                result = work()
            except BaseException:
                with suppress(RuntimeError), warnings.catch_warnings(action="ignore"):
                    graph.capture_end()
                raise
            graph.capture_end()
        return graph, result


@contextmanager
def _pausing_garbage_collection() -> Iterator[None]:
    # CUDA fails a capture during which another graph is freed.
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if was_enabled:
            gc.enable()
