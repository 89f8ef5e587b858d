"""Train a run's clients in Flower's simulation engine (`engine.kind: flower`), which runs in a background thread."""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from queue import Empty, Queue

from flwr.app import Context
from flwr.serverapp import Grid, ServerApp

from fedsim.backends.flower.client_app import CachedHostFactory, NodeClientApp
from fedsim.backends.flower.grid import FlowerGrid
from fedsim.backends.host import HostSettings
from fedsim.backends.ray.session import START_TIMEOUT_S, open_ray_session, pausing_garbage_collection
from fedsim.core import ClientData, ClusterLostError
from fedsim.core.run_files import RAY_LOG
from fedsim.engine.experiment import Experiment
from fedsim.system.process_resources import count_usable_cores
from fedsim.system.signals import get_stop_signals


@dataclass
class FlowerSimulation:
    """A running Flower simulation: the `Grid` that reaches its nodes, its thread, and any error that ended it."""

    grid: Grid
    thread: threading.Thread
    errors: list[BaseException]

    def check_alive(self) -> None:
        """Raise ClusterLostError if the Flower simulation has ended unexpectedly."""
        if not self.thread.is_alive():
            raise ClusterLostError(f"Flower's simulation ended: {_describe_simulation_error(self.errors)}")


@contextmanager
def open_flower_grid(
    experiment: Experiment, folder: Path, link: Grid | None, notice: Callable[..., None] | None, mkl_branch: str | None
) -> Iterator[FlowerGrid]:
    """Yield a back end that trains clients through Flower.

    `link` is the `Grid` that connects a running Flower app to its nodes. If it is None, a Flower simulation is started.
    """
    num_nodes = experiment.num_nodes
    stateful = experiment.has_client_state
    training = experiment.trainer.describe()
    if link is not None:
        yield FlowerGrid(
            link,
            num_nodes,
            stateful=stateful,
            notice=notice,
            training=training,
            inputs=experiment.inputs,
            plan=experiment.build_host_plan(),
            mkl_branch=mkl_branch,
        )
        return
    plan = experiment.build_host_plan()
    plan = replace(plan, mkl_branch=mkl_branch or plan.mkl_branch)
    with open_flower_simulation(plan, experiment.data, num_nodes, folder / RAY_LOG, notice) as running:
        yield FlowerGrid(
            running.grid,
            num_nodes,
            stateful=stateful,
            check_alive=running.check_alive,
            notice=notice,
            training=training,
            mkl_branch=plan.mkl_branch,
        )


@contextmanager
def open_flower_simulation(
    plan: HostSettings, data: ClientData, num_nodes: int, log: Path, notice: Callable[..., None] | None
) -> Iterator[FlowerSimulation]:
    """Run Flower's simulation with `num_nodes` SuperNodes for the duration of the `with` block.

    Raises
    ------
    ClusterLostError : the simulation did not start.
    """
    # Start Ray before Flower does. Flower then reuses this session, so Ray keeps its authentication token and listens
    # only on loopback.
    with _silence_flower_log(), open_ray_session("local", min(num_nodes, count_usable_cores()), log, notice):
        import ray
        from flwr.simulation import run_simulation

        from fedsim.flower_private import reload_telemetry_setting

        reload_telemetry_setting()
        grid_queue: Queue[Grid] = Queue()
        done = threading.Event()
        errors: list[BaseException] = []
        server = ServerApp()

        @server.main()
        def hand_over_grid(grid: Grid, context: Context) -> None:
            grid_queue.put(grid)
            done.wait()  # The simulation ends when its ServerApp returns.

        client = NodeClientApp(CachedHostFactory(ray.put(plan), ray.put(data), num_nodes))

        def simulate() -> None:
            try:
                run_simulation(server, client, num_nodes, backend_config={"client_resources": {"num_cpus": 1}})
            except BaseException as error:  # The run's own thread reports it.
                errors.append(error)

        thread = threading.Thread(target=simulate, name="flower-simulation", daemon=True)
        thread.start()
        try:
            yield FlowerSimulation(_wait_for_flower_grid(grid_queue, thread, errors), thread, errors)
        finally:
            with (
                get_stop_signals().defer_signals(),
                pausing_garbage_collection(),
            ):  # Flower shuts Ray down in that thread.
                done.set()
                thread.join()


def _wait_for_flower_grid(grid_queue: Queue[Grid], thread: threading.Thread, errors: list[BaseException]) -> Grid:
    for _ in range(round(START_TIMEOUT_S / 0.1)):
        try:
            return grid_queue.get(timeout=0.1)
        except Empty:
            if not thread.is_alive():
                break
    raise ClusterLostError(f"Flower's simulation did not start: {_describe_simulation_error(errors)}")


def _describe_simulation_error(errors: list[BaseException]) -> str:
    return f"{type(errors[0]).__name__}: {errors[0]}" if errors else "Flower reported no error"


@contextmanager
def _silence_flower_log() -> Iterator[None]:
    """Silence Flower's log. Failures are reported as exceptions instead."""
    logger = logging.getLogger("flwr")
    level = logger.level
    logger.setLevel(logging.CRITICAL)
    try:
        yield
    finally:
        logger.setLevel(level)
