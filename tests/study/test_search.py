"""`sweep: {search: ...}`: adaptive trials, which are reused when the search is repeated."""

from __future__ import annotations

import json
import sys
from contextlib import suppress
from math import log
from pathlib import Path
from shutil import rmtree
from statistics import fmean
from typing import Any

import jsonschema
import pytest

import fedsim
from fedsim.analysis.run_result import RunResult
from fedsim.cli import main
from fedsim.core import ScenarioError
from fedsim.scenario import EarlyStoppingConfig, from_dict, json_schema
from fedsim.study.sweep import sweep
from fedsim.study.sweep_trials import SearchTrialScorer, generate_trials

LR = {"low": 0.01, "high": 1.9, "log": True}
TOY: dict[str, Any] = {
    "name": "toy",
    "rounds": 8,
    "data": {"dataset": "quadratic", "centers": [[0.0], [2.0]]},
    "model": {"name": "point", "init": [4.0]},
    "client": {"local_steps": 1},
    "evaluate": {"every": 2},
    "engine": {"kind": "serial"},
    "sweep": {"search": "tpe", "trials": 12, "batch": 6, "client.lr": LR, "client.local_steps": {"low": 1, "high": 3}},
}


@pytest.mark.slow
@pytest.mark.usefixtures("quick_studies")
def test_a_search_finds_the_optimum_prunes_and_repeats_no_trial(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    found = sweep(TOY, out=tmp_path / "all", parallel=1)
    assert found.scorer is not None
    assert found.best is not None
    assert isinstance(found.best["client.local_steps"], int)
    loss = {point.values["trial"]: point.outcome.final["test_loss"] for point in found.points if point.outcome}
    assert loss[found.scorer.best_trial] == min(loss.values()) < 1.001
    ended = found.table.set_index("trial")["ended"]
    assert {*ended[:6]} == {"finished"}
    assert "pruned" in {*ended[6:]}
    (tmp_path / "s.yaml").write_text(json.dumps(TOY))
    assert main(["sweep", str(tmp_path / "s.yaml"), "--out", str(tmp_path / "all"), "--quiet"]) == 0
    table = capsys.readouterr().out.partition("\nruns\n")[2].splitlines()
    assert table[0].split()[:4] == ["trial", "client.lr", "client.local_steps", "ended"]
    assert sum(" pruned " in line for line in table) == list(ended).count("pruned")
    rmtree(found.points[7].folder)  # as after a kill
    again = sweep(TOY, [("sweep.trials", 13)], out=tmp_path / "all", parallel=1)
    assert [point.values for point in again.points[:12]] == [point.values for point in found.points]
    trained = [n for n, point in enumerate(again.points) if point.outcome and not point.outcome.was_reused]
    assert trained == [7, 12]


def test_duplicate_trials_run_once_for_each_seed() -> None:
    scenario = from_dict(TOY | {"sweep": {"search": "random", "trials": 9, "client.lr": [0.1, 0.2], "seed": [3, 4]}})
    assert scenario.origin is not None
    assert scenario.origin.search is not None
    batch = next(generate_trials(scenario, scenario.origin.search, SearchTrialScorer(None)))
    assert sorted((values["client.lr"], values["seed"]) for values, _ in batch) == [
        (0.1, 3),
        (0.1, 4),
        (0.2, 3),
        (0.2, 4),
    ]
    assert {one.client.lr for _, one in batch} == {0.1, 0.2}


def create_search(stop: Any = None, **swept: Any) -> Any:
    """Return the scorer and the trial generator of a search that has not started yet."""
    scenario = from_dict(TOY | {"stop": stop, "sweep": {"search": "tpe", "trials": 24, "client.lr": LR, **swept}})
    assert scenario.origin is not None
    assert scenario.origin.search is not None
    scorer = SearchTrialScorer(scenario.origin.search.options.metric)
    return scorer, generate_trials(scenario, scenario.origin.search, scorer)


def fake_results(folder: Path, batch: Any) -> list[RunResult]:
    """Return fake results whose loss is the distance of lr from 0.1. Runs with lr above 1 diverge."""
    found = []
    for place, (values, one) in enumerate(batch):
        loss = abs(values["client.lr"] - 0.1)
        path = folder / f"{values['trial']}-{place}"
        path.mkdir()
        rows = "".join(f"{round},{loss}\n" for round in range(1, one.rounds + 1))
        (path / "rounds.csv").write_text(f"round,test_loss\n{rows}")
        final = {"final": {"test_loss": loss}}
        found.append(RunResult(path, *(("diverged", {}, 6) if values["client.lr"] > 1 else ("completed", final))))
    return found


@pytest.mark.slow
def test_search_minimizes_the_loss_by_default(tmp_path: Path) -> None:
    _, batches = create_search(trials=48, batch=8, prune=False)
    batch = first = next(batches)
    with suppress(StopIteration):
        while True:
            last, batch = batch, batches.send(fake_results(tmp_path, batch))
    off = [fmean(abs(log(values["client.lr"] / 0.1)) for values, _ in one) for one in (first, last)]
    assert off[1] < off[0] / 2


def test_pruning_is_off_with_several_seeds(tmp_path: Path) -> None:
    for seeds, ended in (([5], True), ([5, 6, 7], False)):
        folder = tmp_path / str(len(seeds))
        folder.mkdir()
        scorer, batches = create_search(batch=8, seed=seeds)
        runs = batches.send(fake_results(folder, next(batches)))
        assert len(scorer.finished_curves) >= 5
        assert {one.stop is not None for _, one in runs} == {ended}


def test_trials_keep_the_stopping_limits_but_not_the_target(tmp_path: Path) -> None:
    stop = {"metric": "test_loss", "target": 0.5, "worse_than": [[3, 0.0], [4, 1e9]]}
    _, batches = create_search(stop, batch=8)
    first = next(batches)
    assert {one.stop for _, one in first} == {EarlyStoppingConfig(metric="test_loss", worse_than=((3, 0.0), (4, 1e9)))}
    (joined,) = {one.stop for _, one in batches.send(fake_results(tmp_path, first))}
    limits = dict(joined.worse_than)
    assert limits[3] == 0.0
    assert limits[4] == limits[5] < 1.9  # the median of the finished ones


def test_a_metric_that_no_trial_has_is_rejected_before_any_runs() -> None:
    message = "sweep.metric: test_f1 "
    with pytest.raises(ScenarioError, match=message):
        next(create_search(metric="test_f1")[1])


def test_trial_status_distinguishes_diverged_from_failed() -> None:
    scorer = SearchTrialScorer("test_loss")
    assert scorer.score([RunResult(Path(), "diverged", exit_code=6)], None).status == "diverged"
    assert scorer.score([RunResult(Path(), "failed", exit_code=3)], None).status == "failed"


def test_run_stops_when_it_is_worse_than_the_threshold(tmp_path: Path) -> None:
    plain = {key: value for key, value in TOY.items() if key != "sweep"}
    stop = EarlyStoppingConfig(metric="test_loss", worse_than=((2, 1e9), (4, 1.0)))
    run = fedsim.run(plain | {"client": {"lr": 0.01}}, stop=stop, out=tmp_path / "run")
    assert (run.status, run.summary["rounds"]) == ("stopped", 4)
    assert run.summary["reason"].endswith("in round 4, worse than 1")
    assert run.summary["gave_up"]


def test_round_with_a_threshold_is_always_evaluated(tmp_path: Path) -> None:
    plain = {key: value for key, value in TOY.items() if key != "sweep"} | {"client": {"lr": 0.01}}
    every = fedsim.run(plain, rounds=4, evaluate={"every": 1}, out=tmp_path / "every").final["test_loss"]
    stop = EarlyStoppingConfig(metric="test_loss", worse_than=((4, every - 1e-9),))
    run = fedsim.run(plain, evaluate={"every": 3}, stop=stop, out=tmp_path / "third")
    assert (run.status, run.summary["rounds"], run.final["test_loss"]) == ("stopped", 4, every)


@pytest.mark.parametrize(
    ("swept", "message"),
    [
        ({"client.lr": LR}, "sweep.client.lr: "),
        ({"search": "tpe"}, "sweep: "),
        ({"search": "tpe", "client.lr": {"low": -1, "high": 1}}, "got -1"),
        (
            {"search": "tpe", "client.lr": {"low": 2, "high": 1}},
            "sweep.client.lr.high: ",
        ),
        ({"search": "tpe", "metric": "acc", "client.lr": LR}, "sweep.metric: 'acc'"),
    ],
)
def test_invalid_search_is_rejected(swept: dict[str, Any], message: str) -> None:
    with pytest.raises(ScenarioError) as error:
        from_dict(TOY | {"sweep": swept})
    assert message in str(error.value)


@pytest.mark.slow
def test_json_schema_validates_searches() -> None:
    jsonschema.validate(TOY, json_schema())
    wrong = TOY | {"sweep": {"search": "tpe", "client.lr": {"low": 1}}}
    with pytest.raises(jsonschema.ValidationError):
        jsonschema.validate(wrong, json_schema())


def test_missing_optuna_error_says_how_to_install_it(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "optuna", None)
    with pytest.raises(ScenarioError, match="pip install optuna"):
        fedsim.sweep(TOY, out=tmp_path / "all")
    assert not (tmp_path / "all").exists()


@pytest.mark.slow
@pytest.mark.full
def test_longer_search_reuses_the_trials_of_a_partial_batch(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    data, model = {"dataset": "quadratic", "centers": [[0.0], [2.0]]}, {"name": "point", "init": [4.0]}
    scenario_keys = {"name": "few", "rounds": 2, "data": data, "model": model}
    search = {"search": "tpe", "batch": 4, "client.lr": {"low": 0.01, "high": 0.5}}
    few, more = (fedsim.sweep(scenario_keys | {"sweep": search | {"trials": count}}, parallel=1) for count in (2, 4))
    assert few.folder == more.folder
    assert [point.outcome.was_reused for point in more.points if point.outcome] == [True, True, False, False]
