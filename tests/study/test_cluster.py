"""A study on a Ray cluster gives the same results, folders and rows as a local study, also after failures."""

from __future__ import annotations

import os
import re
import signal
import threading
import time
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import fedsim
from fedsim.run_folder.formats.summary import read_summary
from fedsim.scenario import from_dict
from fedsim.store.database import Store
from fedsim.study.execution.cluster import dispatch, pool
from fedsim.study.execution.run_execution import PlannedRun
from fedsim.study.sweep import sweep
from fedsim.system.signals import Stopped, get_stop_signals

PLUGIN = '''
"""FedAvg with options to kill its own process or to log each round to a file."""
import os, signal, time
from dataclasses import dataclass
from pathlib import Path
from fedsim.strategies.fedavg import FedAvg

@dataclass(frozen=True, kw_only=True)
class Mine(FedAvg):
    kills_process: bool = False
    log_file: str = ""

    def step(self, *arguments):
        if self.kills_process:
            os.kill(os.getpid(), signal.SIGKILL)
        if self.log_file:
            with open(self.log_file, "a") as file:
                file.write("a round\\n")
            time.sleep(0.1)
        return super().step(*arguments)
'''


@pytest.fixture
def scenario(tmp_path: Path) -> dict[str, Any]:
    """A scenario whose data and strategy come from local files."""
    draw = np.random.default_rng(1)
    x = draw.normal(size=(200, 5)).astype(np.float32)
    np.savez(tmp_path / "data.npz", x=x, y=(x[:, 0] > 0).astype(np.int64))
    (tmp_path / "rule.py").write_text(PLUGIN)
    return {
        "name": "remote",
        "rounds": 3,
        "data": {"dataset": "npz", "path": str(tmp_path / "data.npz"), "clients": 8},
        "model": {"name": "linear"},
        "client": {"local_steps": 2, "batch_size": 8, "lr": 0.1},
        "participation": {"kind": "bernoulli", "probabilities": 0.6},
        "strategy": {"name": f"{tmp_path / 'rule.py'}:Mine"},
    }


def read_results(folder: Path) -> dict[str, Any]:
    found = {path.parent.name: read_summary(path.parent) for path in folder.glob("*/summary.json")}
    return {name: (one["status"], one["rounds"], one["params_sha256"], one["inputs"]) for name, one in found.items()}


@pytest.mark.parametrize(
    ("engine", "cluster", "kind"),
    [
        ({"kind": "auto"}, None, "serial"),
        ({"kind": "auto", "address": "10.0.0.1:6379"}, "10.0.0.1:6379", "serial"),
        ({"kind": "ray", "address": "auto", "hosts": "auto"}, "auto", "serial"),
        ({"kind": "ray", "address": "auto", "hosts": 2}, None, "ray"),
        ({"kind": "ray", "address": "auto", "gpus_per_host": 0.5}, "auto", "ray"),
        ({"kind": "auto", "address": "auto", "device": "cuda"}, "auto", "ray"),
        ({"kind": "auto", "address": "auto", "device": "auto"}, "auto", "ray"),
        ({"kind": "auto", "address": "auto", "device": "cuda", "hosts": 2}, None, "ray"),
        ({"kind": "ray"}, None, "ray"),
    ],
)
def test_runs_go_to_the_cluster_unless_they_specify_hosts(
    engine: dict[str, Any], cluster: str | None, kind: str, scenario: dict[str, Any]
) -> None:
    planned = PlannedRun.from_scenario("one", from_dict(scenario | {"engine": engine}))
    assert (planned.cluster_address, planned.scenario.engine.kind) == (cluster, kind)


