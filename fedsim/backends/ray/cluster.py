"""Inspect a Ray cluster: whether it is reachable, whether it is still running, and how many workers fit on it."""

from __future__ import annotations

import socket
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Literal

from fedsim.backends.gpus import count_hosts_that_fit_gpus
from fedsim.backends.heartbeat import WAIT_NOTICE_S
from fedsim.backends.ray import autoscaler, private
from fedsim.backends.ray.reservations import Reservation, release, reserve_separately, reserve_together
from fedsim.core import CapacityError, ClusterLostError
from fedsim.core.wording import pluralize

if TYPE_CHECKING:
    from fedsim.scenario import HostGroup

RESUME_ADVICE = "`fedsim resume` continues from the last checkpoint"
CONNECT_TIMEOUT_S = 14.0
"""Time limit for connecting to a cluster's control service (GCS) and getting its first answer."""
CHECK_INTERVAL_S = 5.0
"""Interval at which the driver checks the control service. After a minute without it, Ray would kill the driver."""
GRANT_S = 3.0
"""With `hosts: auto`, a run starts without the hosts for which Ray has found no room in this time."""
POLL_S = 0.5
"""Interval at which the driver looks for new machines while it waits for them. Ray reports freed resources
within this time."""


def check_cluster_reachable(address: str) -> None:
    """Check that a Ray cluster answers at `host:port`. Ray itself would keep trying for minutes.

    Raises
    ------
    ClusterLostError : nothing answers, or the service that answers is not Ray.
    """
    import grpc

    host, _, port = address.rpartition(":")
    advice = "`ray start --head` prints a cluster's address"
    deadline = time.monotonic() + CONNECT_TIMEOUT_S
    try:
        socket.create_connection((host.strip("[]"), int(port)), CONNECT_TIMEOUT_S).close()
        # Without this option, gRPC would send the request to an HTTP proxy named in the environment.
        with grpc.insecure_channel(address, [("grpc.enable_http_proxy", 0)]) as channel:
            channel.unary_unary("/grpc.health.v1.Health/Check")(b"", timeout=deadline - time.monotonic())
    except OSError as error:
        raise ClusterLostError(f"no Ray cluster at {address}: nothing answers ({error}); {advice}") from error
    except grpc.RpcError as error:
        if error.code() == grpc.StatusCode.DEADLINE_EXCEEDED:
            text = f"no Ray cluster at {address}: the port is open, but nothing answered within {CONNECT_TIMEOUT_S:g} s"
            raise ClusterLostError(f"{text}; {advice}") from error
        if error.code() != grpc.StatusCode.UNAUTHENTICATED:  # Ray's own message explains a wrong token better
            text = f"no Ray cluster at {address}: another service uses this port ({error.code().name}); {advice}"
            raise ClusterLostError(text) from error


def list_live_machines() -> dict[str, dict[str, Any]]:
    """Return Ray's description of each running machine in the cluster, by Ray node id."""
    import ray

    nodes: Callable[[], list[dict[str, Any]]] = ray.nodes
    return {node["NodeID"]: node for node in nodes() if node["Alive"]}


def accepts_work(machine: str | None) -> bool:
    """Return whether a machine is alive, and Ray does not drain it."""
    return machine in list_live_machines() and machine not in private.list_draining_machines()


def find_address(machine: str) -> str:
    """Return the address of a machine, or Ray's id of it if it has left."""
    return str(list_live_machines().get(machine, {}).get("NodeManagerAddress", machine))


def list_dead_ray_processes() -> list[str]:
    """Return the names of Ray's background processes that this process started and that have died."""
    # This check lets fedsim report the failure in time. Some time after the raylet (Ray's local scheduler) dies, Ray
    # kills this process without an error message.
    names = {"raylet": "raylet", "gcs_server": "control service"}
    ended = private.list_dead_services()
    return [name for kind, name in names.items() if kind in ended]


class ClusterFailureDetector:
    """Detects that the Ray cluster has stopped. `advice` is appended to the error message and says how to continue."""

    def __init__(self, advice: str) -> None:
        self._advice = advice
        self._checked = time.monotonic()

    def check(self, *, thoroughly: bool = False) -> None:
        """Raise ClusterLostError if the Ray cluster's head service (GCS), or Ray on this machine, has stopped.

        The GCS is contacted at most every `CHECK_INTERVAL_S` seconds, unless `thoroughly` is set.
        """
        import ray

        ended = list_dead_ray_processes()
        if ended:
            raise self._build_cluster_lost_error(f"Ray's {' and '.join(ended)} on this machine ended")
        now = time.monotonic()
        if not thoroughly and now - self._checked < CHECK_INTERVAL_S:
            return
        self._checked = now
        context = ray.get_runtime_context()
        address, _, port = context.gcs_address.rpartition(":")
        try:
            socket.create_connection((address, int(port)), 5.0).close()
        except OSError as error:
            raise self._build_cluster_lost_error(f"nothing answers at {address}:{port} ({error})") from error
        if thoroughly and context.get_node_id() not in list_live_machines():
            raise self._build_cluster_lost_error("Ray on this machine has ended")

    def _build_cluster_lost_error(self, reason: str) -> ClusterLostError:
        return ClusterLostError(f"the Ray cluster is lost: {reason}; {self._advice}")


