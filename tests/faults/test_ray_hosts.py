"""Ray hosts that die or freeze are replaced without changing the results."""

from __future__ import annotations

import os
import re
import signal
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import pytest

import fedsim
from fedsim.api import read
from fedsim.backends import worker_pool_grid
from fedsim.backends.ray import grid as ray_grid
from fedsim.backends.ray import hosts as ray_hosts
from fedsim.backends.ray.grid import RayGrid
from fedsim.backends.ray.hosts import RayActorPool
from fedsim.backends.ray.session import RaySession, open_ray_session
from fedsim.backends.worker_pool_grid import WorkerRoundJob
from fedsim.core import CapacityError, ClientError
from fedsim.engine.run.run import execute_run
from fedsim.store.database import Store
from tests.faults.helpers import (
    BAD,
    COHORTS,
    ROUND,
    STRATEGIES,
    assert_as_undisturbed,
    build_faulty_host_class,
    build_scenario,
    build_scheduled_scenario,
    notices,
    undisturbed,
)

pytestmark = [
    pytest.mark.faults,
    pytest.mark.ray,
    pytest.mark.timeout(600),
    # files and processes that Ray itself leaves to the garbage collector
    pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning"),
]
KILL_AND_FREEZE = {("collect", 3): ([1], signal.SIGKILL), ("collect", 9): ([0], signal.SIGSTOP)}
MANY_FAULTS = KILL_AND_FREEZE | {("send", 6): ([0, 1], signal.SIGKILL), ("checkpoint.nodes", 6): ([0], signal.SIGKILL)}


@pytest.fixture(scope="module")
def ray() -> Iterator[RaySession]:
    """A session of Ray with places for two hosts."""
    with open_ray_session("local", 2) as opened:
        yield opened


