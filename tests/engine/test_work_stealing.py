"""LocalTrainingResult stealing between hosts balances the load and gives the serial engine's results."""

from __future__ import annotations

import os
import signal
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

import fedsim
from fedsim.api import read
from fedsim.backends.processes.grid import ProcessGrid
from fedsim.backends.processes.work_stealing import MAX_STOLEN_CLIENTS, balance_clients_across_workers
from fedsim.backends.worker_pool_grid import WorkerRoundJob
from fedsim.core import LinearSum, Task
from fedsim.engine.experiment import build_experiment
from fedsim.engine.run.run import Run
from tests.engine.matrix import full_except
from tests.faults.helpers import assert_as_undisturbed, notices

SCENARIO: dict[str, Any] = {
    "name": "sharing",
    "seed": 2,
    "rounds": 3,
    "data": {"dataset": "digits", "clients": 14, "partition": {"kind": "dirichlet", "alpha": 0.5}},
    "model": {"name": "mlp", "hidden": [8192]},  # so large that clients train one by one
    "client": {"local_steps": 3, "batch_size": 16, "lr": 0.02},
    "participation": {"kind": "schedule", "cohorts": [[0, 2, 4, 6, 8, 10, 11], [1, 3, 5, 7], [], [0, 1]]},
    "strategy": {"name": "fedavg", "weights": "examples"},
}
CASES: dict[str, dict[str, Any]] = {
    "weighted": {},
    "products": {"strategy": {"name": "fedexp"}},
    "another vector": {"strategy": {"name": "fedavg", "correction": {"name": "mime-lite"}}},
    "faults": {"faults": {"crash": 0.25, "nan": 0.25}, "on_client_error": "drop"},
}


@given(st.lists(st.integers(0, 300), min_size=1, max_size=40), st.integers(1, 5), st.integers(1, 5))
def test_balancing_keeps_order_and_weights_and_never_adds_time(examples: list[int], nodes: int, hosts: int) -> None:
    costs, ids = np.array(examples), np.arange(len(examples))
    own = {node: ids[node::nodes] for node in range(min(nodes, len(ids)))}
    tasks = {node: Task(1, np.zeros(1), some, {"sum": LinearSum(some + 0.5)}) for node, some in own.items()}
    pieces = balance_clients_across_workers(tasks, {node: node % hosts for node in tasks}, hosts, costs.__getitem__)
    assert [(node, c) for _, node, task in pieces for c in task.clients] == [(n, c) for n in own for c in own[n]]
    assert all((task.sums["sum"].fresh == task.clients + 0.5).all() for *_, task in pieces)
    taken = [(host, task) for host, node, task in pieces if task.clients[0] != node]
    assert all(len(task.clients) == 1 for _, task in taken)
    assert max(np.bincount([host for host, _ in taken], minlength=1)) <= MAX_STOLEN_CLIENTS
    before = np.bincount(ids % nodes % hosts, costs)
    after = np.bincount([host for host, *_ in pieces], [costs[task.clients].sum() for *_, task in pieces])
    assert after.max() <= before.max()


def test_task_over_all_memories_is_not_split() -> None:
    ids = np.arange(6)
    task = Task(1, np.zeros(1), ids, {"sum": LinearSum(np.ones(6), over="all memories")}, all_clients=ids)
    ((host, _, whole),) = balance_clients_across_workers(
        {0: task}, {0: 0}, 2, lambda clients: np.full(len(clients), 100)
    )
    assert (host, whole is task) == (0, True)


@pytest.mark.parametrize(
    "changes",
    [{"model": {"name": "mlp", "hidden": [64]}}, {"strategy": {"name": "mifa"}}, {"uplink": {"codec": "sign"}}],
    ids=["lanes", "memories", "codec"],
)
def test_batched_or_stateful_clients_are_not_moved(changes: dict[str, Any]) -> None:
    assert build_experiment(read(SCENARIO, {})).can_train_on_any_host
    assert not build_experiment(read(SCENARIO | changes, {})).can_train_on_any_host


def failures(run: Run) -> list[tuple[int, int, str]]:
    """Return the round, client and kind of each client failure. Notices about slow hosts are left out."""
    return sorted((one["round"], one["client"], one["kind"]) for one in notices(run) if one["client"] is not None)


def run_on_two_hosts(
    folder: Path, scenario: dict[str, Any], monkeypatch: pytest.MonkeyPatch, *, kill: bool
) -> tuple[Run, Any]:
    """Run on two hosts; return the run, and the clients of each host in each round."""
    assignments, send_all = [], ProcessGrid.send_jobs

    def noted(grid: ProcessGrid, jobs: list[WorkerRoundJob]) -> None:
        assignments.append(
            [sorted(c for _, clients in job.list_tasks_with_clients() for c in clients.tolist()) for job in jobs]
        )
        if kill and len(assignments) == 1:
            os.kill(grid.hosts.processes[1].pid, signal.SIGKILL)
        send_all(grid, jobs)

    monkeypatch.setattr(ProcessGrid, "send_jobs", noted)
    return fedsim.run(scenario, out=folder / "run", engine={"kind": "processes", "nodes": 2, "hosts": 2}), assignments


@pytest.mark.slow
@pytest.mark.usefixtures("quick_hosts")
@pytest.mark.parametrize("case", full_except(CASES, "products", "faults"))
def test_work_stealing_equals_serial(case: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    alone = fedsim.run(SCENARIO | CASES[case], out=tmp_path / "alone", engine={"kind": "serial", "nodes": 2})
    run, assignments = run_on_two_hosts(tmp_path, SCENARIO | CASES[case], monkeypatch, kill=False)
    assert assignments == [[[0, 2, 4, 6], [8, 10, 11]], [[1, 3], [5, 7]], []]
    assert_as_undisturbed(run, alone)
    assert failures(run) == failures(alone)
    assert bool(failures(run)) == (case == "faults")


@pytest.mark.faults
@pytest.mark.usefixtures("quick_hosts")
def test_host_that_dies_with_stolen_clients_is_replaced(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    alone = fedsim.run(SCENARIO, out=tmp_path / "alone", engine={"kind": "serial", "nodes": 2})
    run, _ = run_on_two_hosts(tmp_path, SCENARIO, monkeypatch, kill=True)
    assert "host-lost" in [one["kind"] for one in notices(run)]
    assert_as_undisturbed(run, alone)
