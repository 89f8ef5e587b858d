"""Run an existing Flower app: the ServerApp in its own thread, and the ClientApp in this process or in Ray actors."""

from __future__ import annotations

import sys
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from itertools import groupby
from logging import ERROR
from math import inf
from operator import itemgetter
from typing import Any

from flwr.app import Context, RecordDict
from flwr.common import log
from flwr.serverapp import ServerApp

from fedsim import flower_private
from fedsim.backends.flower.app_folder import FlowerApp, import_app_component
from fedsim.backends.flower.app_grid import ServerAppMessageGrid
from fedsim.backends.flower.app_host import RUN_ID, CapturedOutput, ClientAppRunner, RayClientAppRunner
from fedsim.backends.flower.app_participation import FlowerAppParticipationTracker
from fedsim.backends.ray.session import open_ray_session
from fedsim.backends.ray.version_check import check_versions
from fedsim.clients.custom.random_generators import (
    get_generator_states,
    restore_generator_states,
    temporarily_seed_random_generators,
)
from fedsim.core import ClusterLostError, ScenarioError

NODE_WAIT_FUNCTIONS = {"sample_nodes": ("min_available_nodes", "sample_size"), "wait_for": ("num_clients",)}
"""Flower's functions that wait for nodes, each with the local variables that hold the required number."""
MAX_TIMEOUT_S = 3600.0
"""A wait with a timeout of at most this many seconds is allowed to time out."""
_PRINT_LOCK = threading.Lock()


def run_app(
    app: FlowerApp,
    num_nodes: int,
    *,
    hosts: int = 0,
    address: str = "local",
    seed: int = 0,
    participation: FlowerAppParticipationTracker | None = None,
) -> float:
    """Run a Flower app to completion, and return the ServerApp's duration in seconds.

    Parameters
    ----------
    app : the app, from `read_app`.
    num_nodes : the number of simulated nodes.
    hosts : the number of Ray actors that run the ClientApp. With 0, it runs in this thread.
    address : the Ray cluster's address, or `local`.
    seed : the seed for the app's random generators.
    participation : controls which nodes are available, and records the rounds. By default, all are always available.

    Raises
    ------
    ScenarioError : the app cannot be loaded, or it waits for more nodes than exist.
    ClusterLostError : a host died.
    ClientError : all clients failed in every round.
    """
    if hosts == 0:
        return _run_app_in_this_process(app, num_nodes, seed, participation)
    with open_ray_session(address, hosts):
        check_versions()
        return _run_app_on_ray(app, num_nodes, min(hosts, num_nodes), seed, participation)


def _run_app_in_this_process(
    app: FlowerApp, num_nodes: int, seed: int, world: FlowerAppParticipationTracker | None
) -> float:
    host = ClientAppRunner(app, seed)
    saved_states: list[Any] = []

    def restore_random_state() -> None:
        restore_generator_states(saved_states.pop())

    grid = ServerAppMessageGrid(app, num_nodes, 1, restore_random_state, world)
    with _running_server_app(app, grid, seed) as server:
        while server.is_alive():
            server.raise_if_server_app_is_stuck()
            work = grid.wait_for_message(0)
            if work is None:
                continue
            pending, context = work
            if not saved_states:  # save the ServerApp's random state, which is restored once no client work remains
                saved_states.append(get_generator_states())
            reply, new_context = host.handle(pending.message, context, (pending.node + 1, pending.sequence_number))
            _log_node_failure(pending.node, reply.error.reason if new_context is None else None)
            grid.deliver_reply(pending, reply, new_context)
    return server.seconds


def _run_app_on_ray(
    app: FlowerApp, num_nodes: int, num_hosts: int, seed: int, world: FlowerAppParticipationTracker | None
) -> float:
    import ray

    # No restarts, because a new actor would lack the state that the app keeps in its modules.
    actor_class: Any = ray.remote(num_cpus=1, max_restarts=0)(RayClientAppRunner)
    actors: list[Any] = [actor_class.remote(app, seed) for _ in range(num_hosts)]
    try:
        for worker in actors:
            problem, output = _wait_for_actor_result(worker.report_startup.remote())
            _print_actor_output(output)
            if problem is not None:
                raise ScenarioError(problem)
        grid = ServerAppMessageGrid(app, num_nodes, num_hosts, participation=world)
        for number, worker in enumerate(actors):
            threading.Thread(
                target=_forward_messages_to_actor, args=(grid, number, worker), name=f"app-host-{number}", daemon=True
            ).start()
        with _running_server_app(app, grid, seed) as server:
            while server.is_alive():
                server.raise_if_server_app_is_stuck()
                server.wait(1.0)
        return server.seconds
    finally:
        for worker in actors:
            ray.kill(worker, no_restart=True)