def choose_number_of_hosts(
    requested: int | Literal["auto"],
    num_nodes: int,
    gpus_per_host: float,
    resources: Mapping[str, float],
    *,
    classes: Sequence[HostGroup] = (),
    capacity_timeout_s: float,
    notice: Callable[..., None] | None,
    grow: bool = True,
    at_most: int | None = None,
) -> int:
    """Return how many hosts (Ray actors) to start.

    If `requested` is "auto" and too little is free for one host per node, the function asks Ray's autoscaler
    for more machines. It waits until all hosts fit or the autoscaler stops adding machines, and then stops asking.
    On a cluster without an autoscaler, it waits only until one host fits.

    Parameters
    ----------
    requested : the number of hosts, or "auto" for as many as fit into what is free on each machine.
    num_nodes : the number of nodes.
    gpus_per_host, resources : what each host needs in addition to one CPU.
    classes : the hosts that are dedicated to certain nodes (`engine.classes`). Their resources are set aside first.
    capacity_timeout_s : the longest wait in seconds. After that time, the hosts that fit are used.
    notice : called with a message every few seconds during the wait.
    grow : if false, return as soon as one host fits, also with an autoscaler.
    at_most : the largest number of hosts. The default is one per node.

    Raises
    ------
    CapacityError : no host fits after `capacity_timeout_s` seconds.
    """
    at_most = num_nodes if at_most is None else at_most
    if requested != "auto":
        return min(requested, at_most)
    if num_nodes == 0:
        return 0
    needed = {"CPU": 1.0, "GPU": gpus_per_host, **resources}
    others = _list_needs_of_classes(gpus_per_host, classes)
    fits = count_hosts_on_idle_resources(gpus_per_host, resources, classes)
    if fits < min(at_most, count_hosts_that_fit_gpus(list_total_resources(), gpus_per_host, resources)):
        # The previous run may have ended just now.
        time.sleep(POLL_S)
        fits = count_hosts_on_idle_resources(gpus_per_host, resources, classes)
    if fits >= num_nodes or (fits > 0 and (not grow or autoscaler.read_autoscaler_status() is None)):
        return min(fits, at_most)
    began = reported = time.monotonic()
    with autoscaler.requesting_resources([*others, *[needed] * num_nodes]) as reservations:
        growth = autoscaler.ClusterGrowthMonitor()
        while True:
            # The status is read first, so that a machine that has just left the pending list is counted below.
            finished = not grow or growth.has_stopped_adding_machines()
            fits = sum(reservation.find_machine() is not None for reservation in reservations[len(others) :])
            now = time.monotonic()
            timed_out = now - began >= capacity_timeout_s
            if fits >= num_nodes or (fits > 0 and (finished or timed_out)):
                break
            if timed_out:
                raise CapacityError(
                    f"the Ray cluster cannot run any host (worker process): {describe_shortage(needed)}; add a "
                    f"machine, or wait longer (engine.capacity_timeout_s is {capacity_timeout_s:g})"
                )
            if notice is not None and now - reported > WAIT_NOTICE_S:
                reported = now
                text = f"waiting for resources: {fits} of {num_nodes} hosts fit; {describe_shortage(needed)}"
                notice(text, kind="waiting")
            time.sleep(POLL_S)
    time.sleep(POLL_S)
    return min(at_most, max(fits, count_hosts_on_idle_resources(gpus_per_host, resources, classes)))


def reserve_hosts(
    required: Sequence[Mapping[str, float]],
    optional: Sequence[Mapping[str, float]],
    capacity_s: float,
    notice: Callable[..., None],
) -> list[Reservation]:
    """Reserve all `required` hosts at once, and then at least one `optional` host. Return the optional ones first.

    Raises
    ------
    CapacityError : Ray finds no room in `capacity_s` seconds.
    """
    together = reserve_together(required)
    separate: list[Reservation] = []
    try:
        wait_for_any(together, f"{len(required)} {pluralize('host', len(required))} at once", capacity_s, notice)
        separate = reserve_separately(optional)
        wait_for_any(separate, "a host", capacity_s, notice)
        deadline = time.monotonic() + GRANT_S
        while (waiting := [one for one in separate if not one.find_machine()]) and time.monotonic() < deadline:
            time.sleep(0.05)
    except (CapacityError, KeyboardInterrupt):
        release([*together, *separate])
        raise
    granted = [one for one in separate if one not in waiting] or separate[:1]
    release(one for one in separate if one not in granted)
    return [*granted, *together]


