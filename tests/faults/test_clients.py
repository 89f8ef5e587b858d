"""A client that raises, hangs or returns NaN stops the run, or is dropped as if it had been absent."""

from __future__ import annotations

import re
import time
from collections.abc import Callable, Iterator
from dataclasses import replace
from itertools import product
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import fedsim
from fedsim.api import read
from fedsim.cli import main
from fedsim.clients.kernels import LaneResult
from fedsim.clients.kernels.lanes.batching import ClientsToLanesSplitter
from fedsim.clients.training import Trainer
from fedsim.core import ClientError, FedsimError, NonFiniteError
from fedsim.engine.experiment import build_experiment
from fedsim.engine.run.run import Run
from fedsim.participation.faults import FAULTS
from fedsim.run_folder.formats.summary import read_summary
from fedsim.store.database import Store
from tests.engine.matrix import full_except
from tests.faults.helpers import build_scenario

pytestmark = pytest.mark.faults

COHORTS = [[0, 3, 4, 8, 11], [1, 2, 4, 9, 17, 19], [4, 5, 7, 16], [0, 4, 6, 12, 13]]
BAD, ROUND = 4, 3


def build_scheduled_scenario(strategy: str, cohorts: list[list[int]]) -> dict[str, Any]:
    named = {"name": "fedstale", "probabilities": [0.4] * 20} if strategy == "fedstale" else {"name": strategy}
    participation = {"kind": "schedule", "cohorts": cohorts}
    return build_scenario("fedavg") | {"strategy": named, "participation": participation, "rounds": 8, "client": WORK}


BOOM = """
name: boom
rounds: 12
data: {dataset: quadratic, centers: [[0.0], [2.0]]}
model: {name: point, init: [4.0]}
client: {local_steps: 1, lr: 0.5}
strategy: {name: fedavg, server_lr: 1.0e+38}
checkpoint: {every: 2}
"""
WORK = {"local_steps": 2, "batch_size": 8, "lr": 0.1, "lane": 3}


def masked() -> list[list[int]]:
    """Return eight rounds of cohorts in which the bad client is absent from the bad round."""
    return [[c for c in COHORTS[r % 4] if (r + 1, c) != (ROUND, BAD)] for r in range(8)]


def raises(result: LaneResult) -> LaneResult:
    raise ValueError("the client's disk is empty")


def sleeps(result: LaneResult) -> LaneResult:
    time.sleep(600.0)
    return result


def returns(value: float) -> Callable[[LaneResult], LaneResult]:
    def poisoned(result: LaneResult) -> LaneResult:
        result.deltas[result.clients == BAD, 7] = value
        return result

    return poisoned


def returns_another_shape(result: LaneResult) -> LaneResult:
    return replace(result, deltas=np.concatenate([result.deltas, result.deltas], axis=1))


CLIENT_FAULTS: dict[str, tuple[Callable[[LaneResult], LaneResult], str, type[FedsimError], str]] = {
    "raises": (raises, "raised", ClientError, "the client's disk is empty"),
    "hangs": (sleeps, "timeout", ClientError, "client.timeout_s"),
    "returns NaN": (returns(np.nan), "non-finite", NonFiniteError, "1 of 650 entries"),
    "returns infinity": (returns(np.inf), "non-finite", NonFiniteError, "1 of 650 entries"),
}
EVERY = [pytest.param(fault, marks=pytest.mark.full if fault == "returns infinity" else ()) for fault in CLIENT_FAULTS]


@pytest.fixture
def misbehave(monkeypatch: pytest.MonkeyPatch) -> Callable[[Callable[[LaneResult], LaneResult]], None]:
    """Return a function that makes the client `BAD` misbehave in the round `ROUND`."""

    def install(fault: Callable[[LaneResult], LaneResult]) -> None:
        lanes = Trainer.train_lanes

        def faulty_train_lanes(
            self: Trainer, params: Any, clients: Any, round: int, **options: Any
        ) -> Iterator[LaneResult]:
            for result in lanes(self, params, clients, round, **options):
                yield fault(result) if round == ROUND and BAD in result.clients else result

        monkeypatch.setattr(Trainer, "train_lanes", faulty_train_lanes)
        # Turn off training across nodes, so that all clients go through `train_lanes`.
        monkeypatch.setattr(ClientsToLanesSplitter, "split_into_lanes", lambda *_: [])

    return install


