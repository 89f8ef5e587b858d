"""Find this machine's GPUs, check that CUDA is usable, and turn GPU failures into clear error messages."""

from __future__ import annotations

import logging
import os
import re
import warnings
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import cache

import torch

from fedsim.core import CapacityError, ClientError, FedsimError, ScenarioError
from fedsim.system.cuda_errors import is_sticky_cuda_error

log = logging.getLogger(__name__)


class NondeterministicError(ScenarioError):
    """Raised if `engine.deterministic` is true and the model uses an operation that is not deterministic on a GPU."""


class CudaContextError(ClientError):
    """Raised if a GPU kernel failed in a way that makes every later CUDA call of the process fail."""


FATAL_ERRORS = (CapacityError, NondeterministicError, CudaContextError)
"""The errors that stop a run regardless of `on_client_error`, because the other clients would fail too."""

# An allocation can also fail outside PyTorch's allocator: that of a CUDA context, or one inside cuBLAS or cuDNN.
_OUT_OF_MEMORY = re.compile(r"CUDA (error: )?out of memory|_STATUS_ALLOC_FAILED")
_NONDETERMINISTIC = re.compile(r"([^:]+?) does not have a deterministic implementation")


def explain_missing_cuda() -> str | None:
    """Return why this process cannot use CUDA and what to do about it, or None if it can."""
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")  # PyTorch reports a driver that is too old as a warning
        if torch.cuda.is_available():
            return None
    listed = os.environ.get("CUDA_VISIBLE_DEVICES")
    if listed in ("", "-1"):
        return f"CUDA_VISIBLE_DEVICES is {listed!r}, which hides every GPU; unset it"
    if torch.backends.mps.is_built():
        return "a Mac has no CUDA, and fedsim does not support Apple's GPUs (MPS)"
    if torch.version.cuda is None:
        return f"PyTorch {torch.__version__} was built without CUDA; install a CUDA build from pytorch.org"
    cause = _get_first_error_line(caught[0].message) if caught else "PyTorch finds no NVIDIA GPU or no driver"
    selected = "" if listed is None else f" and that CUDA_VISIBLE_DEVICES={listed} names a GPU"
    return f"{cause}; check that `nvidia-smi` shows a driver for CUDA {torch.version.cuda}{selected}"


def require_cuda() -> None:
    """Raise CapacityError, with the cause, if this process cannot use CUDA."""
    cause = explain_missing_cuda()
    if cause is not None:
        raise CapacityError(
            f"engine.device: cuda is not available: {cause}. To train on the CPU, use `--device cpu`; "
            "to resume there, set `engine.device: cpu` in the run's scenario.yaml"
        )


def has_gpu() -> bool:
    """Return whether this machine has a GPU. Unlike `list_visible_gpus`, this does not initialize CUDA."""
    return torch.cuda.device_count() > 0


def list_visible_gpus() -> list[str]:
    """Return the usable GPUs of this machine, each as the value of CUDA_VISIBLE_DEVICES that selects it."""
    count = 0 if explain_missing_cuda() else torch.cuda.device_count()
    listed = os.environ.get("CUDA_VISIBLE_DEVICES")
    return [str(index) for index in range(count)] if listed is None else listed.replace(" ", "").split(",")[:count]


def get_gpu_name() -> str:
    """Return the model name of the GPU that this process uses."""
    return torch.cuda.get_device_name()


def get_gpu_memory_bytes() -> int:
    """Return the memory size of the GPU that this process uses."""
    return int(torch.cuda.get_device_properties(torch.cuda.current_device()).total_memory)


@cache
def warn_if_bfloat16_is_emulated() -> None:
    """Warn, once per process, if the GPU has no hardware for bfloat16."""
    if not torch.cuda.is_bf16_supported(including_emulation=False):
        log.warning(
            "%s only emulates bfloat16, which can be slower than float32; bfloat16 needs an Ampere GPU or newer. "
            "Set client.precision and model.dtype to float32 unless you need to save memory",
            get_gpu_name(),
        )


def explain_gpu_error(error: BaseException, activity: str = "") -> FedsimError | None:
    """Translate a known GPU failure, such as running out of memory, into an error that tells the user what to do.

    The causes of `error` are examined too. Return None for any other error. `activity` says what was running, such as
    "while loading the model".
    """
    cause: BaseException | None = error
    seen: set[int] = set()
    while cause is not None and id(cause) not in seen:
        seen.add(id(cause))
        if isinstance(cause, FATAL_ERRORS):
            return None
        # Match the text, because the error of a Flower app arrives as a message and has no type.
        text = _get_first_error_line(cause)
        if isinstance(cause, torch.OutOfMemoryError) or _OUT_OF_MEMORY.search(text):
            return CapacityError(
                f"out of memory on cuda{activity and ' '}{activity} ({text.partition('. GPU')[0]}); lower "
                "client.lane_bytes or client.batch_size, use fewer engine.hosts on each GPU, or use a smaller model"
            )
        if operation := _NONDETERMINISTIC.search(text):
            return NondeterministicError(
                f"engine.deterministic: {operation[1].strip()} has no deterministic GPU kernel; set "
                "`engine.deterministic: false` to allow it (results then differ between runs), or replace the operation"
            )
        if is_sticky_cuda_error(text):
            return CudaContextError(
                f"{text}; this process can no longer use the GPU. Common causes are a label or an index out of range, "
                "and NaN in a loss such as BCELoss. `--device cpu` or CUDA_LAUNCH_BLOCKING=1 shows where it happens"
            )
        if "no kernel image is available" in text:
            return CapacityError(
                f"engine.device: PyTorch {torch.__version__} has no kernels for {get_gpu_name()}, only for "
                f"{', '.join(torch.cuda.get_arch_list())}; install a build of PyTorch that supports this GPU. For one "
                f"older than Turing, run `pip install torch=={_find_cu126_version()}+cu126 "
                "--index-url https://download.pytorch.org/whl/cu126`"
            )
        cause = cause.__cause__ or (cause.__context__ if cause.__suppress_context__ else None)
    return None


def _find_cu126_version() -> str:
    """Return the installed release of PyTorch if it has a build for CUDA 12.6, and otherwise the last one that has."""
    release = re.fullmatch(r"2\.(\d+)\.\d+", torch.__version__.partition("+")[0])
    return release[0] if release and int(release[1]) <= 14 else "2.14.0"


@contextmanager
def translate_gpu_errors(activity: str = "") -> Iterator[None]:
    """Replace known GPU failures inside a `with` block, such as running out of memory, with errors that give advice."""
    try:
        yield
    except Exception as error:
        explained = explain_gpu_error(error, activity)
        if explained is None:
            raise
        raise explained from error


@contextmanager
def hide_gpus_if_device_is_cpu(device: object) -> Iterator[None]:
    """Hide all GPUs from PyTorch inside a `with` block if `device` is the CPU.

    User code often moves its model to any GPU that it finds.

    Setting CUDA_VISIBLE_DEVICES would not work: CUDA reads it once, and a later run in this process may need the GPU.
    """
    with ExitStack() as stack:
        if str(device) == "cpu":
            for module in (torch.cuda, torch.accelerator):
                for function, answer in (("is_available", lambda: False), ("device_count", lambda: 0)):
                    stack.callback(setattr, module, function, getattr(module, function))
                    setattr(module, function, answer)
        yield


def _get_first_error_line(error: object) -> str:
    return str(error).strip().partition("\n")[0]
