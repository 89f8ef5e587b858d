"""Check that a run's hosts round alike: in their native library, their branch of MKL and their hardware."""

from __future__ import annotations

import platform
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import cache

import torch

from fedsim.clients import gpu, mkl
from fedsim.clients.kernels.native import build, library
from fedsim.core import ScenarioError
from fedsim.system.process_resources import get_processor_name

# A checkout may be edited while a study runs, but the process keeps the library that it has loaded.
_hash_sources = cache(build.hash_sources)


class NativeLibraryError(ScenarioError):
    """A process lacks the version of the native library with which the run trains."""


def describe_build() -> str | None:
    """Return the usable library's version and the hash of its sources, as `version+hash`."""
    version = library.describe_library()
    return version and f"{version}+{_hash_sources()}"


def has_portable_build() -> bool:
    """Return whether this process's library is the build in plain C, which is far slower than PyTorch."""
    return library.describe_library() is not None and bool(library.load_library().fedsim_is_portable())


def require_library(version: str | None, where: str) -> None:
    """Raise NativeLibraryError unless this process has a stored run's version, or a driver's `describe_build()`."""
    if version is None:
        return
    found = describe_build() if "+" in version else library.describe_library()
    if found != version:
        problem = library.find_library_problem() or f"it has version {found}; install the run's release of fedsim there"
        raise NativeLibraryError(f"client.kernel: {where} lacks version {version} of the native kernel: {problem}")


def describe_hardware(device: str) -> dict[str, str]:
    """Return this machine's architecture, processor and vectors, and its GPU or a portable library if it has one."""
    hardware = {"architecture": platform.machine(), "processor": get_processor_name()}
    # Virtual machines report one name, such as "AMD EPYC", for processors with and without AVX-512.
    hardware["vectors"] = torch.backends.cpu.get_cpu_capability()
    if device != "cpu":
        return hardware | {"gpu": gpu.get_gpu_name()}
    return hardware | {"library": "portable"} if has_portable_build() else hardware


@dataclass
class HardwareCheck:
    """Collects the hosts' hardware, and warns of each further kind that may round differently.

    `is_portable` says that the native library takes all local steps, so that the processor's model does not matter.
    """

    notice: Callable[..., None]
    is_portable: bool
    kinds: list[dict[str, str]] = field(default_factory=list)

    def add(self, host: str, hardware: dict[str, str]) -> None:
        """Record the hardware of a host that has started."""
        # NumPy's sums depend on the architecture under any kernel.
        parts = ["architecture"]
        if "gpu" in hardware:
            parts.append("gpu")
        elif not self.is_portable:
            parts += ["processor", "vectors"]
        *known, own = (" ".join(kind.get(part, "") for part in parts) for kind in (*self.kinds, hardware))
        if known and own not in known:
            effect = "rounding, dropout masks and DP-SGD's noise" if "gpu" in hardware else "rounding"
            self.notice(
                f"{host} has {own}, but another host has {known[0]}, so {effect} may depend on where a client trains; "
                "use machines of one kind for bitwise identical results",
                kind="hardware",
            )
        if hardware in self.kinds:
            return
        self.kinds.append(hardware)
        if self.is_portable and hardware.get("library") == "portable":
            text = f"{host} trains with a portable build of the native library, which is far slower"
            self.notice(f"{text}; run `{library.BUILD_COMMAND}` there, or set client.kernel: torch", kind="kernel")


@dataclass
class MklAgreement:
    """Finds the branch of MKL that a run's first hosts all have, and warns of hosts that lack the run's.

    `branch` is the one that the hosts are asked for. Until it is known, each reports its own.
    """

    notice: Callable[..., None]
    branch: str | None
    reported: dict[str, str] = field(default_factory=dict)

    def add(self, host: str, branch: str | None) -> None:
        """Record the branch of a host that has started."""
        if branch is None:
            return
        is_known = branch in self.reported.values()
        self.reported[host] = branch
        if self.branch not in (None, branch) and not is_known:
            self.notice(
                f"{host} uses MKL's branch {branch} instead of the run's {self.branch}, so rounding may depend on "
                "where a client trains; start runs with an MKL_CBWR that all machines have",
                kind="hardware",
            )

    def settle(self) -> list[str]:
        """Choose the run's branch unless it has one, and return the hosts that must change theirs."""
        own = {host: branch for host, branch in self.reported.items() if branch != mkl.OFF}
        if self.branch is not None or not own:
            return []
        self.branch = mkl.choose_common_branch([*own.values()])
        changing = [host for host, branch in own.items() if branch != self.branch]
        if changing:
            self.reported |= dict.fromkeys(changing, self.branch)
            self.notice(
                f"all hosts use MKL's branch {self.branch}, the widest that all have, although {changing[0]} has the "
                f"faster {own[changing[0]]}; with MKL_CBWR=AUTO, each uses its own and may round differently",
                kind="hardware",
            )
        return changing

    @property
    def branch_in_use(self) -> str | None:
        """The run's branch, unless all hosts have the same other one."""
        branches = set(self.reported.values())
        return branches.pop() if len(branches) == 1 else self.branch