def _forward_messages_to_actor(grid: ServerAppMessageGrid, number: int, actor: Any) -> None:
    """Forward messages to one Ray actor and deliver its replies, one at a time, until the grid is closed."""
    try:
        while not grid.closed:
            work = grid.wait_for_message(number)
            if work is not None:
                pending, context = work
                seed_key = (pending.node + 1, pending.sequence_number)
                reply, new_context, output = _wait_for_actor_result(
                    actor.handle.remote(pending.message, context, seed_key)
                )
                _print_actor_output(output)
                _log_node_failure(pending.node, reply.error.reason if new_context is None else None)
                grid.deliver_reply(pending, reply, new_context)
    except ClusterLostError as error:
        grid.record_failure(error)


def _wait_for_actor_result(reference: Any) -> Any:
    """Return the result of a call to a Ray actor. Raise ClusterLostError if the actor has died."""
    import ray
    from ray.exceptions import RayError

    try:
        return ray.get(reference)
    except RayError as error:
        raise ClusterLostError(
            f"a worker process that runs the ClientApp was lost: {' '.join(str(error).split())[:300]}"
        ) from error


def _print_actor_output(output: CapturedOutput) -> None:
    """Print the output captured in a Ray actor. A lock keeps the output of different actors from interleaving."""
    with _PRINT_LOCK:
        for name, texts in groupby(output, key=itemgetter(0)):
            stream = sys.stdout if name == "stdout" else sys.stderr
            stream.write("".join(text for _, text in texts))
            stream.flush()


def _log_node_failure(node: int, reason: str | None) -> None:
    """Write a node's failure to Flower's log, as Flower's own engine does."""
    if reason is not None:
        log(ERROR, "node %d: %s", node, reason)


class _ServerAppThread:
    """Runs a Flower app's ServerApp in a background thread, while the main thread serves its messages."""

    def __init__(self, app: FlowerApp, grid: ServerAppMessageGrid) -> None:
        self.grid = grid
        self.seconds = 0.0
        self.failure: BaseException | None = None
        self._app: ServerApp = import_app_component(app, "serverapp")
        if grid.participation is not None and flower_private.is_legacy_server_app(self._app):
            # A legacy ServerApp polls the nodes from a background thread, and sends each message separately.
            text = "a legacy ServerApp (server_fn) samples clients from an outdated list of available nodes"
            raise ScenarioError(f"--participation: {text}; use a function with @app.main(), or remove this option")
        self._context = Context(
            run_id=RUN_ID, node_id=0, node_config={}, state=RecordDict(), run_config=dict(app.config)
        )
        # A daemon thread, so that a ServerApp that never returns does not keep the process alive.
        self._thread = threading.Thread(target=self._run_server_app, name="server-app", daemon=True)

    def start(self) -> None:
        """Start the thread that runs the ServerApp."""
        self._thread.start()

    def _run_server_app(self) -> None:
        began = time.perf_counter()
        try:
            self._app(self.grid, self._context)
        except BaseException as error:  # raised again in the main thread
            self.failure = error
        self.seconds = time.perf_counter() - began
        self.grid.close()

    def is_alive(self) -> bool:
        """Return whether the ServerApp is still running."""
        return self._thread.is_alive()

    def wait(self, seconds: float) -> None:
        """Wait up to `seconds` for the ServerApp to finish."""
        self._thread.join(seconds)

    def raise_if_server_app_is_stuck(self) -> None:
        """Raise an error if a worker process has died, or if the ServerApp waits for more nodes than exist.

        Flower would wait forever, but no further nodes can connect to a simulation.
        """
        self.grid.raise_if_host_failed()
        frame = sys._current_frames().get(self._thread.ident or 0)  # only the stack shows what it is waiting for
        while frame is not None:
            names = NODE_WAIT_FUNCTIONS.get(frame.f_code.co_name, ())
            limit_s = frame.f_locals.get("timeout", inf)
            # Check the module too, because an app may define functions with the same names.
            if names and limit_s > MAX_TIMEOUT_S and str(frame.f_globals.get("__name__", "")).startswith("flwr."):
                required = max(int(frame.f_locals.get(name, 0)) for name in names)
                if required > self.grid.num_nodes:
                    raise ScenarioError(
                        f"the ServerApp waits for {required} nodes, but there are {self.grid.num_nodes}; pass --nodes "
                        f"{required}, or lower the strategy's minimums (min_available_nodes, min_train_nodes, "
                        "min_evaluate_nodes; all are 2 by default)"
                    )
            frame = frame.f_back


@contextmanager
def _running_server_app(app: FlowerApp, grid: ServerAppMessageGrid, seed: int) -> Iterator[_ServerAppThread]:
    """Run a Flower ServerApp during a `with` block. If the ServerApp failed, raise its exception after the block."""
    server = _ServerAppThread(app, grid)
    with (
        temporarily_seed_random_generators(seed, 0, 0),
        nullcontext() if grid.participation is None else grid.participation.recording_strategy_rounds(),
    ):
        server.start()
        try:
            yield server
        finally:
            grid.close()  # a ServerApp that still runs ends at its next call to the grid
    if server.failure is not None:
        raise server.failure
    grid.raise_if_all_clients_failed()
