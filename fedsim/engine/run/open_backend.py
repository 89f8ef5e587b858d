"""Start the back end on which a run's clients train (serial, processes, Ray or Flower), and its training loop."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator
from concurrent.futures import Executor
from contextlib import AbstractContextManager, closing, contextmanager, nullcontext
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from fedsim.backends.grid import NodeGrid, NoticeCallback, ignore_status_message
from fedsim.clients import gpu, mkl, reproducible_numerics
from fedsim.clients.device_arrays import TrainingDevice
from fedsim.core import PeerRule
from fedsim.core.idle_cores import using_idle_cores
from fedsim.core.run_files import RAY_LOG
from fedsim.engine.experiment import Experiment
from fedsim.engine.round.loop import AnyRoundLoop
from fedsim.engine.run.auto_engine import PRETRAINED_FLOPS, choose_engine
from fedsim.engine.run.gpu_hosts import (
    place_hosts_on_local_gpus,
    place_hosts_on_ray_gpus,
    require_cuda_if_requested,
    suggest_gpu,
)
from fedsim.engine.run.host_count import (
    count_cores_of_local_hosts,
    find_host_limit,
    reject_hosts_beyond_ram,
    report_idle_gpus,
)
from fedsim.engine.run.memory_capacity import (
    CLUSTER_RAM,
    check_cluster_ram_capacity,
    check_local_memory_capacity,
    estimate_memory_footprint,
)
from fedsim.engine.run.server_device import open_server_device
from fedsim.participation.selector import get_adaptive_selector
from fedsim.participation.simulator import ParticipationSimulator
from fedsim.scenario import AutoEngine, FlowerEngine, MultiprocessEngine, RayEngine, SerialEngine
from fedsim.scenario.sections import DEFAULT_HOSTS, get_requested_device
from fedsim.server.base import ServerStrategy
from fedsim.server.strategy import RuleStrategy
from fedsim.system.garbage_collection import FINISHED_RUNS, MAX_UNCOLLECTED_BYTES
from fedsim.system.process_resources import count_usable_cores

if TYPE_CHECKING:
    from flwr.serverapp import Grid as FlowerGrid

    from fedsim.backends.processes.fork_server import ForkServer
    from fedsim.backends.ray.session import RaySession

log = logging.getLogger(__name__)

UNKNOWN_EXAMPLE_S = 1e-3
"""The first guess of the seconds per example, for a model whose operations do not tell."""


@contextmanager
def open_training_backend(
    experiment: Experiment,
    folder: Path,
    ray: RaySession | None = None,
    notice: Callable[..., None] | None = None,
    flower: FlowerGrid | None = None,
    fork_server: ForkServer | None = None,
    mkl_branch: str | None = None,
) -> Iterator[NodeGrid]:
    """Start the workers that train the clients (the back end), and shut them down when the `with` block ends.

    The scenario's `engine` selects the back end: this process, worker processes, Ray or Flower.

    Parameters
    ----------
    folder : the run folder.
    ray : an open Ray session to use, which stays open. Without one, a Ray back end starts its own.
    notice : a function that tells the user about long waits and failed workers.
    flower : Flower's connection to the nodes (its `Grid`), if this run executes inside a Flower app.
    fork_server : a running helper process that starts worker processes quickly by forking.
    mkl_branch : the hosts' branch of MKL. By default, it is this process's, or the widest that a cluster's hosts have.
    """
    require_cuda_if_requested(experiment.scenario.engine)
    suggest_gpu(experiment, notice or ignore_status_message)
    state_estimate = check_local_memory_capacity(experiment, folder)
    engine = experiment.scenario.engine
    reason = ""
    if isinstance(engine, AutoEngine):
        engine, reason = choose_engine(experiment, engine)
        log.info("engine: %s", reason)
    footprint = estimate_memory_footprint(experiment, state_estimate)
    with (
        _counting_as_garbage(experiment, footprint),
        _open_engine_backend(
            experiment, engine, folder, ray, notice or ignore_status_message, flower, fork_server, mkl_branch
        ) as grid,
    ):
        if state_estimate is not None and state_estimate.tier == CLUSTER_RAM:
            from fedsim.backends.ray.grid import RayGrid

            assert isinstance(grid, RayGrid)
            check_cluster_ram_capacity(experiment, state_estimate, grid.hosts.list_machines())
        report_idle_gpus(experiment, grid, notice or ignore_status_message)
        grid.choice_reason = reason
        with using_idle_cores(count_cores_of_local_hosts(grid)), open_server_device(experiment) as device:
            grid.server_device = device
            yield grid


@contextmanager
def _counting_as_garbage(experiment: Experiment, nbytes: int) -> Iterator[None]:
    """Count a run's memory when it ends. Any amount on a GPU is worth a collection."""
    nbytes += sum(4 * weight.numel() for weight in experiment.trainer.module.parameters() if not weight.requires_grad)
    if experiment.device != "cpu":
        nbytes += MAX_UNCOLLECTED_BYTES
    try:
        yield
    finally:
        FINISHED_RUNS.nbytes += nbytes


