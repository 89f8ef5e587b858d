"""Set the PyTorch, MKL and CUDA options that make results bitwise reproducible, and describe the machine."""

from __future__ import annotations

import os
import platform
import sys
from collections.abc import Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from functools import lru_cache
from typing import Any

from threadpoolctl import ThreadpoolController

from fedsim.clients import mkl
from fedsim.environment_variables import set_import_time_variables
from fedsim.system.process_resources import get_processor_name, make_allocator_keep_freed_memory

_Flag = tuple[Any, str, bool | str]
"""An object in `torch.backends`, the name of one of its attributes, and a value."""

_gpu_options: tuple[bool, bool | None] = (True, None)
"""The arguments of the latest `configure_gpu`."""
_gpu_runs: list[tuple[Any, ...]] = []
"""One entry for each open `restoring_gpu_settings` block: the settings from before the first of them."""


def set_reproducible_numerics(device: str = "cpu") -> dict[str, str | int]:
    """Make this process's floating-point results reproducible. Call this function before training.

    PyTorch and NumPy then use one thread, and Intel MKL uses a fixed instruction set. A GPU uses deterministic
    algorithms, unless `configure_gpu` has allowed others. A warning is issued if it is too late to configure MKL.

    Return a dict that describes the machine and these settings (its fingerprint).
    """
    # With several threads, sums would depend on the number of cores. A deterministic GPU also uses a fixed cuBLAS
    # workspace. Operands must also always have the same alignment. The kernels therefore copy their inputs into
    # PyTorch's own allocations, which are aligned to 64 bytes.
    # Keeping freed memory for the next training step does not affect results.
    make_allocator_keep_freed_memory()
    set_import_time_variables()  # Set these again, in case the environment was cleared after the import.
    import torch

    branch = mkl.fix_branch()
    torch.set_num_threads(1)
    # This matters only for long vectors; short ones use one thread anyway.
    _get_threadpool_controller(len(sys.modules)).limit(limits=1, user_api="blas")
    if torch.device(device).type == "cuda":
        configure_gpu(deterministic=_gpu_options[0], tf32=_gpu_options[1])
    has_mkl = torch.backends.mkl.is_available()  # type: ignore[no-untyped-call]
    return {
        "torch": torch.__version__,
        "machine": platform.machine(),
        "processor": get_processor_name(),
        "cpu_capability": torch.backends.cpu.get_cpu_capability(),
        **({"mkl_cbwr": str(branch)} if has_mkl else {}),
        "threads": torch.get_num_threads(),
        "device": torch.cuda.get_device_name(device) if torch.device(device).type == "cuda" else "cpu",
    }


def update_fingerprint(stored: Mapping[str, str], now: Mapping[str, str]) -> dict[str, str]:
    """Return a checkpoint's fingerprint in the terms of `now`, so that the two can be compared."""
    updated = dict(stored)
    is_same_processor = stored.get("processor") == now["processor"]
    if "mkl_cbwr" in now and is_same_processor and mkl.uses_branch(stored.get("mkl_cbwr", "")):
        # AUTO and the name of the widest branch are the same code.
        updated["mkl_cbwr"] = now["mkl_cbwr"]
    return updated


def create_background_thread(name: str) -> ThreadPoolExecutor:
    """Return an executor of one thread, in which PyTorch computes as it does in the caller's."""
    import torch

    # MKL's limit holds for each thread separately. PyTorch applies it to a new thread when that first asks for it.
    return ThreadPoolExecutor(1, name, initializer=torch.get_num_threads)


@lru_cache(maxsize=1)
def _get_threadpool_controller(modules: int) -> ThreadpoolController:
    """Return a cached controller for the thread pools of the loaded BLAS libraries.

    Pass the number of imported modules as `modules`. An import may load another BLAS library, so the controller is
    rebuilt when this number changes.
    """
    return ThreadpoolController()


def configure_gpu(*, deterministic: bool, tf32: bool | None = None) -> None:
    """Apply the keys `engine.deterministic` and `engine.tf32` to this process."""
    flags = [*_choose_tf32_flags(tf32), *((compiler, "enabled", False) for compiler in _list_kernel_compilers())]
    # Deterministic mode would fill every new tensor with NaN, which is wasted: the kernels write before they read.
    _set_gpu_settings(((deterministic, tf32), deterministic, False, False, not deterministic, flags))