class Killer:
    """Sends signals to hosts at points of a run, each once."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, plan: dict[tuple[str, int], tuple[Sequence[int], int]]) -> None:
        self.plan = dict(plan)
        self.pids: dict[int, int] = {}
        ready = RayActorPool._wait_for_host_startup

        def noted(hosts: RayActorPool, host: int) -> str:
            training = ready(hosts, host)
            self.pids[host] = hosts._pid_and_node_id[host][0]
            return training

        monkeypatch.setattr(RayActorPool, "_wait_for_host_startup", noted)

    def at(self, point: str, round: int) -> None:
        """Send the signals that are planned for this point of this round."""
        victims, signum = self.plan.pop((point, round), ((), 0))
        for host in victims:
            os.kill(self.pids[host], signum)


@pytest.mark.parametrize(
    ("strategy", "plan"),
    [
        pytest.param("fedstale", KILL_AND_FREEZE, id="fedstale"),
        *(pytest.param(name, MANY_FAULTS, id=f"{name}, many faults", marks=pytest.mark.full) for name in STRATEGIES),
    ],
)
def test_dead_and_frozen_hosts_are_replaced_and_change_no_result(
    strategy: str, plan: Any, ray: RaySession, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(worker_pool_grid, "HEARTBEAT_TIMEOUT_S", 5.0)
    killer = Killer(monkeypatch, plan)
    scenario = build_scenario(strategy, engine={"kind": "ray", "hosts": 2})
    run = execute_run(read(scenario, {}), out=tmp_path / "run", ray=ray, on_phase=killer.at)
    assert not killer.plan
    assert_as_undisturbed(run, undisturbed(strategy))
    kinds = [notice["kind"] for notice in notices(run)]
    assert "hung" in kinds  # on a busy machine others may seem so, too
    assert ("rollback" in kinds) == (strategy != "fedavg")
    assert all(notice["host"] for notice in notices(run) if notice["kind"] in ("host-lost", "hung", "retry"))


@pytest.mark.full
@pytest.mark.parametrize("strategy", ["fedavg", "fedstale"])
def test_host_that_dies_before_reply_is_read_is_replaced(
    strategy: str, ray: RaySession, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # its sums are large, and stay with the host until they are read
    model = {"model": {"name": "mlp", "hidden": [512]}}
    killed: list[int] = []
    whole = RayGrid.unpack_host_reply

    def unread(grid: RayGrid, job: WorkerRoundJob, answer: Any) -> Any:
        if job.round == ROUND and not killed:
            process, _ = grid.hosts._pid_and_node_id[job.host]
            killed.append(process)
            os.kill(process, signal.SIGKILL)
            grid.hosts.reader.unmap_segment(process)
            while Path(f"/proc/{process}/fd/0").exists():
                time.sleep(0.01)
        return whole(grid, job, answer)

    monkeypatch.setattr(RayGrid, "unpack_host_reply", unread)
    undisturbed = fedsim.run(build_scenario(strategy, **model), out=tmp_path / "undisturbed")
    run = execute_run(
        read(build_scenario(strategy, **model, engine={"kind": "ray", "hosts": 2}), {}),
        out=tmp_path / "a" / "run",
        ray=ray,
    )
    assert killed
    assert_as_undisturbed(run, undisturbed)
    assert any("before its reply" in notice["text"] for notice in notices(run) if notice["host"])


def build_faulty_actor_class(fault: str) -> type[ray_grid._HostActor]:
    """Return a Ray actor class whose client `BAD` kills or blocks the host in the round `ROUND`."""

    class FaultyActor(ray_grid._HostActor):
        host_type = build_faulty_host_class(fault)

    return FaultyActor


@pytest.mark.full
@pytest.mark.parametrize(
    ("strategy", "fault", "kind"), [("fedavg", "kills", "host"), ("fedstale", "is stuck", "timeout")]
)
def test_client_that_kills_or_blocks_its_host_is_dropped(
    strategy: str, fault: str, kind: str, ray: RaySession, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    cohorts = [COHORTS[round % 5] for round in range(8)]
    absent = [[c for c in cohort if (round, c) != (ROUND, BAD)] for round, cohort in enumerate(cohorts, start=1)]
    client = {"local_steps": 2, "batch_size": 8, "lr": 0.1}
    without = fedsim.run(build_scheduled_scenario(strategy, absent, client=client), out=tmp_path / "without")
    monkeypatch.setattr(RayGrid, "actor_type", build_faulty_actor_class(fault))
    monkeypatch.setattr(worker_pool_grid, "TIMEOUT_MARGIN_S", 3.0)
    engine = {"kind": "ray", "hosts": 2}
    client |= {"timeout_s": 1.0} if fault == "is stuck" else {}
    scenario = build_scheduled_scenario(strategy, cohorts, engine=engine, client=client, on_client_error="drop")
    run = execute_run(read(scenario, {}), out=tmp_path / "run", ray=ray)
    assert run.summary["params_sha256"] == without.summary["params_sha256"]
    (reported,) = [notice for notice in notices(run) if notice["client"] is not None]
    assert (reported["round"], reported["client"], reported["kind"]) == (ROUND, BAD, kind)
    assert run.rounds.query("metric == 'num_crashed'")["value"].sum() == 1


@pytest.mark.full
def test_client_that_kills_its_host_exits_with_code_3_by_default(
    ray: RaySession, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(RayGrid, "actor_type", build_faulty_actor_class("kills"))
    scenario = build_scheduled_scenario("fedavg", COHORTS, engine={"kind": "ray", "hosts": 1})
    with pytest.raises(ClientError) as stopped:
        execute_run(read(scenario, {}), out=tmp_path / "run", ray=ray)
    assert str(stopped.value).startswith(f"round {ROUND}, client {BAD}: ")
    assert "host-0 (" in str(stopped.value)
    assert stopped.value.exit_code == 3


@pytest.mark.full
def test_too_many_hosts_exit_with_code_4(ray: RaySession, tmp_path: Path) -> None:
    engine = {"kind": "ray", "hosts": 4, "nodes": 4, "capacity_timeout_s": 12}
    reported: list[str] = []
    scenario = read(build_scenario("fedavg", engine=engine), {})
    with pytest.raises(CapacityError) as caught:
        execute_run(scenario, out=tmp_path / "run", ray=ray)
    assert caught.value.exit_code == 4
    assert "engine.capacity_timeout_s" in str(caught.value)
    assert "`engine.hosts`" in str(caught.value)
    with Store(tmp_path / "fedsim.db", create=False) as store:
        (run,) = store.runs()
        reported = [notice["text"] for notice in store.notices(run.run) if notice["kind"] == "waiting"]
    assert len(reported) >= 1


@pytest.mark.full
def test_out_of_memory_at_the_start_counts_the_starting_hosts(ray, tmp_path, monkeypatch):
    kills, start = iter(range(1000)), RayActorPool._start_actor

    def start_and_kill(pool, host):
        start(pool, host)
        ray_hosts.ray.kill(pool.actors[host], no_restart=True)

    monkeypatch.setattr(ray_hosts, "count_oom_kills", lambda: next(kills))
    monkeypatch.setattr(RayActorPool, "_start_actor", start_and_kill)
    scenario = read(build_scenario("fedstale", engine={"kind": "ray", "hosts": 2}), {})
    with pytest.raises(CapacityError, match=r"engine\.hosts \D*2\b"):
        execute_run(scenario, out=tmp_path / "run", ray=ray)


@pytest.mark.full
def test_out_of_memory_kill_is_reported_with_remedies(
    ray: RaySession, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    kills = iter(range(1000))
    monkeypatch.setattr(ray_hosts, "count_oom_kills", lambda: next(kills))  # the system counts one more each time
    plan = {("collect", 3): ([1], signal.SIGKILL)}
    killer = Killer(monkeypatch, plan)
    run = execute_run(
        read(build_scenario("fedstale", engine={"kind": "ray", "hosts": 2}), {}),
        out=tmp_path / "run",
        ray=ray,
        on_phase=killer.at,
    )
    assert_as_undisturbed(run, undisturbed("fedstale"))
    (reported,) = [notice for notice in notices(run) if notice["kind"] == "out-of-memory"]
    assert reported["host"] == "host-1"
    assert re.search(r"engine\.hosts.*\b2\b.*client\.lane.*auto.*memory\.dtype", reported["text"])
