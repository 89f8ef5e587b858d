"""How many hosts a run can use."""

from __future__ import annotations

from math import ceil

import numpy as np

from fedsim.backends.grid import NodeGrid, NoticeCallback
from fedsim.backends.worker_pool_grid import WorkerPoolGrid
from fedsim.core import CapacityError
from fedsim.core.aggregation_requests import Vector
from fedsim.engine.experiment import Experiment
from fedsim.system.process_resources import count_usable_cores, read_free_ram

# The least and the typical memory of a worker process, without its copies of the model.
MIN_HOST_BYTES = 50 << 20
TYPICAL_HOST_BYTES = 400 << 20

MODEL_COPIES_PER_HOST = 20
"""About how many float32 copies of the model a host holds: in training, as waiting updates, and as sums."""


def estimate_participation(experiment: Experiment) -> Vector:
    """Return how often each client trains per round, on average."""
    clients = experiment.data.num_clients
    server = experiment.scenario.buffered_server
    if server is not None:
        return np.full(clients, (server.buffer or 1) / clients)
    probabilities = experiment.process.probabilities
    return np.full(clients, 0.5) if probabilities is None else probabilities  # If p_i is unknown, assume 0.5.


def count_busy_hosts(experiment: Experiment, lane_size: int) -> int:
    """Return how many hosts a typical round can keep busy. A lane trains on one host."""
    nodes = experiment.num_nodes
    lanes = float(estimate_participation(experiment).sum()) / lane_size
    return max(nodes, ceil(lanes - 1e-9))


def find_host_limit(experiment: Experiment, requested: int | str | None) -> int:
    """Return the most hosts to start. Unless the scenario asks for more, that is one per client of a typical round."""
    return count_busy_hosts(experiment, 1) if requested is None else experiment.data.num_clients


def count_hosts_that_fit_ram(experiment: Experiment) -> int:
    """Return how many worker processes fit into half of this machine's free RAM."""
    return read_free_ram() // 2 // (TYPICAL_HOST_BYTES + MODEL_COPIES_PER_HOST * 4 * experiment.trainer.layout.size)


def count_cores_of_local_hosts(grid: NodeGrid) -> int:
    """Return how many of this machine's cores are free for the driver while the hosts wait."""
    if isinstance(grid, WorkerPoolGrid) and grid.hosts.shares_memory:
        return min(grid.num_hosts, count_usable_cores())
    return 1


def reject_hosts_beyond_ram(hosts: int) -> None:
    """Raise CapacityError if this machine cannot even start so many worker processes."""
    if hosts > max(1, fitting := read_free_ram() // MIN_HOST_BYTES):
        raise CapacityError(
            f"engine.hosts: the free RAM holds at most {fitting} worker processes, got {hosts}; lower it, or use `auto`"
        )


def report_idle_gpus(experiment: Experiment, grid: NodeGrid, notice: NoticeCallback) -> None:
    """Warn if a round has fewer lanes than there are hosts on GPUs."""
    if grid.device == "cpu" or grid.num_hosts <= experiment.num_nodes:
        return
    lane_size = grid.call_hosts("get_lane_size", {0: ()})[0]
    if lane_size > 1 and (busy := count_busy_hosts(experiment, lane_size)) < grid.num_hosts:
        text = f"only {busy} of {grid.num_hosts} hosts train, because a node's clients train together on one GPU"
        notice(f"{text}; set `engine.nodes: {grid.num_hosts}` to use all of them", kind="device")
