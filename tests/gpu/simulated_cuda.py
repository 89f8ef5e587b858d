"""A simulated CUDA device for a CPU-only PyTorch: it computes on the CPU and rejects what CUDA rejects.

Tensors have the device and the dispatch key of CUDA, so the code under test needs no patch, and autograd, `torch.func`
and inference mode run unchanged. The device raises on mixed devices, CPU generators, `.numpy()` and nondeterministic
operations in deterministic mode, and on those that PyTorch would compile with Triton. It can run out of memory, and it
counts operations, transfers and synchronizations. `simulated_graphs.py` adds streams and CUDA graphs.

Run any command on it, including the worker processes that the command starts:

    python tests/gpu/simulated_cuda.py fedsim run scenario.yaml --device cuda

It needs g++ and PyTorch's headers. It cannot show the bits or the speed of real kernels, cuDNN workspaces, fused
attention, races between asynchronous copies, or a second GPU in one process. It cannot be uninstalled.

Environment variables:

- SIMULATED_CUDA_NAME: the GPU model. `{visible}` in it stands for the process's CUDA_VISIBLE_DEVICES.
- SIMULATED_CUDA_COUNT, SIMULATED_CUDA_BYTES: the number of GPUs of the machine, and the memory of each.
- SIMULATED_CUDA_CACHE: the folder of the compiled library.
"""

from __future__ import annotations

import ctypes
import hashlib
import os
import runpy
import subprocess
import sys
import tempfile
import types
import warnings
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache
from importlib.metadata import version
from importlib.util import find_spec
from pathlib import Path

COUNTERS = ("ops", "up", "up_bytes", "down", "down_bytes", "waits", "pinned_bytes", "op_ns", "live", "peak")
"""ops: calls other than views and transfers. up, down: copies to and from the device. waits: synchronizations.
op_ns: the CPU time that a GPU would take over. live, peak: bytes allocated on the device."""

NONDETERMINISTIC = """avg_pool3d_backward _adaptive_avg_pool2d_backward _adaptive_avg_pool3d_backward
adaptive_max_pool2d_backward fractional_max_pool2d_backward fractional_max_pool3d_backward max_unpool2d max_unpool3d
upsample_linear1d_backward upsample_bilinear2d_backward upsample_bicubic2d_backward upsample_trilinear3d_backward
reflection_pad1d_backward reflection_pad2d_backward reflection_pad3d_backward nll_loss2d_forward _ctc_loss_backward
put_ histc grid_sampler_2d_backward grid_sampler_3d_backward"""
"""The operations that raise on CUDA under `torch.use_deterministic_algorithms(True)`, according to its docstring."""
SYNCHRONIZING = """_local_scalar_dense nonzero masked_select equal _unique2 unique_dim unique_consecutive bincount
repeat_interleave"""
"""The operations that make the CPU wait, because they return a number or a shape that depends on values."""
SINGLE_CALLS = """copy_ convolution convolution_backward _foreach_add _foreach_add_ _foreach_addcdiv_ _foreach_addcmul_
_foreach_copy_ _foreach_div _foreach_lerp_ _foreach_mul _foreach_mul_ _foreach_norm _foreach_sqrt _foreach_sub
_foreach_sub_"""
"""The operations that have no CPU kernel of their own but are one call on a GPU."""

_SITECUSTOMIZE = """
import importlib.abc, importlib.util, sys

def install():
    spec = importlib.util.spec_from_file_location("simulated_cuda", {path!r})
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    module.install()

class AfterTorch(importlib.abc.MetaPathFinder):
    def find_spec(self, name, path, target=None):
        if name != "torch":
            return None
        sys.meta_path.remove(self)
        spec = importlib.util.find_spec(name)
        sys.meta_path.insert(0, self)
        load = spec.loader.exec_module
        spec.loader.exec_module = lambda module: (load(module), install())
        return spec

sys.meta_path.insert(0, AfterTorch())
"""


def _cache() -> Path:
    default = Path(tempfile.gettempdir()) / f"simulated-cuda-{os.getuid()}"
    folder = Path(os.environ.get("SIMULATED_CUDA_CACHE") or default)
    folder.mkdir(parents=True, exist_ok=True, mode=0o700)
    return folder


def build() -> Path:
    """Return the native library for the installed PyTorch, compiling it the first time."""
    root, source = Path(find_spec("torch").origin).parent, Path(__file__).with_suffix(".cpp")
    library = _cache() / f"{hashlib.sha256(version('torch').encode() + source.read_bytes()).hexdigest()[:16]}.so"
    if not library.exists():
        partial = library.with_suffix(f".{os.getpid()}.part")
        command = [os.environ.get("CXX", "g++"), "-std=c++20", "-O0", "-w", "-shared", "-fPIC", str(source)]
        command += [f"-I{root / 'include'}", f"-L{root / 'lib'}", "-lc10", "-ltorch_cpu", "-o", str(partial)]
        subprocess.run(command, check=True)
        partial.replace(library)
    return library