@contextmanager
def restoring_gpu_settings() -> Iterator[None]:
    """Restore PyTorch's global GPU settings, such as TF32, after a `with` block. Several such blocks may overlap."""
    _gpu_runs.append(_gpu_runs[0] if _gpu_runs else _get_gpu_settings())
    try:
        yield
    finally:
        before = _gpu_runs.pop()
        if not _gpu_runs:
            _set_gpu_settings(before)


@contextmanager
def without_tf32(tensor: Any) -> Iterator[None]:
    """Use full float32 on the device of `tensor` in a `with` block. TF32's errors of 1e-3 would fail a comparison."""
    before = _get_tf32_flags() if tensor.is_cuda else []
    _set_flags(_choose_tf32_flags(False) if before else [])
    try:
        yield
    finally:
        _set_flags(before)


def _get_gpu_settings() -> tuple[Any, ...]:
    import torch

    return (
        _gpu_options,
        torch.are_deterministic_algorithms_enabled(),
        torch.is_deterministic_algorithms_warn_only_enabled(),
        *(getattr(owner, name) for owner, name in _list_gpu_flags(torch)),
        [*_get_tf32_flags(), *((compiler, "enabled", compiler.enabled) for compiler in _list_kernel_compilers())],
    )


def _set_gpu_settings(settings: tuple[Any, ...]) -> None:
    global _gpu_options
    import torch

    _gpu_options, algorithms, warn_only, *flags, named_flags = settings
    _set_deterministic_algorithms(algorithms, warn_only=warn_only)
    for (owner, name), value in zip(_list_gpu_flags(torch), flags, strict=True):
        setattr(owner, name, value)
    _set_flags(named_flags)


def _set_deterministic_algorithms(is_on: bool, *, warn_only: bool) -> None:
    """Act as `torch.use_deterministic_algorithms`, which takes over a second to import PyTorch's compiler."""
    import torch

    from fedsim.models.modules.torch_private import is_compiler_imported

    if is_compiler_imported():
        torch.use_deterministic_algorithms(is_on, warn_only=warn_only)
    elif is_on:
        torch.set_deterministic_debug_mode("warn" if warn_only else "error")
    else:
        torch.set_deterministic_debug_mode("default")
    # The compiler reads this if a model imports it later.
    if is_on:
        os.environ["TORCHINDUCTOR_DETERMINISTIC"] = "1"
    else:
        os.environ.pop("TORCHINDUCTOR_DETERMINISTIC", None)


def _list_gpu_flags(torch: Any) -> list[tuple[Any, str]]:
    return [(torch.utils.deterministic, "fill_uninitialized_memory"), (torch.backends.cudnn, "benchmark")]


def _list_kernel_compilers() -> list[Any]:
    """Return the switches of Triton and its like, to which PyTorch 2.13 hands some operations, such as outer products.

    They compile at first use, which needs a C compiler and a writable home. TORCH_DISABLE_NATIVE_JIT turns them off
    only if fedsim was imported before PyTorch.
    """
    import torch

    native = getattr(torch.backends, "python_native", None)
    return [] if native is None else [getattr(native, name) for name in native.available_dsls]


def _choose_tf32_flags(allow: bool | None) -> list[_Flag]:
    """Return the flags that turn TF32 on or off. None is PyTorch's default, which allows it only in cuDNN.

    PyTorch 2.9 added `fp32_precision`, and raises an error if it contradicts `allow_tf32`. So both are set.
    `allow_tf32` comes first, because it overwrites the other.
    """
    import torch

    cudnn: Any = torch.backends.cudnn
    matmul = torch.backends.cuda.matmul
    in_cudnn = allow is not False
    in_matmul = allow is True
    flags: list[_Flag] = [(cudnn, "allow_tf32", in_cudnn), (matmul, "allow_tf32", in_matmul)]
    if hasattr(torch.backends, "fp32_precision"):
        for owner, is_on in (matmul, in_matmul), (cudnn.conv, in_cudnn), (cudnn.rnn, in_cudnn):
            flags.append((owner, "fp32_precision", "tf32" if is_on else "ieee"))
    return flags


def _get_tf32_flags() -> list[_Flag]:
    flags = []
    for owner, name, _ in _choose_tf32_flags(False):
        with suppress(RuntimeError):  # `allow_tf32` is unreadable if the user has set only `fp32_precision`.
            flags.append((owner, name, getattr(owner, name)))
    return flags


def _set_flags(flags: list[_Flag]) -> None:
    for owner, name, value in flags:
        setattr(owner, name, value)