def wait_for_any(
    reservations: Sequence[Reservation], what: str, capacity_s: float, notice: Callable[..., None]
) -> None:
    """Wait until one of the reservations is on a machine that accepts work, or raise CapacityError."""
    began = reported = time.monotonic()
    detector = ClusterFailureDetector(RESUME_ADVICE)
    while reservations and not any(map(accepts_work, filter(None, map(Reservation.find_machine, reservations)))):
        now = time.monotonic()
        if now - began > capacity_s or now - reported > WAIT_NOTICE_S:
            reported = now
            kinds = {str(one.needs): one.needs for one in reservations}.values()
            text = f"waiting for room for {what} for {now - began:.0f} s: {'; '.join(map(describe_shortage, kinds))}"
            if now - began > capacity_s:
                advice = "add a machine, lower `engine.hosts` or `engine.gpus_per_host`, or wait longer"
                raise CapacityError(f"{text}; {advice} (engine.capacity_timeout_s is {capacity_s:g})")
            notice(text, kind="waiting")
        time.sleep(min(POLL_S, 0.01 + now - began))
        detector.check(thoroughly=True)


def find_gpus(resources: Mapping[str, float], capacity_timeout_s: float, notice: Callable[..., None]) -> bool:
    """Decide `device: auto`: return whether a machine with these custom resources has a GPU, free or not.

    Ray does not tell which machines its autoscaler could add, so the autoscaler is asked for one with a GPU.
    """

    def has_gpu() -> bool:
        return count_hosts_that_fit_gpus(list_total_resources(), 1.0, resources) > 0

    if not has_gpu() and autoscaler.read_autoscaler_status() is not None:
        notice("asking Ray's autoscaler for a machine with a GPU", kind="waiting")
        deadline = time.monotonic() + capacity_timeout_s
        with autoscaler.requesting_resources([{"CPU": 1.0, "GPU": 1.0, **resources}]):
            growth = autoscaler.ClusterGrowthMonitor()
            while not (growth.has_stopped_adding_machines() or has_gpu() or time.monotonic() > deadline):
                time.sleep(POLL_S)
    if has_gpu():
        return True
    notice("`device: auto` chose the CPU, because the cluster offers no GPU; `cuda` would wait for one", kind="device")
    return False


def list_total_resources() -> list[dict[str, float]]:
    """Return what each machine has. Ray leaves out an amount of zero."""
    return [{"CPU": 0.0, **machine["Resources"]} for machine in list_live_machines().values()]


def list_free_resources(avoided: Collection[str] = ()) -> list[dict[str, float]]:
    """Return what is free on each machine that accepts work and is not `avoided`."""
    return [{"CPU": 0.0, **free} for machine, free in private.read_free_resources().items() if machine not in avoided]


def count_hosts_on_idle_resources(
    gpus_per_host: float, resources: Mapping[str, float], classes: Sequence[HostGroup]
) -> int:
    """Return how many hosts could start at once, beside those of `classes`."""
    machines = list_free_resources()
    for needs in _list_needs_of_classes(gpus_per_host, classes):
        for free in machines:
            if all(free.get(name, 0.0) >= amount for name, amount in needs.items()):
                free.update({name: round(free.get(name, 0.0) - amount, 4) for name, amount in needs.items()})
                break
    return count_hosts_that_fit_gpus(machines, gpus_per_host, resources)


def _list_needs_of_classes(gpus_per_host: float, classes: Sequence[HostGroup]) -> list[dict[str, float]]:
    return [{"CPU": 1.0, "GPU": gpus_per_host, **group.resources} for group in classes for _ in range(group.hosts)]


def describe_shortage(needs: Mapping[str, float]) -> str:
    """Say what a host needs, and how much of that is free in the cluster."""
    free = list_free_resources()
    totals = list_total_resources()

    def add(machines: Sequence[Mapping[str, float]], name: str) -> float:
        return sum(machine.get(name, 0.0) for machine in machines)

    names = [name for name, amount in needs.items() if amount]
    needed = " and ".join(f"{needs[name]:g} {name}" for name in names)
    found = " and ".join(f"{add(free, name):g} of {add(totals, name):g} {name}" for name in names)
    return f"a host needs {needed} on one machine, and the cluster has {found} free"
