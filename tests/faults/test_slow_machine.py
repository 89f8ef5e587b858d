"""A machine that is only slow must not make a run fail."""

from __future__ import annotations

import ctypes
import os
from types import SimpleNamespace

import pytest

from benchmarks.victims import until
from fedsim.api import read
from fedsim.backends import heartbeat, worker_pool_grid
from fedsim.backends.processes.grid import ProcessGrid
from fedsim.backends.processes.worker import Worker
from fedsim.backends.ray.session import open_ray_session
from fedsim.engine.run.run import execute_run
from tests.faults.helpers import build_scenario

# Ray's two agents are Python programs. This start-up hook keeps them from ever getting ready.
HELD_AGENTS = """
import os, sys, time
if any(word.endswith(("dashboard/agent.py", "agent/main.py")) for word in sys.orig_argv[:4]):
    open(os.path.join(os.path.dirname(__file__), f"held-{os.getpid()}"), "w").close()
    time.sleep(600)
"""


def test_a_pause_of_the_driver_does_not_count_as_silence_of_a_host(monkeypatch):
    clock = iter([0.0, 1.0, 2.0, 3600.0, 3601.0, 3602.0])
    monkeypatch.setattr(heartbeat, "time", SimpleNamespace(monotonic=clock.__next__))
    timer = heartbeat.HeartbeatTimer()
    silences = [timer.record_heartbeat_check(heartbeat=found) for found in (False, False, False, True, False)]
    assert silences == [1.0, 2.0, 2.0 + heartbeat.HEARTBEAT_S, 0.0, 1.0]


@pytest.mark.faults
@pytest.mark.usefixtures("quick_hosts")
def test_a_host_that_sends_no_heartbeat_while_it_starts_is_not_frozen(tmp_path, monkeypatch):
    class SlowToStart(Worker):
        def __init__(self, *arguments):
            ctypes.PyDLL(None).sleep(4)  # This holds the GIL, as loading a large library does.
            super().__init__(*arguments)

    def restore_limit(point, round):
        monkeypatch.setattr(worker_pool_grid, "HEARTBEAT_TIMEOUT_S", usual_s)

    usual_s = worker_pool_grid.HEARTBEAT_TIMEOUT_S
    monkeypatch.setattr(worker_pool_grid, "HEARTBEAT_TIMEOUT_S", 0.5)
    monkeypatch.setattr(ProcessGrid, "worker_type", SlowToStart)
    scenario = build_scenario("fedavg", rounds=1, engine={"kind": "processes", "hosts": 1})
    assert execute_run(read(scenario, {}), out=tmp_path / "run", on_phase=restore_limit).status == "completed"


@pytest.mark.ray
def test_a_local_ray_session_does_not_wait_for_its_agents(tmp_path, monkeypatch):
    import ray

    (tmp_path / "sitecustomize.py").write_text(HELD_AGENTS)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    with open_ray_session("local", 1):
        assert ray.get(ray.remote(lambda: 7).remote()) == 7
        assert until(lambda: len(list(tmp_path.glob("held-*"))) == 2)