def _open_engine_backend(
    experiment: Experiment,
    engine: SerialEngine | MultiprocessEngine | RayEngine | FlowerEngine,
    folder: Path,
    ray: RaySession | None,
    notice: NoticeCallback,
    flower: FlowerGrid | None,
    fork_server: ForkServer | None,
    mkl_branch: str | None,
) -> AbstractContextManager[NodeGrid]:
    memory_folder = None
    if experiment.client_state.arrays and experiment.scenario.memory.tier == "disk":
        memory_folder = folder.absolute() / "memory"  # Hosts may have another working directory.
        memory_folder.mkdir(exist_ok=True)
    if isinstance(engine, SerialEngine):
        return _open_serial_backend(experiment, memory_folder)
    if isinstance(engine, MultiprocessEngine):
        return _open_multiprocess_backend(experiment, engine, memory_folder, fork_server, notice, mkl_branch)
    if isinstance(engine, RayEngine):
        return _open_ray_backend(experiment, engine, memory_folder, folder, ray, notice, mkl_branch)
    from fedsim.engine.run.flower_simulation import open_flower_grid

    return open_flower_grid(experiment, folder, flower, notice, mkl_branch)


@contextmanager
def _open_serial_backend(experiment: Experiment, memory_folder: Path | None) -> Iterator[NodeGrid]:
    from fedsim.backends.serial import SerialGrid

    plan = experiment.build_host_plan(memory_folder=memory_folder)
    with reproducible_numerics.restoring_gpu_settings() if plan.device == "cuda" else nullcontext():
        grid = SerialGrid(plan, experiment.data, experiment.num_nodes)
        grid.device = plan.device
        yield grid


@contextmanager
def _open_multiprocess_backend(
    experiment: Experiment,
    engine: MultiprocessEngine,
    memory_folder: Path | None,
    fork_server: ForkServer | None,
    notice: NoticeCallback,
    mkl_branch: str | None,
) -> Iterator[NodeGrid]:
    from fedsim.backends.processes.fork_server import ForkServer
    from fedsim.backends.processes.grid import ProcessGrid

    plan = experiment.build_host_plan(memory_folder=memory_folder)
    if mkl_branch is not None and mkl.has_branch(mkl_branch):
        plan = replace(plan, mkl_branch=mkl_branch)
    at_most = find_host_limit(experiment, engine.hosts)
    requested_hosts = engine.hosts or min(DEFAULT_HOSTS, experiment.num_nodes)
    hosts = min(at_most, count_usable_cores() if requested_hosts == "auto" else requested_hosts)
    if plan.device == "cuda":
        placement = place_hosts_on_local_gpus(engine, at_most)
        gpus = gpu.list_visible_gpus()
        hosts = placement.hosts
        plan = replace(
            plan, gpu_share=placement.memory_fraction, gpus=tuple(gpus[host % len(gpus)] for host in range(hosts))
        )
    reject_hosts_beyond_ram(hosts)
    with nullcontext(fork_server) if fork_server is not None else ForkServer() as parent:
        grid = ProcessGrid(
            plan,
            experiment.data,
            experiment.estimate_node_training_costs(),
            hosts,
            parent,
            notice=notice,
            **_describe_training(experiment),
        )
        grid.device = plan.device
        grid.mkl_branch = plan.mkl_branch
        with closing(grid):
            yield grid


