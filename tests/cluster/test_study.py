"""A study on three machines completes each run exactly once, although its driver and one machine are killed."""

from __future__ import annotations

import json
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

import fedsim
from fedsim.store.database import Store
from tests.cluster.namespaces import PORT, Network, network

pytestmark = [
    pytest.mark.cluster,
    pytest.mark.ray,
    pytest.mark.slow,
    pytest.mark.faults,
]
TOKEN = "0123456789abcdef" * 4
SCENARIO: dict[str, Any] = {
    "name": "killed",
    "rounds": 2,
    "data": {"dataset": "digits", "clients": 10, "partition": {"kind": "dirichlet", "alpha": 0.3}},
    "model": {"name": "linear"},
    "client": {"local_steps": 1, "batch_size": 16, "lr": 0.1},
    "participation": {"kind": "bernoulli", "probabilities": 0.5},
    "strategy": {"name": "fedavg"},
}


@pytest.fixture
def net() -> Iterator[Network]:
    """A network whose Ray asks for a token."""
    with network() as opened:
        opened.environment |= {"RAY_AUTH_MODE": "token", "RAY_AUTH_TOKEN": TOKEN}
        yield opened


def _wait_for_runs(count: int, out: Path, alive: Callable[[], Any]) -> None:
    """Wait until the results of `count` runs have arrived in the study's folder."""
    deadline = time.monotonic() + 500
    while sum(1 for _ in out.glob("*/summary.json")) < count:
        assert alive() is None, "the study ended too early"
        assert time.monotonic() < deadline, f"{count} runs did not finish in time"
        time.sleep(0.02)


@pytest.mark.full
@pytest.mark.parametrize("runs", [32, pytest.param(1000, marks=pytest.mark.timeout(1800))])
def test_study_killed_twice_completes_each_run_once(runs: int, net: Network, tmp_path: Path) -> None:
    seeds = list(range(runs // 2))
    study = SCENARIO | {"sweep": {"client.lr": [0.1, 0.05], "seed": seeds}}
    on_cluster = study | {"engine": {"kind": "auto", "address": f"10.77.0.11:{PORT}"}}
    (tmp_path / "s.json").write_text(json.dumps(on_cluster))
    out = tmp_path / "study"
    head = net.head()
    net.worker("one")
    lost = net.worker("two")
    command = (sys.executable, "-m", "fedsim", "sweep", tmp_path / "s.json", "--out", out)
    with (tmp_path / "output").open("w") as output:
        first = head.start(*command, stdout=output)
        _wait_for_runs(runs // 4, out, first.poll)
        first.kill()
        first.wait()
        again = head.start(*command, stdout=output)
        _wait_for_runs(runs // 2, out, again.poll)
        lost.kill()
        assert again.wait() == 0, (net.folder / "log").read_text()
    here = fedsim.sweep(study | {"sweep": study["sweep"] | {"seed": seeds[:16]}}, out=tmp_path / "here").table
    found = {path.parent.name: json.loads(path.read_text()) for path in out.glob("*/summary.json")}
    assert len(found) == runs
    assert [found[name]["params_sha256"] for name in here["folder"]] == list(here["params_sha256"])
    with Store(tmp_path / "fedsim.db", create=False) as store:
        rows = [row for row in store.runs() if row.folder.startswith(f"{out}/")]
        counts = Counter((run, round) for run, round, metric, _ in store.values() if metric == "cohort_size")
    assert sorted(row.run for row in rows) == sorted(one["run"] for one in found.values())
    assert {(row.status, row.round) for row in rows} == {("completed", 2)}
    assert all(counts[row.run, round] == 1 for row in rows for round in (1, 2))
