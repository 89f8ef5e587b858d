"""Estimate the RAM or disk space that the clients' state needs, and reject a run that does not fit before it trains."""

from __future__ import annotations

import math
import shutil
from collections.abc import Iterable
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING

import numpy as np

from fedsim.core import CapacityError, PeerRule
from fedsim.engine.experiment import Experiment
from fedsim.engine.experiment.kept_updates import count_recent_clients
from fedsim.scenario import AutoEngine, RayEngine
from fedsim.system.process_resources import read_free_ram

if TYPE_CHECKING:
    from fedsim.backends.ray.hosts import ClusterMachine

MAX_USED_FRACTION = 0.9
"""The largest fraction of the free RAM or disk space that the clients' state may take."""
CLUSTER_RAM = "cluster ram"
"""The storage location of client state that is in the RAM of a cluster's machines, not in this machine's RAM."""


@dataclass(frozen=True)
class ClientStateSizeEstimate:
    """An estimate of the RAM or disk space that the clients' state, such as their stored updates, will need.

    Attributes
    ----------
    num_clients : the expected number of clients that have state.
    bytes_per_client : the mean size of one client's state.
    tier : where the state is stored: "ram", "disk", or `CLUSTER_RAM` for the RAM of a Ray cluster's machines.
    free_bytes : the free space there. None on a cluster, where this is known only after the workers have started.
    label : a short description of the state, to show in messages to the user.
    clients_per_node : the expected number of clients with state on each node.
    """

    num_clients: int
    bytes_per_client: int
    tier: str
    free_bytes: int | None
    label: str = "client memories"
    clients_per_node: tuple[float, ...] = ()

    @property
    def total_bytes(self) -> int:
        """The size of the state of all clients together, in bytes."""
        return self.num_clients * self.bytes_per_client

    def __str__(self) -> str:
        free = "" if self.free_bytes is None else f", {format_bytes(self.free_bytes)} free"
        size = f"{format_bytes(self.total_bytes)} on {self.tier}"
        return f"{self.label}: {size} ({self.num_clients:,} clients x {self.bytes_per_client:,} bytes){free}"


def format_bytes(count: float) -> str:
    """Format a number of bytes as kB, MB or GB.

    >>> format_bytes(2_500_000)
    '2.5 MB'
    """
    if count < 1e5:
        return f"{count / 1e3:,.1f} kB"
    return f"{count / 1e9:,.1f} GB" if count >= 1e9 else f"{count / 1e6:,.1f} MB"


def estimate_client_state_size(experiment: Experiment, folder: Path) -> ClientStateSizeEstimate | None:
    """Estimate the memory or disk space for the state that a run's clients keep between rounds.

    Only the clients that will take part are counted. Return None if clients keep no state.
    """
    scenario = experiment.scenario
    count = experiment.population.num_clients
    ever_seen = np.ones(count)
    tier: str
    if isinstance(scenario.strategy, PeerRule):
        # A round keeps the state from before it beside the new one, and the published model.
        label = "client models"
        tier = scenario.memory.tier
        published = 4 * experiment.trainer.layout.num_param_and_buffer_elements
        bytes_per_client = 2 * experiment.client_state.bytes_per_client + published
    elif any(array.is_large for array in experiment.client_state.arrays.values()):
        label = "client memories"
        tier = scenario.memory.tier
        bytes_per_client = experiment.client_state.bytes_per_client
        offline = scenario.personal is not None and scenario.personal.trains_offline
        offline = offline or any(hooks.trains_offline for hooks in experiment.client_hooks)
        if experiment.population.probabilities is not None and not offline:
            ever_seen = 1.0 - (1.0 - experiment.population.probabilities) ** scenario.rounds
        elif (server := scenario.buffered_server) is not None and server.simulates_update_arrival_times:
            ever_seen *= min(1.0, scenario.rounds * (server.buffer or 1) / count)
        share = _estimate_recent_share(experiment, float(ever_seen.sum()))
        if experiment.client_state.expiring_bytes == bytes_per_client:
            ever_seen *= share
        else:
            bytes_per_client -= int((1 - share) * experiment.client_state.expiring_bytes)
    else:
        return None
    engine = scenario.engine.equivalent_ray_engine if isinstance(scenario.engine, AutoEngine) else scenario.engine
    free: int | None
    if tier == "disk":
        free = shutil.disk_usage(folder).free
    elif isinstance(engine, RayEngine) and engine.address != "local":
        tier = CLUSTER_RAM
        free = None
    else:
        free = read_free_ram()
    by_node = np.bincount(np.arange(count) % experiment.num_nodes, ever_seen, experiment.num_nodes)
    return ClientStateSizeEstimate(
        min(count, int(np.ceil(ever_seen.sum()))), bytes_per_client, tier, free, label, tuple(by_node.tolist())
    )