@cache
def _library() -> ctypes.CDLL:
    library = ctypes.CDLL(str(build()))
    library.counter.restype, library.operations.restype = ctypes.c_int64, ctypes.c_char_p
    library.free_bytes.restype = ctypes.c_int64
    return library


def installed() -> bool:
    """Return whether this process has the simulated device."""
    import torch

    return hasattr(torch.cuda, "simulated_kernels")


def install() -> None:
    """Give this process the device. Call it before the first backward pass."""
    import torch

    if installed():
        return
    if torch.version.cuda is not None:
        raise RuntimeError("the simulated device needs the CPU build of PyTorch, and this build has CUDA")
    lists = NONDETERMINISTIC, SYNCHRONIZING, SINGLE_CALLS, "native_dropout"
    _library().install(*(f" {' '.join(names.split())} ".encode() for names in lists))
    _library().limit(ctypes.c_int64(_total_bytes()))
    _replace_driver_calls(torch)
    _imitate_graphs()
    _register_fused_kernels(torch)
    _imitate_cudnn_rnn(torch)
    _allow_deepcopy(torch)
    _imitate_triton()


def _total_bytes() -> int:
    return int(os.environ.get("SIMULATED_CUDA_BYTES", 16 << 30))


def _visible() -> int:
    listed = os.environ.get("CUDA_VISIBLE_DEVICES")
    if listed is None:
        return int(os.environ.get("SIMULATED_CUDA_COUNT", 1))
    return 0 if listed in ("", "-1") else len(listed.split(","))


def _replace_driver_calls(torch) -> None:
    """Replace the functions of `torch.cuda` that would call the driver."""
    cuda, state = torch.cuda, types.SimpleNamespace(process=None)
    default_generator = torch.Generator(device="cuda")

    def init() -> None:
        if state.process is None:
            if not _visible():
                raise RuntimeError("No CUDA GPUs are available")
            state.process = os.getpid()
            cuda.default_generators, cuda._initialized = (default_generator,), True
            for call in filter(None, cuda._lazy_seed_tracker.get_calls()):
                call[0]()
        elif state.process != os.getpid():
            raise RuntimeError("Cannot re-initialize CUDA in forked subprocess")

    def properties(device=None):
        init()
        name = os.environ.get("SIMULATED_CUDA_NAME", "Simulated GPU")
        name = name.format(visible=os.environ.get("CUDA_VISIBLE_DEVICES"))
        return types.SimpleNamespace(name=name, total_memory=_total_bytes(), major=8, minor=0)

    replacements = {
        "init": init,
        "_lazy_init": init,
        "is_available": lambda: bool(_visible()),
        "device_count": _visible,
        "current_device": lambda: init() or 0,
        "get_device_properties": properties,
        "get_device_name": lambda device=None: properties().name,
        "get_device_capability": lambda device=None: (8, 0),
        "is_bf16_supported": lambda including_emulation=True: True,
        "synchronize": lambda device=None: torch.zeros((), device="cuda").item() and None,
        "_exchange_device": lambda device: 0,
        "_maybe_exchange_device": lambda device: 0,
        "empty_cache": lambda: None,
        "mem_get_info": lambda device=None: (_library().free_bytes(), _total_bytes()),
        "memory_allocated": lambda device=None: counts()["live"],
        "memory_reserved": lambda device=None: counts()["live"],  # The simulated allocator has no cache.
        "max_memory_allocated": lambda device=None: counts()["peak"],
        "reset_peak_memory_stats": lambda device=None: reset(),
    }
    for name, function in replacements.items():
        for module in (cuda, cuda.random):
            if hasattr(module, name):
                setattr(module, name, function)


def _imitate_graphs() -> None:
    # A worker process loads this file by its path, and may not find the package `tests`.
    runpy.run_path(str(Path(__file__).with_name("simulated_graphs.py")))["install"](_library())


def _register_fused_kernels(torch) -> None:
    """Implement the operations that have no CPU kernel, or whose CPU kernel would use the CPU's generator."""
    library = torch.library.Library("aten", "IMPL")
    torch.cuda.simulated_kernels = library  # the registrations last as long as this object

    def dropout(x, p, train):
        mask = torch.empty_like(x).bernoulli_(1 - p) if train is not False else torch.ones_like(x)
        return x * mask * (1 / (1 - p) if train is not False and p < 1 else 1), mask.bool()

    def biased(gates, bias):
        return gates if bias is None else gates + bias

    def lstm(inner, hidden, c, inner_bias=None, hidden_bias=None):
        i, f, g, o = (biased(inner, inner_bias) + biased(hidden, hidden_bias)).chunk(4, 1)
        c = f.sigmoid() * c + i.sigmoid() * g.tanh()
        return o.sigmoid() * c.tanh(), c, c.detach()

    def gru(inner, hidden, h, inner_bias=None, hidden_bias=None):
        (r, z, n), (hr, hz, hn) = biased(inner, inner_bias).chunk(3, 1), biased(hidden, hidden_bias).chunk(3, 1)
        new = (n + (r + hr).sigmoid() * hn).tanh()
        return new + (z + hz).sigmoid() * (h - new), h.detach()

    library.impl("native_dropout", dropout, "CUDA")
    for key in ("AutogradCUDA", "CUDA"):
        library.impl("_thnn_fused_lstm_cell", lstm, key)
        library.impl("_thnn_fused_gru_cell", gru, key)