@pytest.mark.ray
@pytest.mark.usefixtures("quick_studies")
def test_cluster_study_equals_a_local_one(
    cluster: str, scenario: dict[str, Any], tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    scenario |= {"sweep": {"client.lr": [0.1, 0.05, 3e38], "seed": [1, 2, 3, 4]}}
    scenario["evaluate"] = {"clients": "all"}
    sweep(scenario, out=tmp_path / "here")
    messages: list[str] = []
    there = sweep(
        scenario | {"engine": {"kind": "auto", "address": cluster}},
        out=tmp_path / "there",
        parallel=1,
        on_progress=messages.append,
    )
    assert sum(text.startswith("data.test_per_client") for text in caplog.messages) == 2
    assert re.fullmatch(rf"12 runs, one after the other.*{re.escape(cluster)}", messages[0])
    assert [point.outcome.status for point in there.points if point.outcome] == ["completed"] * 8 + ["diverged"] * 4
    assert read_results(tmp_path / "there") == read_results(tmp_path / "here")
    with Store(tmp_path / "fedsim.db", create=False) as store:
        values = {
            place: sorted(
                (row.name, row.seed, row.status, round, metric, value)
                for row in store.runs()
                if row.folder.startswith(str(tmp_path / place))
                for _, round, metric, value in store.values([row.run])
                if not metric.endswith("_s") and "rss" not in metric
            )
            for place in ("here", "there")
        }
    assert values["there"] == values["here"] != []
    first = next((tmp_path / "there").glob("*lr-0.1-seed-1*"))
    assert (first / "code" / "rule.py").read_text() == PLUGIN
    assert not list(tmp_path.glob("there/*/spool.jsonl"))


@pytest.mark.ray
@pytest.mark.faults
@pytest.mark.full
def test_run_that_kills_its_process_does_not_fail_the_others(
    cluster: str, scenario: dict[str, Any], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(dispatch, "MAX_RUN_ATTEMPTS", 2)
    scenario |= {"engine": {"kind": "auto", "address": cluster}, "sweep": {"strategy.kills_process": [False, True]}}
    messages: list[str] = []
    found = sweep(scenario, out=tmp_path / "there", parallel=1, on_progress=messages.append)
    good, bad = (point.outcome for point in found.points)
    assert good is not None
    assert bad is not None
    assert (good.status, bad.status, bad.exit_code) == ("completed", "failed", 1)
    assert "ActorDiedError" in bad.error
    assert "ActorDiedError" in "".join(messages)


@pytest.mark.ray
@pytest.mark.faults
@pytest.mark.full
def test_interrupted_cluster_study_saves_and_resumes_its_runs(
    cluster: str, scenario: dict[str, Any], tmp_path: Path
) -> None:
    marks = tmp_path / "marks"
    scenario |= {"engine": {"kind": "auto", "address": cluster}, "sweep": {"seed": [1, 2]}, "rounds": 40}
    scenario["strategy"]["log_file"] = str(marks)

    def interrupt() -> None:
        # fedsim calls `step` several times before and in each round.
        while not marks.exists() or marks.read_text().count("\n") < 30:
            time.sleep(0.05)
        os.kill(os.getpid(), signal.SIGINT)

    waiting = threading.Thread(target=interrupt)
    waiting.start()
    with pytest.raises(Stopped):
        sweep(scenario, out=tmp_path / "there", parallel=1, signals=get_stop_signals())
    waiting.join()
    saved = [read_summary(path.parent) for path in (tmp_path / "there").glob("*/summary.json")]
    assert {one["status"] for one in saved} == {"interrupted"}
    assert all(1 <= one["rounds"] < 40 for one in saved)
    again = sweep(scenario, out=tmp_path / "there")
    assert [point.outcome.status for point in again.points if point.outcome] == ["completed"] * 2
    assert {point.outcome.summary["run"] for point in again.points if point.outcome} > {one["run"] for one in saved}
    alone = fedsim.run(
        {k: v for k, v in scenario.items() if k not in ("engine", "sweep")} | {"seed": 1}, out=tmp_path / "one"
    )
    assert alone.summary["params_sha256"] == again.points[0].outcome.summary["params_sha256"]


@pytest.mark.ray
def test_announced_deaths_have_the_numbers_of_ray() -> None:
    from ray.core.generated.common_pb2 import NodeDeathInfo

    others = {name for name, number in NodeDeathInfo.Reason.items() if number not in pool.ANNOUNCED_DEATH_REASONS}
    assert others == {"UNSPECIFIED", "UNEXPECTED_TERMINATION"}
