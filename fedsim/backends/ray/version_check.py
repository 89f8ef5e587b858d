"""Check that all machines of a Ray cluster have the same software versions, for bitwise identical results."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from types import FunctionType
from typing import Any

from fedsim.backends.ray.cluster import list_live_machines
from fedsim.core import ClusterLostError
from fedsim.system.versions import PACKAGES

REPORT_TIMEOUT_S = 300.0
"""Time limit for a machine to report its versions. Starting Python on a network file system can take minutes."""


def read_software_versions() -> dict[str, str]:
    """Return the versions of the software in this process's environment that can change a result."""
    return read_installed_versions(PACKAGES)


@dataclass
class VersionCheck:
    """Compares the software versions of a cluster's training machines with the driver's and with each other's.

    All machines that train clients must have the same build of each package, such as PyTorch `2.9.0+cu128`. If the
    driver (the main process) trains no clients, it may have another build of that version, such as `2.9.0+cpu`.

    Attributes
    ----------
    driver : the driver's versions.
    first : the address and versions of the first training machine that was checked.
    passed : Ray's ids of the machines that have passed the check.
    """

    driver: Mapping[str, str] = field(default_factory=read_software_versions)
    first: tuple[str, Mapping[str, str]] | None = None
    passed: set[str] = field(default_factory=set)

    def check(self, node_id: str, address: str, versions: Mapping[str, str]) -> None:
        """Check that the software versions of one training machine match those of the driver and the other machines.

        Raises
        ------
        ClusterLostError : a version differs. The message names the machine, the package and both versions.
        """
        for name, version in self.driver.items():
            if versions[name].partition("+")[0] != version.partition("+")[0]:
                raise _build_version_mismatch_error(address, name, versions[name], "the driver", version)
        self.first = self.first or (address, versions)
        for name, version in self.first[1].items():
            if versions[name] != version:
                raise _build_version_mismatch_error(address, name, versions[name], f"machine {self.first[0]}", version)
        self.passed.add(node_id)


def _build_version_mismatch_error(address: str, name: str, version: str, other: str, expected: str) -> ClusterLostError:
    return ClusterLostError(
        f"the cluster's machine {address} has {name} {version}, but {other} has {expected}; "
        "use the same image or environment on every machine"
    )


def check_versions(needs: Sequence[Mapping[str, float]] = ({"CPU": 1.0},)) -> VersionCheck:
    """Check the software versions of every machine in the Ray cluster that has the resources to train clients.

    Each item of `needs` gives the resources, such as CPUs, that one kind of Ray actor needs. A machine is checked if it
    can run at least one kind. A machine that leaves the cluster during the check is skipped.

    Return a `VersionCheck`, with which the caller can check machines that join later.

    Raises
    ------
    ClusterLostError : a machine has other software, or it stays in the cluster without answering.
    """
    import ray
    from ray.exceptions import GetTimeoutError, RayError
    from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

    versions = VersionCheck()
    driver_node = ray.get_runtime_context().get_node_id()
    addresses = {
        node_id: machine["NodeManagerAddress"]
        for node_id, machine in list_live_machines().items()
        if any(all(machine["Resources"].get(name, 0) >= amount for name, amount in need.items()) for need in needs)
    }
    if driver_node in addresses:
        versions.check(driver_node, addresses.pop(driver_node), versions.driver)
    # The task reserves no CPU, because other jobs may be using all of them.
    task = ray.remote(num_cpus=0, max_retries=0)(_copy_function_for_pickling(read_installed_versions))
    answers = {
        node_id: task.options(scheduling_strategy=NodeAffinitySchedulingStrategy(node_id, soft=False)).remote(PACKAGES)
        for node_id in addresses
    }
    deadline = time.monotonic() + REPORT_TIMEOUT_S
    for node_id, answer in answers.items():
        while node_id in list_live_machines():
            try:
                versions.check(node_id, addresses[node_id], ray.get(answer, timeout=1.0))
            except GetTimeoutError as error:
                if time.monotonic() < deadline:
                    continue
                text = f"the cluster's machine {addresses[node_id]} did not start a process in {REPORT_TIMEOUT_S:g} s"
                raise ClusterLostError(f"{text}; restart Ray on that machine or remove it") from error
            except RayError:
                pass  # The machine or the process is gone. If a host starts there after all, it is checked then.
            break
    return versions


def read_installed_versions(packages: Mapping[str, str], own_package: str = "fedsim") -> dict[str, str]:
    """Return the installed versions of Python and of the given packages, and a hash of fedsim's source files.

    `packages` maps the name under which a package is reported to the name under which pip installs it. A package that
    is not installed has the version "missing".
    """
    # This function does all its imports itself, because it is sent to machines that may not have fedsim.
    import hashlib
    import os
    import platform
    from importlib import metadata
    from importlib.util import find_spec
    from pathlib import Path

    versions = {"python": platform.python_version()}
    for name, distribution in packages.items():
        try:
            versions[name] = metadata.version(distribution)
        except metadata.PackageNotFoundError:
            versions[name] = "missing"
    digest = hashlib.sha256()
    spec = find_spec(own_package)
    if spec:
        for folder in spec.submodule_search_locations or []:
            walked = os.walk(folder, followlinks=True)  # in a checkout, two packages are symbolic links
            for path in sorted(
                Path(parent, name) for parent, _, names in walked for name in names if name.endswith(".py")
            ):
                digest.update(path.read_bytes())
    versions["fedsim source digest"] = digest.hexdigest()[:12]
    return versions


def _copy_function_for_pickling(function: Callable[..., Any]) -> Callable[..., Any]:
    """Return a copy of a function that can be sent to a machine without fedsim, because its pickle holds its code."""
    assert isinstance(function, FunctionType)
    copy = FunctionType(function.__code__, {"__name__": "__main__"}, function.__name__, function.__defaults__)
    copy.__module__ = "__main__"
    return copy
