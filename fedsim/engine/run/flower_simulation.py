"""Flower's own simulation engine, kept running beside a run: a ServerApp that lends its grid and waits."""

from __future__ import annotations

import logging
import os
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from queue import Empty, Queue
from typing import Any

from flwr.app import Context
from flwr.serverapp import Grid, ServerApp

from fedsim.backends.flower.client_app import NodeApp, StoredHost
from fedsim.backends.flower.grid import FlowerGrid
from fedsim.backends.host import HostPlan
from fedsim.backends.ray.session import START_S, no_collection, session
from fedsim.core import ClusterLostError
from fedsim.engine.experiment import Experiment
from fedsim.system.portable import cores_here
from fedsim.system.signals import listener


@dataclass
class Simulation:
    """A running simulation: its grid, and how it ended if it has."""

    link: Grid
    thread: threading.Thread
    failure: list[BaseException]

    def check(self) -> None:
        """Raise when the simulation has ended by itself."""
        if not self.thread.is_alive():
            raise ClusterLostError(f"Flower's simulation ended: {_reason(self.failure)}")


@contextmanager
def open_flower(
    experiment: Experiment, folder: Path, link: Grid | None, notice: Callable[..., None] | None
) -> Iterator[FlowerGrid]:
    """Open a run's nodes behind Flower's grid `link`, or, without one, behind a simulation of Flower's own."""
    num_nodes, stateful = experiment.num_nodes, experiment.keeps
    training = experiment.trainer.describe()
    if link is not None:
        yield FlowerGrid(link, num_nodes, stateful=stateful, notice=notice, training=training, inputs=experiment.inputs)
        return
    with simulation(experiment.host_plan(), experiment.data, num_nodes, folder / "ray.log", notice) as running:
        yield FlowerGrid(
            running.link, num_nodes, stateful=stateful, check=running.check, notice=notice, training=training
        )


@contextmanager
def simulation(
    plan: HostPlan, data: Any, num_nodes: int, log: Path, notice: Callable[..., None] | None
) -> Iterator[Simulation]:
    """Run Flower's simulation over `num_nodes` SuperNodes while the block runs, in a Ray session of its own.

    Flower takes the session that is open, and with it its token and its place on the loopback interface.

    Raises
    ------
    ClusterLostError : it did not come up.
    """
    with _quiet(), session("local", min(num_nodes, cores_here()), log, notice):
        import ray
        from flwr.simulation import run_simulation
        from flwr.supercore import telemetry

        # where Flower was imported before fedsim, it has not seen the variable
        telemetry.FLWR_TELEMETRY_ENABLED = os.environ.get("FLWR_TELEMETRY_ENABLED", "0")
        lent: Queue[Grid] = Queue()
        done = threading.Event()
        failure: list[BaseException] = []
        server = ServerApp()

        @server.main()
        def lend(grid: Grid, context: Context) -> None:
            lent.put(grid)
            done.wait()  # the simulation lives as long as its ServerApp

        client = NodeApp(StoredHost(ray.put(plan), ray.put(data), num_nodes))

        def work() -> None:
            try:
                run_simulation(server, client, num_nodes, backend_config={"client_resources": {"num_cpus": 1}})
            except BaseException as error:  # carried over to the run's own thread
                failure.append(error)

        thread = threading.Thread(target=work, name="flower-simulation", daemon=True)
        thread.start()
        try:
            yield Simulation(_borrow(lent, thread, failure), thread, failure)
        finally:
            with listener().shielded(), no_collection():  # in that thread, Flower shuts Ray down
                done.set()
                thread.join()


def _borrow(lent: Queue[Grid], thread: threading.Thread, failure: list[BaseException]) -> Grid:
    for _ in range(round(START_S / 0.1)):
        try:
            return lent.get(timeout=0.1)
        except Empty:
            if not thread.is_alive():
                break
    raise ClusterLostError(f"Flower's simulation did not start: {_reason(failure)}")


def _reason(failure: list[BaseException]) -> str:
    return f"{type(failure[0]).__name__}: {failure[0]}" if failure else "it gave no reason"


@contextmanager
def _quiet() -> Iterator[None]:
    """Keep Flower's log to itself meanwhile: what matters comes back as an error."""
    logger = logging.getLogger("flwr")
    level = logger.level
    logger.setLevel(logging.CRITICAL)
    try:
        yield
    finally:
        logger.setLevel(level)
