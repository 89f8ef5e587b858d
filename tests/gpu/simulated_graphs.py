"""Streams and CUDA graphs for the simulated device.

A capture records operations and has no effect. A replay repeats them on the same memory, with the same scalars and the
generator of the capture, and runs none of the captured Python. Every operation ends at once, so streams never race.
"""

from __future__ import annotations

import ctypes
from contextlib import contextmanager


def install(library: ctypes.CDLL) -> None:
    """Replace the streams and graphs of `torch.cuda`."""
    import torch
    from torch.utils._python_dispatch import TorchDispatchMode, _disable_current_modes
    from torch.utils._pytree import tree_leaves, tree_map_only

    class Stream:
        def __init__(self, device=None):
            pass

        def wait_stream(self, other):
            pass

        def synchronize(self):
            torch.cuda.synchronize()

    streams = [Stream()]
    state = {"capturing": False, "sync_debug_mode": 0}

    @contextmanager
    def use_stream(stream):
        streams.append(stream)
        try:
            yield
        finally:
            streams.pop()

    def set_capturing(is_on):
        state["capturing"] = is_on
        library.set_capturing(is_on)

    def set_sync_debug_mode(mode):
        state["sync_debug_mode"] = {"default": 0, "error": 2}.get(mode, mode)
        library.refuse_waits(state["sync_debug_mode"] == 2)

    def list_tensors(value):
        return [leaf for leaf in tree_leaves(value) if isinstance(leaf, torch.Tensor) and leaf.is_cuda]

    def pin(value):
        """Keep each tensor's memory and shape as they are now, and a CPU scalar's value."""
        with torch.no_grad():
            return tree_map_only(torch.Tensor, lambda tensor: tensor.data if tensor.is_cuda else tensor.clone(), value)

    class Recorder(TorchDispatchMode):
        def __init__(self):
            super().__init__()
            self.calls = []
            self.earlier_values = []
            self.created = {}

        @classmethod
        def _should_skip_dynamo(cls):
            return False

        def __torch_dispatch__(self, func, types, args=(), kwargs=None):
            inputs = pin((args, kwargs or {}))
            addresses = set()
            for tensor in list_tensors(inputs):
                addresses.add(address := tensor.untyped_storage().data_ptr())
                # Some operations, such as batch normalization, do not declare what they write.
                if address not in self.created and not func.is_view:
                    self.earlier_values.append((tensor, tensor.to("cpu", non_blocking=True)))
            result = func(*args, **(kwargs or {}))
            outputs = list_tensors(pin(result))
            new = {k: one for k, one in enumerate(outputs) if one.untyped_storage().data_ptr() not in addresses}
            self.created |= {tensor.untyped_storage().data_ptr(): tensor for tensor in new.values()}
            if (addresses or new) and not func.is_view and torch.Tag.inplace_view not in func.tags:
                self.calls.append((func, *inputs, new))
            return result

    def write(target, values):
        # An expanded tensor cannot be written as a whole.
        first = tuple(slice(None) if stride else slice(1) for stride in target.stride())
        target[first].copy_(values[first], non_blocking=True)

    class CUDAGraph:
        def capture_begin(self, pool=None, capture_error_mode="global"):
            if len(streams) == 1:
                raise RuntimeError("CUDA graphs must be captured on a non-default stream")
            self.generator = torch.cuda.default_generators[0].graphsafe_get_state()
            self.random_state = self.generator.get_state()
            self.recorder = Recorder()
            self.recorder.__enter__()
            set_capturing(True)

        def capture_end(self):
            set_capturing(False)
            self.recorder.__exit__(None, None, None)
            self.generator.set_state(self.random_state)
            with _disable_current_modes():
                for tensor, values in reversed(self.recorder.earlier_values):
                    write(tensor, values)
                for tensor in self.recorder.created.values():
                    if tensor.is_floating_point():
                        write(tensor, torch.full(tensor.shape, torch.nan))
            self.calls = self.recorder.calls
            del self.recorder

        def replay(self):
            default = torch.cuda.default_generators[0]
            before = default.graphsafe_get_state()
            default.graphsafe_set_state(self.generator)
            try:
                with torch.no_grad():
                    for func, args, kwargs, new in self.calls:
                        result = func(*args, **kwargs)
                        outputs = list_tensors(result) if new else []
                        for k, tensor in new.items():
                            tensor.copy_(outputs[k])
            finally:
                default.graphsafe_set_state(before)

    replacements = {
        "Stream": Stream,
        "stream": use_stream,
        "current_stream": lambda device=None: streams[-1],
        "CUDAGraph": CUDAGraph,
        "graph_pool_handle": object,
        "is_current_stream_capturing": lambda: state["capturing"],
        "set_sync_debug_mode": set_sync_debug_mode,
        "get_sync_debug_mode": lambda: state["sync_debug_mode"],
    }
    for name, value in replacements.items():
        setattr(torch.cuda, name, value)