def _estimate_recent_share(experiment: Experiment, num_seen: float) -> float:
    """Return the largest share of the participating clients that hold a stored update at one time."""
    age = experiment.client_state.max_update_age
    if age is None or not num_seen:
        return 1.0
    # During a round, its own updates exist beside the kept ones.
    return min(1.0, count_recent_clients(experiment.scenario, experiment.process, age + 1) / num_seen)


def estimate_memory_footprint(experiment: Experiment, estimate: ClientStateSizeEstimate | None) -> int:
    """Estimate the bytes of RAM that a single-process run needs for its data and for its other objects."""
    trainer = experiment.trainer
    data = experiment.data
    nodes = experiment.num_nodes
    # A new stored update exists for a moment beside the one that it replaces.
    memories = 2 * estimate.total_bytes if estimate is not None and estimate.tier == "ram" else 0
    # Counted in float64 vectors: three sums per node, the server's vectors, and two float32 vectors per lane client.
    vectors = 3 * nodes + 8 + min(trainer.clients_per_call, -(-data.num_clients // nodes))
    run_bytes = memories + 8 * trainer.segments.full_layout.num_param_and_buffer_elements * vectors
    return run_bytes + int(getattr(data, "nbytes", 0))  # Custom data may lack `nbytes`.


def check_local_memory_capacity(experiment: Experiment, folder: Path) -> ClientStateSizeEstimate | None:
    """Check that the clients' state fits in this machine's RAM or on its disk, and return the estimated size.

    Raises
    ------
    CapacityError : it does not fit. The message has the sizes and the settings that reduce them.
    """
    estimate = estimate_client_state_size(experiment, folder)
    if (
        estimate is not None
        and estimate.free_bytes is not None
        and estimate.total_bytes > MAX_USED_FRACTION * estimate.free_bytes
    ):
        raise CapacityError(
            f"{estimate}: the clients' state does not fit in the free memory or disk space; "
            f"use {_suggest_memory_savings(experiment, estimate)} or fewer clients"
        )
    return estimate


def check_cluster_ram_capacity(
    experiment: Experiment, estimate: ClientStateSizeEstimate, machines: Iterable[ClusterMachine]
) -> None:
    """Check that each machine of a cluster has enough RAM for the state of the clients that train on it.

    Raises
    ------
    CapacityError : a machine's share does not fit. The message names the machine.
    """
    for machine in machines:
        clients = math.ceil(sum(estimate.clients_per_node[node] for node in machine.nodes))
        share = replace(estimate, num_clients=clients, tier=f"machine {machine.address}", free_bytes=machine.free_ram)
        if share.total_bytes > MAX_USED_FRACTION * machine.free_ram:
            remedies = f"more `engine.hosts` on more machines, {_suggest_memory_savings(experiment, estimate)}"
            raise CapacityError(
                f"{share}: the clients' state does not fit in this machine's free RAM; use {remedies} or fewer clients"
            )


def _suggest_memory_savings(experiment: Experiment, estimate: ClientStateSizeEstimate) -> str:
    if not experiment.client_stored_vector_names:
        on_disk = "`memory: {tier: disk}`, " if experiment.client_state.arrays and estimate.tier != "disk" else ""
        return f"{on_disk}a smaller model"
    return ("" if estimate.tier == "disk" else "`memory: {tier: disk}`, ") + "`memory: {dtype: bfloat16}`"
