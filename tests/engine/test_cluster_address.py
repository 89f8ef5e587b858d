"""Cluster addresses, host classes and the start of a local Ray session."""

from __future__ import annotations

import signal
import socket
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
from ray._private import services

import fedsim
from fedsim.backends.ray import cluster as ray_cluster
from fedsim.backends.ray.session import start_local_session
from fedsim.core import CapacityError, ClusterLostError, ScenarioError
from fedsim.system.signals import Stopped, get_stop_signals

SCENARIO: dict[str, Any] = {
    "name": "address",
    "seed": 1,
    "rounds": 2,
    "data": {"dataset": "quadratic", "centers": [[0.0], [2.0], [6.0]]},
    "model": {"name": "point", "init": [4.0]},
    "client": {"local_steps": 1, "lr": 0.1},
    "participation": {"kind": "full"},
    "strategy": {"name": "fedavg"},
}


@pytest.fixture
def silent_server() -> Iterator[str]:
    """The address of a server that accepts connections but is not Ray and never replies."""
    with socket.socket() as listening:
        listening.bind(("127.0.0.1", 0))
        listening.listen()
        yield f"127.0.0.1:{listening.getsockname()[1]}"


def test_unreachable_address_exits_with_code_5(tmp_path: Path) -> None:
    with socket.socket() as closed:  # The port is reserved, but it accepts no connection.
        closed.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{closed.getsockname()[1]}"
        with pytest.raises(ClusterLostError, match=address) as error:
            fedsim.run(SCENARIO, out=tmp_path / "run", engine={"kind": "ray", "address": address})
    assert error.value.exit_code == 5


def test_address_of_non_ray_server_is_rejected(silent_server: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ray_cluster, "CONNECT_TIMEOUT_S", 0.2)
    with pytest.raises(ClusterLostError, match=silent_server):
        ray_cluster.check_cluster_reachable(silent_server)


@pytest.mark.parametrize("address", ["ray://head:10001", "head", "head:port"])
def test_malformed_address_is_rejected(address: str, tmp_path: Path) -> None:
    with pytest.raises(ScenarioError, match=r"engine\.address: .*(ray://|host:port)"):
        fedsim.run(SCENARIO, out=tmp_path / "run", engine={"kind": "ray", "address": address})


def test_reserved_resource_names_are_rejected(tmp_path: Path) -> None:
    with pytest.raises(ScenarioError, match=r"engine\.resources: "):
        fedsim.run(SCENARIO, out=tmp_path / "run", engine={"kind": "ray", "resources": {"GPU": 1}})


@pytest.mark.ray
@pytest.mark.parametrize("strategy", [pytest.param("fedavg", marks=pytest.mark.full), "fedstale"])
def test_host_classes_get_own_hosts_and_equal_serial(strategy: str, cluster: str, tmp_path: Path) -> None:
    phones = {"nodes": [0, 1], "resources": {"phones": 1}, "hosts": 2}
    trucks = {"nodes": [3], "resources": {"trucks": 1}}
    engine = {"kind": "ray", "address": cluster, "nodes": 4, "classes": [phones, trucks]}
    data = {"dataset": "quadratic", "centers": [[0.0], [2.0], [6.0], [9.0]]}
    scenario = SCENARIO | {"strategy": {"name": strategy}, "data": data}
    there = fedsim.run(scenario, out=tmp_path / "classes", engine=engine).summary
    here = fedsim.run(scenario, out=tmp_path / "serial", engine={"kind": "serial", "nodes": 4}).summary
    assert there["params_sha256"] == here["params_sha256"]
    assert list(there["engine"]["hosts"].values()) == [[2], [0], [1], [3]]


@pytest.mark.ray
def test_host_class_without_machine_raises_capacity_error(cluster: str, tmp_path: Path) -> None:
    ships = {"nodes": [0, 1], "resources": {"ships": 1}}
    engine = {"kind": "ray", "address": cluster, "nodes": 2, "classes": [ships], "capacity_timeout_s": 2}
    with pytest.raises(CapacityError, match=r"1 ships.*engine\.capacity_timeout_s"):
        fedsim.run(SCENARIO, out=tmp_path / "run", engine=engine)


def test_invalid_host_classes_are_all_reported(tmp_path: Path) -> None:
    one = {"nodes": [0, 1, 9], "resources": {"big": 1}, "hosts": 4}
    engine = {"kind": "ray", "nodes": 4, "classes": [one, {"nodes": [1], "resources": {"CPU": 1}}]}
    with pytest.raises(ScenarioError) as caught:
        fedsim.run(SCENARIO, out=tmp_path / "run", engine=engine)
    for line in (
        "engine.classes: ",
        "engine.classes.0.nodes: ",
        "engine.classes.1.resources: ",
        "engine.classes.1.nodes: ",
    ):
        assert line in str(caught.value)


@pytest.mark.parametrize(
    ("ended", "meanwhile", "error"),
    [(1, lambda: None, ClusterLostError), (None, lambda: signal.raise_signal(signal.SIGINT), Stopped)],
)
def test_ray_start_stops_waiting_after_crash_or_interrupt(
    ended: int | None,
    meanwhile: Callable[[], None],
    error: type[BaseException],
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def silent() -> None:
        meanwhile()
        raise RuntimeError("no node yet")

    def init() -> None:
        services.ConsolePopen()
        while True:  # as Ray does for half a minute
            with suppress(RuntimeError):
                services.get_node()

    monkeypatch.setattr(services, "get_node", silent)
    monkeypatch.setattr(services, "ConsolePopen", lambda **_: Mock(poll=lambda: ended))
    with pytest.raises(error), get_stop_signals().install_handlers(), get_stop_signals().defer_signals():
        start_local_session(tmp_path / "session", init)


@pytest.mark.parametrize(("ends", "sessions"), [([None, None], 1), ([None, 1], 2)], ids=["slow", "lost once"])
def test_ray_start_survives_delay_or_one_crash(
    ends: list[int | None], sessions: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    node = Mock(side_effect=[RuntimeError("no node yet"), RuntimeError("no node yet"), "there"])
    popen = Mock(return_value=Mock(poll=Mock(side_effect=ends)))
    monkeypatch.setattr(services, "get_node", node)
    monkeypatch.setattr(services, "ConsolePopen", popen)
    start_local_session(tmp_path / "session", lambda: (services.ConsolePopen(), services.get_node()))
    assert (node.call_count, popen.call_count) == (3, sessions)
