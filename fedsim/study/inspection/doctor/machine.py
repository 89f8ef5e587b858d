"""Describe the software and hardware of the machine on which this process runs."""

from __future__ import annotations

import ctypes
import platform
from dataclasses import dataclass

from fedsim.system.process_resources import count_usable_cores
from fedsim.system.versions import read_commit

DRIVER_LIBRARY = "libcuda.so.1"
# From cuda.h.
CU_POINTER_ATTRIBUTE_MEMORY_TYPE = 2
CU_MEMORYTYPE_DEVICE = 2


@dataclass(frozen=True)
class Machine:
    """A machine's description.

    Attributes
    ----------
    facts : the lines of the report, by title.
    hardware : what a host reports about its processor.
    gpus : the model of each GPU.
    library_problem : why the native library cannot be used.
    """

    facts: dict[str, str]
    hardware: dict[str, str]
    gpus: tuple[str, ...]
    library_problem: str | None

    @property
    def processor_kind(self) -> tuple[str, ...]:
        """Equal for machines whose processors need only one test."""
        return (*self.hardware.values(), self.facts["vectors"], self.facts["native library"])


def describe_machine() -> Machine:
    """Describe this machine. This allocates nothing on its GPUs, which other jobs may be using."""
    import torch

    from fedsim.backends.host_checks import describe_build, describe_hardware
    from fedsim.backends.ray.version_check import read_software_versions
    from fedsim.clients.gpu import explain_missing_cuda
    from fedsim.clients.kernels.native import library
    from fedsim.clients.reproducible_numerics import set_reproducible_numerics

    numerics = set_reproducible_numerics()
    gpus = list_gpu_models()
    mkl = f"MKL_CBWR {numerics['mkl_cbwr']}" if "mkl_cbwr" in numerics else "no MKL"
    facts = {
        "system": platform.platform(),
        "versions": ", ".join(f"{name} {version}" for name, version in read_software_versions().items()),
        "commit": read_commit() or "unknown",
        "processor": f"{numerics['processor']}; usable cores: {count_usable_cores()}",
        "vectors": f"PyTorch {numerics['cpu_capability']}, {mkl}",
        "native library": f"{describe_build()}, {library.describe_vectors()}" if describe_build() else "none",
        "GPUs": "; ".join(f"{gpus.count(model)} x {model}" for model in dict.fromkeys(gpus)),
    }
    if not gpus:
        facts["GPUs"] = f"none: {explain_missing_cuda()}"
    elif torch.version.cuda is not None:
        facts["CUDA"] = f"{torch.version.cuda}, with kernels for {', '.join(torch.cuda.get_arch_list())}"
    return Machine(facts, describe_hardware("cpu"), gpus, library.find_library_problem())


def list_gpu_models() -> tuple[str, ...]:
    """Return the model of each GPU that this process sees."""
    import torch

    from fedsim.clients.gpu import list_visible_gpus

    # A simulated device can have any name, but a PyTorch without CUDA cannot have a real one.
    prefix = "" if torch.version.cuda or torch.version.hip else "simulated "
    return tuple(
        f'{prefix}"{gpu.name}" ({gpu.total_memory / 2**30:.0f} GiB, capability {gpu.major}.{gpu.minor})'
        for gpu in map(torch.cuda.get_device_properties, range(len(list_visible_gpus())))
    )


def confirm_real_gpu() -> str | None:
    """Return the CUDA version of NVIDIA's driver if it confirms that this process's tensors are on a GPU, else None."""
    import torch

    if torch.version.cuda is None:
        return None
    tensor = torch.zeros(1, device="cuda")
    memory_type = ctypes.c_uint()
    version = ctypes.c_int()
    try:
        driver = ctypes.CDLL(DRIVER_LIBRARY)
    except OSError:
        return None
    address = ctypes.c_uint64(tensor.data_ptr())
    error = driver.cuPointerGetAttribute(ctypes.byref(memory_type), CU_POINTER_ATTRIBUTE_MEMORY_TYPE, address)
    if error or memory_type.value != CU_MEMORYTYPE_DEVICE:
        return None
    driver.cuDriverGetVersion(ctypes.byref(version))
    return f"{version.value // 1000}.{version.value % 1000 // 10}"
