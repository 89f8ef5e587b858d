"""Check that the requested GPUs exist, and assign the workers (hosts) of a run to them, locally or on a Ray cluster."""

from __future__ import annotations

from collections.abc import Sequence

from fedsim.backends.gpus import GpuPlacement, MachineResources, count_hosts_that_fit_gpus, place_hosts_on_gpus
from fedsim.backends.grid import NoticeCallback
from fedsim.clients import gpu
from fedsim.core import CapacityError
from fedsim.engine.experiment import Experiment
from fedsim.engine.run.auto_engine import estimate_training_seconds
from fedsim.scenario import AutoEngine, FlowerEngine, MultiprocessEngine, RayEngine
from fedsim.scenario.sections import Engine, get_requested_device

SUGGEST_GPU_ABOVE_S = 120.0
"""fedsim suggests using a GPU when it predicts at least this many seconds of training on one CPU core."""


def require_cuda_if_requested(engine: Engine) -> None:
    """Raise CapacityError if the scenario asks to train on this machine's GPU, but CUDA is not usable."""
    on_cluster = isinstance(engine, AutoEngine | RayEngine) and engine.address not in (None, "local")
    if get_requested_device(engine) == "cuda" and not on_cluster:
        gpu.require_cuda()


def suggest_gpu(experiment: Experiment, notice: NoticeCallback) -> None:
    """Suggest `--device cuda` if a GPU is visible and a long run does not set a device."""
    scenario = experiment.scenario
    engine = experiment.scenario.engine
    if isinstance(engine, FlowerEngine) or engine.device is not None or get_requested_device(engine) != "cpu":
        return
    # Quadratics are solved in closed form on the CPU.
    if (
        scenario.model.training_kernel_name != "quadratic"
        and gpu.has_gpu()
        and estimate_training_seconds(experiment) >= SUGGEST_GPU_ABOVE_S
    ):
        notice("a GPU is visible, but this run uses the CPU; add `--device cuda` to train on the GPU", kind="device")


def place_hosts_on_local_gpus(engine: MultiprocessEngine | RayEngine, at_most: int) -> GpuPlacement:
    """Decide how many workers (hosts) to start on this machine's GPUs, and which share of a GPU each one gets.

    Raises
    ------
    CapacityError : the hosts need more GPUs than this machine has.
    """
    machine = {"GPU": len(gpu.list_visible_gpus())}
    hosts = engine.hosts if isinstance(engine.hosts, int) else None
    placement = place_hosts_on_gpus(
        [machine], at_most, hosts, engine.gpus_per_host if isinstance(engine, RayEngine) else 0.0
    )
    _check_hosts_fit_on_gpus(placement, [machine])
    return placement


def place_hosts_on_ray_gpus(engine: RayEngine, nodes: int, at_most: int, notice: NoticeCallback) -> GpuPlacement | None:
    """Assign the workers of a run to the GPUs of a Ray cluster. Return None if `device: auto` finds no GPU.

    If a GPU is required and the cluster has none yet, wait up to `engine.capacity_timeout_s` seconds for one to join.
    An autoscaler is asked for one GPU per host, or else per node.

    Raises
    ------
    CapacityError : the cluster does not have enough GPUs for the workers.
    """
    from fedsim.backends.ray import cluster

    local = engine.address == "local"
    if local and not any(machine.get("GPU") for machine in cluster.list_total_resources()):
        raise CapacityError("engine.device: PyTorch finds a GPU, but Ray does not; use `engine.kind: processes`")
    if engine.device == "auto" and not (
        local or cluster.find_gpus(engine.resources, engine.capacity_timeout_s, notice)
    ):
        return None
    hosts = engine.hosts if isinstance(engine.hosts, int) else None
    if not local and not (hosts and engine.gpus_per_host):  # The placement depends on the machines that will join.
        max_hosts = max(1, min(hosts or nodes, at_most))
        gpus_per_host = engine.gpus_per_host or 1.0
        cluster.choose_number_of_hosts(
            "auto",
            max_hosts,
            gpus_per_host,
            engine.resources,
            capacity_timeout_s=engine.capacity_timeout_s,
            notice=notice,
        )
    # A given number of hosts divides all GPUs, because a host's share sets its lanes, and thus the rounding.
    machines = cluster.list_total_resources() if local or hosts else cluster.list_free_resources()
    placement = place_hosts_on_gpus(
        machines,
        at_most,
        hosts,
        engine.gpus_per_host,
        resources=engine.resources,
        class_hosts=sum(kind.hosts for kind in engine.classes),
        spread=local or hosts is None,  # A given number of hosts may leave GPUs to other users on purpose.
    )
    if local:
        _check_hosts_fit_on_gpus(placement, machines)
    return placement


def _check_hosts_fit_on_gpus(placement: GpuPlacement, machines: Sequence[MachineResources]) -> None:
    if count_hosts_that_fit_gpus(machines, placement.reserved_gpus) < placement.hosts:
        gpus = sum(machine.get("GPU", 0) for machine in machines)
        raise CapacityError(
            f"engine.gpus_per_host: {placement.hosts} hosts with {placement.reserved_gpus:g} GPUs each do not fit on "
            f"this machine's {gpus:g} GPUs; "
            "leave out engine.hosts and engine.gpus_per_host to start as many hosts as fit"
        )