@pytest.mark.parametrize(
    ("fault", "strategy"), full_except(product(CLIENT_FAULTS, ["fedavg", "fedstale", "gossip"]), 0, 4, 7, 8)
)
def test_dropped_client_equals_absent_client(
    fault: str, strategy: str, misbehave: Callable[[Any], None], tmp_path: Path
) -> None:
    misbehavior, kind, _, text = CLIENT_FAULTS[fault]
    # A delta is checked after its whole lane has trained, and its rounding depends on the other clients in that lane.
    client = WORK | ({"lane": 1} if kind == "non-finite" else {})
    absent = fedsim.run(build_scheduled_scenario(strategy, masked()) | {"client": client}, out=tmp_path / "absent")
    misbehave(misbehavior)
    client |= {"timeout_s": 1.0} if fault == "hangs" else {}
    run = fedsim.run(
        build_scheduled_scenario(strategy, COHORTS) | {"client": client, "on_client_error": "drop"},
        out=tmp_path / "run",
    )
    assert run.summary["params_sha256"] == absent.summary["params_sha256"]
    assert run.final == absent.final
    crashed = run.rounds.query("metric == 'num_crashed'").set_index("round")["value"]
    assert crashed[crashed > 0].to_dict() == {ROUND: 1.0}
    assert not run.rounds["value"].isna().any()
    with opened(run) as store:
        (reported,) = [notice for notice in store.notices(run.id) if notice["client"] is not None]
    assert (reported["round"], reported["client"], reported["kind"]) == (ROUND, BAD, kind)
    assert text in reported["text"]


@pytest.mark.parametrize("fault", EVERY)
def test_failed_client_stops_run_by_default(
    fault: str, misbehave: Callable[[Any], None], tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    misbehavior, _, error, text = CLIENT_FAULTS[fault]
    misbehave(misbehavior)
    client = WORK | ({"timeout_s": 1.0} if fault == "hangs" else {})
    with pytest.raises(error) as stopped:
        fedsim.run(build_scheduled_scenario("fedstale", COHORTS) | {"client": client}, out=tmp_path / "run")
    assert str(stopped.value).startswith(f"round {ROUND}, client {BAD}: ")
    assert text in str(stopped.value)
    assert "`on_client_error: drop`" in str(stopped.value)
    assert stopped.value.exit_code == (6 if error is NonFiniteError else 3)
    if fault == "raises":
        assert f"{__file__}:" in str(stopped.value)


def test_update_of_wrong_shape_is_dropped(misbehave: Callable[[Any], None], tmp_path: Path) -> None:
    misbehave(returns_another_shape)
    run = fedsim.run(build_scheduled_scenario("fedstale", COHORTS) | {"on_client_error": "drop"}, out=tmp_path / "run")
    with opened(run) as store:
        reported = [notice for notice in store.notices(run.id) if notice["client"] is not None]
    assert {notice["kind"] for notice in reported} == {"shape"}
    assert BAD in {notice["client"] for notice in reported}
    assert re.search(r"\(1300,\).*\(650,\)", reported[0]["text"])


@pytest.mark.parametrize("rounds", full_except([200, 1000], 0))
def test_fault_counts_match_injected_faults(rounds: int, tmp_path: Path) -> None:
    faults = {"crash": 0.05, "message_loss": 0.05, "nan": 0.05}
    scenario = build_scenario(
        "fedstale", rounds=rounds, faults=faults, on_client_error="drop", checkpoint=None, evaluate={"every": 1000}
    )
    run = fedsim.run(scenario, out=tmp_path / "run")
    assert (run.status, run.summary["rounds"]) == ("completed", rounds)
    table = run.rounds.pivot_table(index="round", columns="metric", values="value", aggfunc=list)
    assert table.drop(index=0).notna()["cohort_size"].all()
    wide = run.rounds.pivot(index="round", columns="metric", values="value").drop(index=0)
    experiment = build_experiment(read(scenario, {}))
    for round, row in wide.iterrows():
        invited = experiment.process.cohort(int(round))
        injected = experiment.scenario.faults.draw_faults(experiment.scenario.seed, int(round), invited)
        crash, loss, nan = (int(injected[kind].sum()) for kind in FAULTS)
        assert row["num_invited"] == len(invited)
        assert row["num_crashed"] == crash + nan
        assert row["num_lost"] == loss
        assert row["cohort_size"] == len(invited) - crash - loss - nan
    failed = wide["num_crashed"].sum() + wide["num_lost"].sum()
    assert failed == pytest.approx(0.14 * wide["num_invited"].sum(), rel=0.1)
    assert np.isfinite(wide["params_norm"]).all()
    with opened(run) as store:
        assert sum(notice["client"] is not None for notice in store.notices(run.id)) == failed


def test_diverged_run_exits_with_code_6_and_keeps_rows(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (tmp_path / "s.yaml").write_text(BOOM)
    folder = tmp_path / "run"
    assert main(["run", str(tmp_path / "s.yaml"), "--out", str(folder), "--quiet"]) == 6
    summary = read_summary(folder)
    assert (summary["status"], summary["rounds"]) == ("diverged", 2)
    assert re.fullmatch(r"round 2: .*\n", capsys.readouterr().err)
    assert len((folder / "rounds.csv").read_text().splitlines()) == 1 + 2


def test_diverged_run_can_continue(tmp_path: Path) -> None:
    (tmp_path / "s.yaml").write_text(BOOM)
    run = fedsim.run(tmp_path / "s.yaml", out=tmp_path / "run", on_divergence="continue", on_client_error="drop")
    assert (run.status, run.summary["rounds"]) == ("completed", 12)


def opened(run: Run) -> Store:
    return Store(run.store, create=False)
