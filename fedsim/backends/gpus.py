"""Decide how many hosts (worker processes) a GPU run starts, and what fraction of a GPU each host gets.

A GPU gets a second host only when every GPU has one, unless a run on a cluster sets both `hosts` and `gpus_per_host`.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from math import floor, inf

MachineResources = Mapping[str, float]
"""The resources of one machine, as Ray names them: `{"CPU": 32, "GPU": 4}`."""

_EPSILON = 1e-9  # 0.3 / 0.1 is slightly below 3


@dataclass(frozen=True)
class GpuPlacement:
    """How the hosts (worker processes) of a run are distributed over the GPUs.

    Attributes
    ----------
    hosts : the number of hosts. Hosts that the scenario dedicates to certain nodes (`engine.classes`) are not counted.
    reserved_gpus : the GPUs that each host reserves from Ray.
    memory_fraction : the fraction of one GPU's memory that each host may plan to use.
    """

    hosts: int
    reserved_gpus: float
    memory_fraction: float


def count_hosts_that_fit_gpus(
    machines: Sequence[MachineResources], gpus_per_host: float, resources: Mapping[str, float] | None = None
) -> int:
    """Return how many hosts (worker processes) fit on the given machines if each needs `gpus_per_host` GPUs.

    A host cannot span two machines, and a fraction of a GPU cannot span two GPUs.

    >>> count_hosts_that_fit_gpus([{"GPU": 2}], 0.6)
    2
    >>> count_hosts_that_fit_gpus([{"GPU": 3}, {"GPU": 3}], 2)
    2
    >>> count_hosts_that_fit_gpus([{"GPU": 4, "CPU": 2}], 1)
    2
    """
    total = 0
    for machine in machines:
        limits = [machine.get("CPU", inf), *(machine.get(key, 0) / amount for key, amount in (resources or {}).items())]
        whole, part = divmod(machine.get("GPU", 0), 1)
        if gpus_per_host >= 1:
            limits.append(whole // gpus_per_host)
        elif gpus_per_host:
            limits.append(whole * floor(1 / gpus_per_host + _EPSILON) + part / gpus_per_host)
        total += floor(min(limits) + _EPSILON)
    return total


def place_hosts_on_gpus(
    machines: Sequence[MachineResources],
    at_most: int,
    hosts: int | None = None,
    gpus_per_host: float = 0.0,
    *,
    resources: Mapping[str, float] | None = None,
    class_hosts: int = 0,
    spread: bool = True,
) -> GpuPlacement:
    """Decide how many hosts (worker processes) to start on the given machines, and how much GPU each reserves.

    Parameters
    ----------
    machines : the resources of each machine.
    at_most : the largest number of hosts.
    hosts : the number of hosts, or None for as many as fit.
    gpus_per_host : the GPUs that each host needs, or 0 to divide the GPUs among the hosts.
    resources : other resources that each host needs.
    class_hosts : the number of additional hosts that the scenario dedicates to certain nodes (`engine.classes`).
        Each needs as much of a GPU as the other hosts.
    spread : whether a host may reserve more than `gpus_per_host`, so that the hosts spread over all GPUs.

    Examples
    --------
    >>> place_hosts_on_gpus([{"GPU": 1}], at_most=4, gpus_per_host=1)
    GpuPlacement(hosts=1, reserved_gpus=1, memory_fraction=1.0)
    >>> place_hosts_on_gpus([{"GPU": 2}], at_most=4, hosts=2, gpus_per_host=0.5)
    GpuPlacement(hosts=2, reserved_gpus=1.0, memory_fraction=0.5)
    >>> place_hosts_on_gpus([{"GPU": 8}], at_most=4)
    GpuPlacement(hosts=4, reserved_gpus=1.0, memory_fraction=1.0)
    """
    if hosts is None:
        host_gpus = gpus_per_host or 1
        hosts = max(
            1,
            min(
                count_hosts_that_fit_gpus(machines, host_gpus, resources),
                count_hosts_that_fit_gpus(machines, host_gpus) - class_hosts,
            ),
        )
    hosts = min(hosts, at_most)
    total = hosts + class_hosts
    reserved = gpus_per_host
    if not gpus_per_host or (spread and gpus_per_host < 1):
        # Ray fills one GPU with fractions before it uses the next. Hosts therefore spread over all GPUs only if they
        # reserve the largest fraction that fits.
        for sharing in range(1, total + 1):
            fraction = floor(10_000 / sharing) / 10_000  # Ray counts in units of 0.0001
            if (
                count_hosts_that_fit_gpus(machines, fraction) >= total
                and count_hosts_that_fit_gpus(machines, fraction, resources) >= hosts
            ):
                break
        else:
            fraction = gpus_per_host or fraction
        reserved = max(gpus_per_host, fraction)
    return GpuPlacement(hosts, reserved, min(1.0, gpus_per_host or reserved))
