"""Host processes that die or freeze are replaced without changing the results."""

from __future__ import annotations

import contextlib
import os
import re
import signal
import subprocess
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest

import fedsim
from benchmarks.victims import until
from fedsim.api import read
from fedsim.backends import worker_pool_grid
from fedsim.backends.processes import hosts as process_hosts
from fedsim.backends.processes.grid import ProcessGrid
from fedsim.backends.processes.hosts import WorkerProcessPool
from fedsim.backends.processes.worker import Worker
from fedsim.core import CapacityError, ClientError
from fedsim.engine.run.run import execute_run
from fedsim.metrics.peak_rss import list_process_tree
from fedsim.system.process_resources import read_command_line
from tests.engine.matrix import full_except
from tests.faults.helpers import (
    BAD,
    COHORTS,
    ENDLESS,
    ROUND,
    assert_as_undisturbed,
    assert_resumes_as_undisturbed,
    build_faulty_host_class,
    build_scenario,
    build_scheduled_scenario,
    notices,
    undisturbed,
)

pytestmark = pytest.mark.faults

TWO = {"kind": "processes", "hosts": 2}


class Killer:
    """Sends signals to hosts, or to their parent (-1), at points of a run, each once."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, plan: dict[tuple[str, int], tuple[Sequence[int], int]]) -> None:
        self.plan = dict(plan)
        self.pids: dict[int, int] = {}
        ready = WorkerProcessPool._wait_for_host_startup

        def noted(hosts: WorkerProcessPool, host: int) -> str:
            self.pids |= {host: hosts.processes[host].pid, -1: hosts._fork_server._process.pid}
            return ready(hosts, host)

        monkeypatch.setattr(WorkerProcessPool, "_wait_for_host_startup", noted)

    def at(self, point: str, round: int) -> None:
        """Send the signals that are planned for this point of this round."""
        victims, signum = self.plan.pop((point, round), ((), 0))
        for host in victims:
            with contextlib.suppress(ProcessLookupError):  # It was killed earlier, and its replacement is not ready.
                os.kill(self.pids[host], signum)
        # Hosts exit when their parent dies. Wait for that, so that the next signal reaches a replacement.
        while -1 in victims and not all(map(gone, self.pids.values())):
            time.sleep(0.01)


def gone(process: int) -> bool:
    """Whether a process has ended; a zombie has."""
    try:
        return "State:\tZ" in Path(f"/proc/{process}/status").read_text()
    except OSError:
        return True


@pytest.mark.parametrize("strategy", full_except(["fedavg", "fedstale", "gossip"], "fedstale"))
def test_dead_and_frozen_hosts_are_replaced_and_change_no_result(
    strategy: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(worker_pool_grid, "HEARTBEAT_TIMEOUT_S", 5.0)
    plan = {
        ("collect", 3): ([1], signal.SIGKILL),
        ("send", 6): ([0, 1], signal.SIGKILL),
        ("checkpoint.nodes", 6): ([0], signal.SIGKILL),
        ("collect", 8): ([-1], signal.SIGKILL),  # their parent, and both with it
        ("collect", 10): ([0], signal.SIGSTOP),
    }
    killer = Killer(monkeypatch, plan)
    run = execute_run(read(build_scenario(strategy, engine=TWO), {}), out=tmp_path / "run", on_phase=killer.at)
    assert not killer.plan
    assert_as_undisturbed(run, undisturbed(strategy))
    kinds = [notice["kind"] for notice in notices(run)]
    assert "hung" in kinds
    assert ("rollback" in kinds) == (strategy != "fedavg")
    assert all(notice["host"] for notice in notices(run) if notice["kind"] in ("host-lost", "hung", "retry"))
    assert all(gone(process) for process in killer.pids.values())


@pytest.mark.full
def test_hosts_start_and_are_replaced_without_fork(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "sitecustomize.py").write_text("import os\ndel os.fork\n")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    killer, commands = Killer(monkeypatch, {("collect", 5): ([0], signal.SIGKILL)}), []

    def at(point: str, round: int) -> None:
        if (point, round) == ("choose", 1):
            commands.append(read_command_line(killer.pids[0]))
        killer.at(point, round)

    run = execute_run(
        read(build_scenario("fedstale", engine=TWO | {"hosts": 1}), {}), out=tmp_path / "a" / "run", on_phase=at
    )
    assert ["server._run_worker(" in command for command in commands] == [True]
    assert_as_undisturbed(run, undisturbed("fedstale"))
    assert "host-lost" in [notice["kind"] for notice in notices(run)]
    assert all(gone(process) for process in killer.pids.values())


@pytest.mark.parametrize("strategy", [pytest.param("fedavg", marks=pytest.mark.full), "fedstale"])
@pytest.mark.usefixtures("quick_hosts")
@pytest.mark.full
def test_host_that_dies_before_reply_is_read_is_replaced(
    strategy: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # its sums are large, and stay with the host until they are read
    model = {"model": {"name": "mlp", "hidden": [512]}}
    killed: list[int] = []
    opened = WorkerProcessPool.read

    def unread(hosts: WorkerProcessPool, host: int, parcel: Any, *, copy: bool = False) -> Any:
        if not killed:
            killed.append(hosts.processes[host].pid)
            os.kill(killed[0], signal.SIGKILL)
            hosts.reader.unmap_segment(killed[0])
            while Path(f"/proc/{killed[0]}/fd/0").exists():
                time.sleep(0.01)
        return opened(hosts, host, parcel, copy=copy)

    monkeypatch.setattr(WorkerProcessPool, "read", unread)
    alone = fedsim.run(build_scenario(strategy, **model), out=tmp_path / "alone")
    run = execute_run(read(build_scenario(strategy, **model, engine=TWO), {}), out=tmp_path / "a" / "run")
    assert killed
    assert_as_undisturbed(run, alone)
    assert any("before its reply" in notice["text"] for notice in notices(run) if notice["host"])


def build_faulty_worker_class(fault: str) -> type[Worker]:
    """Return a worker class whose client `BAD` kills or blocks the host in the round `ROUND`."""

    class FaultyWorker(Worker):
        host_type = build_faulty_host_class(fault)

    return FaultyWorker


@pytest.mark.parametrize(
    ("strategy", "fault", "kind"), [("fedavg", "kills", "host"), ("fedstale", "is stuck", "timeout")]
)
@pytest.mark.usefixtures("quick_hosts")
def test_client_that_kills_or_blocks_its_host_is_dropped(
    strategy: str, fault: str, kind: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    cohorts = [COHORTS[round % 5] for round in range(8)]
    absent = [[c for c in cohort if (round, c) != (ROUND, BAD)] for round, cohort in enumerate(cohorts, start=1)]
    client = {"local_steps": 2, "batch_size": 8, "lr": 0.1}
    without = fedsim.run(build_scheduled_scenario(strategy, absent, client=client), out=tmp_path / "without")
    monkeypatch.setattr(ProcessGrid, "worker_type", build_faulty_worker_class(fault))
    monkeypatch.setattr(worker_pool_grid, "TIMEOUT_MARGIN_S", 3.0)
    client |= {"timeout_s": 1.0} if fault == "is stuck" else {}
    scenario = build_scheduled_scenario(strategy, cohorts, engine=TWO, client=client, on_client_error="drop")
    run = execute_run(read(scenario, {}), out=tmp_path / "run")
    assert run.summary["params_sha256"] == without.summary["params_sha256"]
    (reported,) = [notice for notice in notices(run) if notice["client"] is not None]
    assert (reported["round"], reported["client"], reported["kind"]) == (ROUND, BAD, kind)
    assert run.rounds.query("metric == 'num_crashed'")["value"].sum() == 1


@pytest.mark.usefixtures("quick_hosts")
def test_client_that_kills_its_host_exits_with_code_3_by_default(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ProcessGrid, "worker_type", build_faulty_worker_class("kills"))
    scenario = build_scheduled_scenario("fedavg", COHORTS, engine={"kind": "processes", "hosts": 1})
    with pytest.raises(ClientError) as stopped:
        execute_run(read(scenario, {}), out=tmp_path / "run")
    assert str(stopped.value).startswith(f"round {ROUND}, client {BAD}: ")
    assert "host-0 (" in str(stopped.value)
    assert "SIGKILL" in str(stopped.value)
    assert stopped.value.exit_code == 3


@pytest.mark.usefixtures("quick_hosts")
def test_out_of_memory_kill_is_reported_with_remedies(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    kills = iter(range(1000))
    monkeypatch.setattr(process_hosts, "count_oom_kills", lambda: next(kills))  # the system counts one more each time
    killer = Killer(monkeypatch, {("collect", 3): ([1], signal.SIGKILL)})
    run = execute_run(read(build_scenario("fedstale", engine=TWO), {}), out=tmp_path / "run", on_phase=killer.at)
    assert_as_undisturbed(run, undisturbed("fedstale"))
    (reported,) = [notice for notice in notices(run) if notice["kind"] == "out-of-memory"]
    assert reported["host"] == "host-1"
    assert re.search(r"engine\.hosts.*\b2\b.*client\.lane.*auto.*memory\.dtype", reported["text"])


@pytest.mark.usefixtures("quick_hosts")
def test_host_that_cannot_start_for_lack_of_memory_exits_with_code_4(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    kills = iter(range(1000))
    monkeypatch.setattr(process_hosts, "count_oom_kills", lambda: next(kills))

    class DiesAtOnce(Worker):
        def __init__(self, *_: Any) -> None:
            os.kill(os.getpid(), signal.SIGKILL)

    monkeypatch.setattr(ProcessGrid, "worker_type", DiesAtOnce)
    with pytest.raises(CapacityError, match=r"host-0 .*memory") as caught:
        execute_run(read(build_scenario("fedavg", engine=TWO), {}), out=tmp_path / "run")
    assert caught.value.exit_code == 4


@pytest.mark.parametrize(
    "signum",
    [signal.SIGKILL, *(pytest.param(signum, marks=pytest.mark.full) for signum in (signal.SIGTERM, signal.SIGINT))],
)
@pytest.mark.usefixtures("quick_hosts")
def test_killed_driver_leaves_no_process_and_run_resumes(signum: signal.Signals, tmp_path: Path) -> None:
    scenario = build_scenario("fedstale", rounds=ENDLESS)
    text = f"import fedsim; fedsim.run({scenario | {'engine': TWO}!r}, out={str(tmp_path / 'a' / 'run')!r})"
    with subprocess.Popen([sys.executable, "-c", text], stderr=subprocess.DEVNULL) as driver:
        rows = tmp_path / "a" / "run" / "rounds.csv"
        while not rows.exists() or len(rows.read_text().splitlines()) < 6:
            assert driver.poll() is None
            time.sleep(0.02)
        all_of_it = list_process_tree(driver.pid)
        assert len(all_of_it) == 4  # driver, parent, two hosts
        driver.send_signal(signum)
        assert driver.wait() != 0
    assert until(lambda: all(map(gone, all_of_it)))
    assert_resumes_as_undisturbed(rows.parent, "fedstale")
