"""The numerical settings that make results bitwise reproducible, and a record of the machine."""

from __future__ import annotations

import ctypes
import logging
import os
import platform
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from functools import lru_cache
from typing import Any

from threadpoolctl import ThreadpoolController

from fedsim.system.portable import keep_freed_memory, processor
from fedsim.variables import EARLY, set_early

BRANCHES = {1: "off", 2: "AUTO", 3: "COMPATIBLE", 8: "SSE4_2", 10: "AVX2", 12: "AVX512", 14: "AVX512_E1"}
"""MKL's numbers for what MKL_CBWR says (mkl_types.h); `off` is whatever it finds fastest, for each product anew."""

log = logging.getLogger(__name__)

_deterministic = True
"""Whether the GPU runs of this process are limited to deterministic kernels."""
_gpu_runs: list[tuple[bool, ...]] = []
"""One entry for each open `restoring_gpu_settings` block: the settings from before the first of them."""


def pin(device: str = "cpu") -> dict[str, str | int]:
    """Fix what changes the bits of a matrix product, and return the machine's fingerprint. Call before any training.

    - Intel MKL picks its code by processor and by the operands' alignment, even in one thread; MKL_CBWR holds it to
      one branch (AVX2, or COMPATIBLE where the processor lacks it). MKL reads it at its first call in the process, for
      good; `import fedsim` sets it already. Where something was computed before that, the branch that holds is returned
      and a warning says so.
    - One thread for torch and for numpy's products: sums would otherwise depend on the number of cores.
    - On a GPU: deterministic algorithms only, a fixed cuBLAS workspace, full float32 products (no TF32), unless
      `configure_gpu` has allowed nondeterministic kernels.

    Operands must also lie at the same alignment each time: kernels copy what they are given into torch's own
    allocations, which are aligned to 64 bytes.

    The process also keeps from here on the memory that each training step frees for the next one; that moves no bit.
    """
    keep_freed_memory()
    set_early()  # once more, for who has emptied the environment since
    os.environ["MKL_CBWR"] = EARLY["MKL_CBWR"]
    import torch

    capability = torch.backends.cpu.get_cpu_capability()
    if capability not in ("AVX2", "AVX512"):
        os.environ["MKL_CBWR"] = "COMPATIBLE"
    torch.set_num_threads(1)
    # long vectors only: short ones have one thread anyway
    _libraries(len(sys.modules)).limit(limits=1, user_api="blas")
    if torch.device(device).type == "cuda":
        configure_gpu(deterministic=_deterministic)
    return {
        "torch": torch.__version__,
        "machine": platform.machine(),
        "processor": processor(),
        "cpu_capability": capability,
        "mkl_cbwr": _branch(os.environ["MKL_CBWR"]),
        "threads": torch.get_num_threads(),
        "device": torch.cuda.get_device_name(device) if torch.device(device).type == "cuda" else "cpu",
    }


@lru_cache(maxsize=1)
def _branch(wanted: str) -> str:
    """Return the branch that MKL computes with; warn, once, where it was settled before anybody `wanted` this one."""
    import torch

    asked = getattr(ctypes.CDLL(torch._C.__file__), "mkl_serv_cbwr_get", None)
    if asked is None:  # a torch without MKL, or with one that does not tell
        return wanted
    number = asked(-1)  # the branch, and whether it is strict
    found = BRANCHES.get(number, str(number))
    if found not in (wanted, "AUTO"):  # AUTO: the processor has no such branch, in no process
        log.warning(
            "parameters may differ in their last bits from those of other processes: something was computed before "
            "fedsim could choose MKL's instructions, and it keeps to those that it began with (%s, not %s); put "
            "`import fedsim` before the first computation, or start Python with MKL_CBWR=%s",
            found,
            wanted,
            wanted,
        )
    return found


@lru_cache(maxsize=1)
def _libraries(modules: int) -> ThreadpoolController:
    """Return the libraries that this process has loaded; they are looked for anew when it has more `modules`."""
    return ThreadpoolController()


def configure_gpu(*, deterministic: bool) -> None:
    """Allow only deterministic GPU kernels in this process, or also the others, TF32 and cuDNN's autotuner."""
    fast = not deterministic
    # Deterministic mode would fill every new tensor with NaN, which is wasted: the kernels write before they read.
    _set_gpu_settings((deterministic, deterministic, False, False, fast, fast, fast))


@contextmanager
def restoring_gpu_settings() -> Iterator[None]:
    """Restore PyTorch's GPU settings after a run in the caller's process. The runs of a study may overlap."""
    _gpu_runs.append(_gpu_runs[0] if _gpu_runs else _get_gpu_settings())
    try:
        yield
    finally:
        before = _gpu_runs.pop()
        if not _gpu_runs:
            _set_gpu_settings(before)


def _get_gpu_settings() -> tuple[bool, ...]:
    import torch

    return (
        _deterministic,
        torch.are_deterministic_algorithms_enabled(),
        torch.is_deterministic_algorithms_warn_only_enabled(),
        *(getattr(owner, name) for owner, name in _gpu_flags(torch)),
    )


def _set_gpu_settings(settings: tuple[bool, ...]) -> None:
    global _deterministic
    import torch

    _deterministic, algorithms, warn_only, *flags = settings
    torch.use_deterministic_algorithms(algorithms, warn_only=warn_only)
    for (owner, name), value in zip(_gpu_flags(torch), flags, strict=True):
        setattr(owner, name, value)


def _gpu_flags(torch: Any) -> list[tuple[Any, str]]:
    return [
        (torch.utils.deterministic, "fill_uninitialized_memory"),
        (torch.backends.cudnn, "benchmark"),
        (torch.backends.cudnn, "allow_tf32"),
        (torch.backends.cuda.matmul, "allow_tf32"),
    ]