def _imitate_cudnn_rnn(torch) -> None:
    """Make `flatten_parameters()` move the weights of a recurrent module into a new buffer, as cuDNN does."""
    import torch.backends.cudnn.rnn

    def flatten(weights, *_):
        # The real operation runs below autograd, and so changes no tensor's version.
        with torch._C._AutoDispatchBelowADInplaceOrView():
            flat = torch.cat([weight.reshape(-1) for weight in weights])
            for weight, part in zip(weights, flat.split([weight.numel() for weight in weights]), strict=True):
                weight.set_(part.view_as(weight))
        return flat

    torch.backends.cudnn.is_acceptable = lambda x: torch._C._get_cudnn_enabled() and x.is_cuda and x.is_floating_point()
    torch.backends.cudnn.rnn.get_cudnn_mode = lambda mode: 0
    torch._use_cudnn_rnn_flatten_weight = lambda: True
    torch._cudnn_rnn_flatten_weight = flatten


def _allow_deepcopy(torch) -> None:
    """A CPU build of PyTorch cannot create a bare CUDA storage, which `deepcopy` of a tensor needs."""
    original = torch.Tensor.__deepcopy__

    def deepcopy(tensor, memo):
        if tensor.is_cuda and tensor.is_leaf:
            return tensor.detach().clone().requires_grad_(tensor.requires_grad)
        return original(tensor, memo)

    torch.Tensor.__deepcopy__ = deepcopy


def _imitate_triton() -> None:
    """Register PyTorch's own Triton overrides, as its CUDA wheel does, on a machine without a C compiler."""
    if find_spec("torch._native") is None:
        return
    from packaging.version import Version
    from torch._native import registry, triton_utils
    from torch._native.dsl_registry import dsl_registry
    from torch._native.ops.bmm_outer_product import triton_impl

    def compile_kernel(*args, **kwargs):
        raise RuntimeError("Failed to find C compiler, which Triton needs")

    triton_utils._check_runtime_available = lambda: (True, Version("3.7.1"))
    triton_utils._version_is_sufficient.cache_clear()
    for method in vars(type(dsl_registry)).values():
        getattr(method, "cache_clear", lambda: None)()
    triton_impl._bmm_outer_product_impl = compile_kernel
    triton_impl.register_to_dispatch()
    with warnings.catch_warnings(action="ignore"):  # PyTorch warns that a kernel is overridden.
        registry._register_all_overrides()


def counts() -> dict[str, int]:
    """Return the `COUNTERS` of this process since the last `reset`."""
    return {name: _library().counter(index) for index, name in enumerate(COUNTERS)}


def operations() -> dict[str, int]:
    """Return how often each operation ran on the device since the last `reset`."""
    return {name: int(count) for name, count in map(str.split, _library().operations().decode().splitlines())}


def reset() -> None:
    """Set the counters to zero, and the peak to the bytes now allocated."""
    _library().reset()


@contextmanager
def memory(free_bytes: int) -> Iterator[None]:
    """Make allocations beyond `free_bytes` more bytes raise `torch.OutOfMemoryError` inside the block."""
    _library().limit(ctypes.c_int64(counts()["live"] + free_bytes))
    try:
        yield
    finally:
        _library().limit(ctypes.c_int64(_total_bytes()))


def environment(gpus: int = 1) -> dict[str, str]:
    """Return the variables that give the device to every Python process that imports torch, and `gpus` GPUs to Ray."""
    build()
    text = _SITECUSTOMIZE.format(path=str(Path(__file__).resolve()))
    folder = _cache() / hashlib.sha256(text.encode()).hexdigest()[:16]  # one for each checkout
    if not (folder / "sitecustomize.py").exists():
        folder.mkdir(exist_ok=True)
        partial = folder / f"{os.getpid()}.part"
        partial.write_text(text)
        partial.replace(folder / "sitecustomize.py")
    return {
        "PYTHONPATH": os.pathsep.join(filter(None, [str(folder), os.environ.get("PYTHONPATH")])),
        "SIMULATED_CUDA_CACHE": str(_cache()),
        "SIMULATED_CUDA_COUNT": str(gpus),
        "RAY_OVERRIDE_RESOURCES": f'{{"GPU": {gpus}}}',
    }


if __name__ == "__main__":
    gpus = int(os.environ.get("SIMULATED_CUDA_COUNT", 1))
    os.execvpe(sys.argv[1], sys.argv[1:], os.environ | environment(gpus))