@contextmanager
def _open_ray_backend(
    experiment: Experiment,
    engine: RayEngine,
    memory_folder: Path | None,
    folder: Path,
    ray: RaySession | None,
    notice: NoticeCallback,
    mkl_branch: str | None,
) -> Iterator[NodeGrid]:
    from fedsim.backends.ray.session import open_ray_session

    local = engine.address == "local"
    on_gpu = (experiment.device if local else get_requested_device(engine)) != "cpu"
    nodes = experiment.num_nodes - sum(len(kind.nodes) for kind in engine.classes)
    at_most = find_host_limit(experiment, engine.hosts) if nodes else 0
    requested_hosts = engine.hosts or min(DEFAULT_HOSTS, experiment.num_nodes)
    cores = 1 if requested_hosts == "auto" else min(requested_hosts, experiment.data.num_clients)
    if on_gpu and local:  # This also rejects hosts that do not fit, before Ray starts.
        cores = place_hosts_on_local_gpus(engine, at_most).hosts
    if local:
        reject_hosts_beyond_ram(cores)
    with nullcontext(ray) if ray is not None else open_ray_session(engine.address, cores, folder / RAY_LOG, notice):
        from fedsim.backends.ray.cluster import choose_number_of_hosts, count_hosts_on_idle_resources
        from fedsim.backends.ray.cluster_grid import ClusterGrid
        from fedsim.backends.ray.grid import RayGrid

        max_hosts = at_most
        if engine.classes:
            # Hosts beyond one per remaining node are optional. They must not take the room of a class.
            idle = count_hosts_on_idle_resources(engine.gpus_per_host, engine.resources, engine.classes)
            at_most = min(at_most, max(nodes, idle))
        placement = place_hosts_on_ray_gpus(engine, nodes, at_most, notice) if on_gpu else None
        plan = experiment.build_host_plan("cpu" if placement is None else "cuda", memory_folder)
        if mkl_branch is not None or not local:
            plan = replace(plan, mkl_branch=mkl_branch)
        timeout_s = engine.capacity_timeout_s
        if placement is None:
            hosts = choose_number_of_hosts(
                requested_hosts,
                nodes,
                0.0,
                engine.resources,
                classes=engine.classes,
                capacity_timeout_s=timeout_s,
                notice=notice,
                at_most=at_most,
            )
        else:
            hosts = placement.hosts
            plan = replace(plan, gpu_share=placement.memory_fraction)
        is_elastic = engine.hosts == "auto" or (engine.hosts is None and placement is not None)
        elastic_limit = max_hosts if is_elastic else None
        create = RayGrid if local else partial(ClusterGrid, max_hosts=elastic_limit)
        grid = create(
            plan,
            experiment.data,
            experiment.estimate_node_training_costs(),
            hosts,
            gpus_per_host=0.0 if placement is None else placement.reserved_gpus,
            resources=engine.resources,
            classes=engine.classes,
            capacity_s=timeout_s,
            notice=notice,
            **_describe_training(experiment),
        )
        grid.device = plan.device
        with closing(grid):
            yield grid


def _describe_training(experiment: Experiment) -> dict[str, Any]:
    """Return the arguments of `WorkerPoolGrid` from which it places nodes and clients on hosts."""
    trainer = experiment.trainer
    # A model that trains one client at a time may run any code, so only the first round tells its speed.
    example_s = 0.0 if trainer.kernel_choice.prefers_groups else UNKNOWN_EXAMPLE_S
    return {
        "stateful": experiment.has_client_state,
        "count_examples": trainer.predict_examples_per_client,
        "size": trainer.layout.size,
        "example_s": example_s or trainer.training_flops_per_example / PRETRAINED_FLOPS,
    }


def create_training_loop(
    experiment: Experiment,
    environment: ParticipationSimulator,
    overlap: Executor | None,
    server_device: str = "cpu",
    **common: Any,
) -> AnyRoundLoop:
    """Create the training loop for the scenario's strategy.

    Parameters
    ----------
    overlap : a thread that evaluates the model while the next round trains. None evaluates between the rounds.
    server_device : where the server keeps its vectors.
    common : the other arguments of `RoundLoop`.
    """
    if isinstance(experiment.scenario.strategy, PeerRule):
        from fedsim.engine.gossip.loop import GossipLoop

        peers = experiment.create_gossip_strategy(environment)
        return GossipLoop(experiment=experiment, environment=environment, strategy=peers, **common)
    from fedsim.engine.round.server_loop import ServerLoop
    from fedsim.server.strategy import RuleStrategy

    strategy = experiment.create_server_strategy(environment)
    device = TrainingDevice(server_device)
    if isinstance(strategy, RuleStrategy) and device.is_gpu:
        strategy.gpu = device
    return ServerLoop(
        experiment=experiment,
        environment=environment,
        strategy=strategy,
        device=device,
        evaluation_executor=overlap,
        **{**common, "grid": wrap_in_multi_round_backend(experiment, strategy, common["grid"])},
    )


def wrap_in_multi_round_backend(experiment: Experiment, strategy: ServerStrategy, grid: NodeGrid) -> NodeGrid:
    """Wrap the back end `grid` so that one worker runs many consecutive rounds without waiting for the server.

    This speeds up runs in which only one client trains per round. `grid` is returned unchanged for other runs, and if
    the clients keep state or the rule may need the model, as a plugin may.
    """
    from fedsim.backends.worker_pool_grid import WorkerPoolGrid

    scenario = experiment.scenario
    is_sequential = (
        scenario.effective_participation.has_one_client_per_round
        and not experiment.has_client_state
        and not experiment.rule_needs_model
        and scenario.attack is None
        and get_adaptive_selector(scenario.participation) is None
        # The worker's copy of the account does not follow the rounds, and masks would bring the whole dataset along.
        and not (experiment.lora_adapters and experiment.clock)
        and experiment.message_account.find_masks is None
    )
    if not is_sequential or not isinstance(grid, WorkerPoolGrid) or not isinstance(strategy, RuleStrategy):
        return grid
    from fedsim.server.multi_round_execution import MultiRoundBackend

    block_grid = MultiRoundBackend(grid, strategy, scenario.rounds, experiment.trainer.layout.size)
    block_grid.device = grid.device
    return block_grid
