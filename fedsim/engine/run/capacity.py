"""Estimate the space for the clients' stored updates, and reject a run that cannot fit before it trains."""

from __future__ import annotations

import math
import shutil
from collections.abc import Iterable
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING

import numpy as np

from fedsim.clients.formats import row_bytes
from fedsim.core import CapacityError, PeerRule
from fedsim.engine.experiment import Experiment
from fedsim.scenario import Auto, Ray
from fedsim.system.portable import free_ram

if TYPE_CHECKING:
    from fedsim.backends.ray.hosts import Machine

HEADROOM = 0.9
"""The fraction of the free space that stored updates may take."""
CLUSTER_RAM = "cluster ram"
"""The storage tier for stored updates in the RAM of a cluster's machines, as opposed to the driver's RAM."""


@dataclass(frozen=True)
class MemoryNeed:
    """The space needed for per-client state.

    Attributes
    ----------
    clients : the expected number of clients that have state.
    each : bytes per client.
    tier : where the state is stored: "ram", "disk" or `CLUSTER_RAM`.
    free : free bytes in that place. None on a cluster, where this is known only after the hosts have started.
    by_node : the expected number of clients with state on each node.
    """

    clients: int
    each: int
    tier: str
    free: int | None
    what: str = "client memories"
    by_node: tuple[float, ...] = ()

    @property
    def total(self) -> int:
        """Bytes for all clients."""
        return self.clients * self.each

    def __str__(self) -> str:
        free = "" if self.free is None else f", {format_bytes(self.free)} free"
        size = f"{format_bytes(self.total)} on {self.tier}"
        return f"{self.what}: {size} ({self.clients:,} clients x {self.each:,} bytes){free}"


def format_bytes(count: float) -> str:
    """Format a number of bytes as kB, MB or GB.

    >>> format_bytes(2_500_000)
    '2.5 MB'
    """
    if count < 1e5:
        return f"{count / 1e3:,.1f} kB"
    return f"{count / 1e9:,.1f} GB" if count >= 1e9 else f"{count / 1e6:,.1f} MB"


def estimate_client_state(experiment: Experiment, folder: Path) -> MemoryNeed | None:
    """Return the space needed for per-client state, or None if there is none. Only clients that take part count."""
    scenario, count = experiment.scenario, experiment.population.num_clients
    seen = np.ones(count)
    if isinstance(scenario.strategy, PeerRule):
        # Each client holds its model, its model at the start of the round, and what it received from its neighbors.
        what, tier, each = "client models", "ram", 3 * 4 * experiment.trainer.layout.total
    elif experiment.memories or experiment.state_size:
        what, tier = "client memories", scenario.memory.tier
        each = row_bytes(experiment.trainer.layout.size, scenario.memory.dtype) * len(experiment.memories)
        each += row_bytes(experiment.state_size, "float32")
        offline = scenario.personal is not None and scenario.personal.trains_offline
        offline = offline or any(half.trains_offline for half in experiment.halves)
        if experiment.population.probabilities is not None and not offline:
            seen = 1.0 - (1.0 - experiment.population.probabilities) ** scenario.rounds
        elif (server := scenario.buffered) is not None and server.is_simulated:
            seen *= min(1.0, scenario.rounds * (server.buffer or 1) / count)
    else:
        return None
    engine = scenario.engine.on_ray if isinstance(scenario.engine, Auto) else scenario.engine
    free: int | None
    if tier == "disk":
        free = shutil.disk_usage(folder).free
    elif isinstance(engine, Ray) and engine.address != "local":
        tier, free = CLUSTER_RAM, None
    else:
        free = free_ram()
    by_node = np.bincount(np.arange(count) % experiment.num_nodes, seen, experiment.num_nodes)
    return MemoryNeed(min(count, int(np.ceil(seen.sum()))), each, tier, free, what, tuple(by_node.tolist()))


def estimate_footprint(experiment: Experiment, need: MemoryNeed | None) -> dict[int, int]:
    """Estimate the memory use of a one-process run in bytes, keyed by object `id` because runs may share data."""
    trainer, data, nodes = experiment.trainer, experiment.data, experiment.num_nodes
    # A new stored update exists for a moment beside the one that it replaces.
    memories = 2 * need.total if need is not None and need.tier == "ram" else 0
    # Counted in float64 vectors: three sums per node, the server's vectors, and two float32 vectors per lane client.
    vectors = 3 * nodes + 8 + min(trainer.group, -(-data.num_clients // nodes))
    own = memories + 8 * trainer.segments.whole.total * vectors
    return {id(experiment): own, id(data): getattr(data, "nbytes", 0)}  # custom data may lack `nbytes`


def check_memory(experiment: Experiment, folder: Path) -> MemoryNeed | None:
    """Check that the per-client state fits on this machine, and return the estimate. See also `check_machines`.

    Raises
    ------
    CapacityError : it does not fit. The message has the sizes and the settings that reduce them.
    """
    need = estimate_client_state(experiment, folder)
    if need is not None and need.free is not None and need.total > HEADROOM * need.free:
        raise CapacityError(f"{need}: does not fit; {_suggest_remedies(experiment, need)} or fewer clients would help")
    return need


def check_machines(experiment: Experiment, need: MemoryNeed, machines: Iterable[Machine]) -> None:
    """Check that each machine of a cluster has the RAM for the clients of its nodes.

    Raises
    ------
    CapacityError : a machine's share does not fit. The message names the machine.
    """
    for machine in machines:
        clients = math.ceil(sum(need.by_node[node] for node in machine.nodes))
        share = replace(need, clients=clients, tier=f"machine {machine.address}", free=machine.free_ram)
        if share.total > HEADROOM * machine.free_ram:
            remedies = f"more `engine.hosts` on more machines, {_suggest_remedies(experiment, need)}"
            raise CapacityError(f"{share}: does not fit; {remedies} or fewer clients would help")


def _suggest_remedies(experiment: Experiment, need: MemoryNeed) -> str:
    if not experiment.memories:
        on_disk = "`memory: {tier: disk}`, " if experiment.state_size and need.tier != "disk" else ""
        return f"{on_disk}a smaller model"
    return ("" if need.tier == "disk" else "`memory: {tier: disk}`, ") + "`memory: {dtype: bfloat16}`"
