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
from fedsim.analysis.outcome import RunResult
from fedsim.cli import main
from fedsim.core import ScenarioError
from fedsim.scenario import Stop, from_dict, json_schema
from fedsim.study.search.trials import TrialScorer, generate_trials
from fedsim.study.sweep import sweep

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
    assert found.judge is not None
    assert found.best is not None
    assert isinstance(found.best["client.local_steps"], int)
    worth = {point.values["trial"]: point.outcome.final["test_loss"] for point in found.points if point.outcome}
    assert worth[found.judge.best_trial] == min(worth.values()) < 1.001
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
    trained = [n for n, point in enumerate(again.points) if point.outcome and not point.outcome.recognised]
    assert trained == [7, 12]


def test_values_drawn_twice_are_run_once_and_a_list_of_seeds_is_run_in_each_trial() -> None:
    scenario = from_dict(TOY | {"sweep": {"search": "random", "trials": 9, "client.lr": [0.1, 0.2], "seed": [3, 4]}})
    assert scenario.origin is not None
    assert scenario.origin.search is not None
    batch = next(generate_trials(scenario, scenario.origin.search, TrialScorer(None)))
    assert sorted((values["client.lr"], values["seed"]) for values, _ in batch) == [
        (0.1, 3),
        (0.1, 4),
        (0.2, 3),
        (0.2, 4),
    ]
    assert {one.client.lr for _, one in batch} == {0.1, 0.2}


def searched(stop: Any = None, **swept: Any) -> Any:
    """Return what a search asks for, what it judges by, and its trials, of which none has begun."""
    scenario = from_dict(TOY | {"stop": stop, "sweep": {"search": "tpe", "trials": 24, "client.lr": LR, **swept}})
    assert scenario.origin is not None
    assert scenario.origin.search is not None
    scorer = TrialScorer(scenario.origin.search.how.metric)
    return scorer, generate_trials(scenario, scenario.origin.search, scorer)


def outcomes(folder: Path, batch: Any) -> list[RunResult]:
    """Return runs that came to the distance of lr from 0.1, and diverged above 1."""
    found = []
    for place, (values, one) in enumerate(batch):
        worth = abs(values["client.lr"] - 0.1)
        path = folder / f"{values['trial']}-{place}"
        path.mkdir()
        rows = "".join(f"{round},{worth}\n" for round in range(1, one.rounds + 1))
        (path / "rounds.csv").write_text(f"round,test_loss\n{rows}")
        final = {"final": {"test_loss": worth}}
        found.append(RunResult(path, *(("diverged", {}, 6) if values["client.lr"] > 1 else ("completed", final))))
    return found


def test_without_a_metric_a_search_goes_where_the_loss_is_low(tmp_path: Path) -> None:
    _, batches = searched(trials=48, batch=8, prune=False)
    batch = first = next(batches)
    with suppress(StopIteration):
        while True:
            last, batch = batch, batches.send(outcomes(tmp_path, batch))
    off = [fmean(abs(log(values["client.lr"] / 0.1)) for values, _ in one) for one in (first, last)]
    assert off[1] < off[0] / 2


def test_no_seed_is_ended_for_itself_where_their_mean_counts(tmp_path: Path) -> None:
    for seeds, ended in (([5], True), ([5, 6, 7], False)):
        folder = tmp_path / str(len(seeds))
        folder.mkdir()
        scorer, batches = searched(batch=8, seed=seeds)
        runs = batches.send(outcomes(folder, next(batches)))
        assert len(scorer.finished) >= 5
        assert {one.stop is not None for _, one in runs} == {ended}


def test_trials_keep_the_limits_of_the_scenario_and_go_beyond_its_target(tmp_path: Path) -> None:
    stop = {"metric": "test_loss", "target": 0.5, "worse_than": [[3, 0.0], [4, 1e9]]}
    _, batches = searched(stop, batch=8)
    first = next(batches)
    assert {one.stop for _, one in first} == {Stop(metric="test_loss", worse_than=((3, 0.0), (4, 1e9)))}
    (joined,) = {one.stop for _, one in batches.send(outcomes(tmp_path, first))}
    limits = dict(joined.worse_than)
    assert limits[3] == 0.0
    assert limits[4] == limits[5] < 1.9  # the median of the finished ones


def test_a_metric_that_no_trial_has_is_rejected_before_any_runs() -> None:
    told = "sweep.metric: test_f1 is never measured in this run"
    with pytest.raises(ScenarioError, match=told):
        next(searched(metric="test_f1")[1])


def test_a_diverged_trial_is_the_worst_and_a_failed_one_is_none() -> None:
    scorer = TrialScorer("test_loss")
    assert scorer.score([RunResult(Path(), "diverged", exit_code=6)], None).status == "diverged"
    assert scorer.score([RunResult(Path(), "failed", exit_code=3)], None).status == "failed"


def test_a_run_stops_where_it_is_worse_than_it_should_be(tmp_path: Path) -> None:
    plain = {key: value for key, value in TOY.items() if key != "sweep"}
    stop = Stop(metric="test_loss", worse_than=((2, 1e9), (4, 1.0)))
    run = fedsim.run(plain | {"client": {"lr": 0.01}}, stop=stop, out=tmp_path / "run")
    assert (run.status, run.summary["rounds"]) == ("stopped", 4)
    assert run.summary["reason"].endswith("in round 4, worse than 1")
    assert run.summary["gave_up"]


def test_a_round_that_is_judged_is_evaluated(tmp_path: Path) -> None:
    plain = {key: value for key, value in TOY.items() if key != "sweep"} | {"client": {"lr": 0.01}}
    every = fedsim.run(plain, rounds=4, evaluate={"every": 1}, out=tmp_path / "every").final["test_loss"]
    stop = Stop(metric="test_loss", worse_than=((4, every - 1e-9),))
    run = fedsim.run(plain, evaluate={"every": 3}, stop=stop, out=tmp_path / "third")
    assert (run.status, run.summary["rounds"], run.final["test_loss"]) == ("stopped", 4, every)


@pytest.mark.parametrize(
    ("swept", "message"),
    [
        ({"client.lr": LR}, "sweep.client.lr: is valid only in a hyperparameter search"),
        ({"search": "tpe"}, "sweep: give a key"),
        ({"search": "tpe", "client.lr": {"low": -1, "high": 1}}, "client.lr: must be a number of at least 0, got -1"),
        (
            {"search": "tpe", "client.lr": {"low": 2, "high": 1}},
            "sweep.client.lr.high: must be greater than low, 2; got 1",
        ),
        ({"search": "tpe", "metric": "acc", "client.lr": LR}, "sweep.metric: 'acc'"),
    ],
)
def test_a_search_that_makes_no_sense_is_rejected(swept: dict[str, Any], message: str) -> None:
    with pytest.raises(ScenarioError) as error:
        from_dict(TOY | {"sweep": swept})
    assert message in str(error.value)


def test_the_editor_knows_searches() -> None:
    jsonschema.validate(TOY, json_schema())
    wrong = TOY | {"sweep": {"search": "tpe", "client.lr": {"low": 1}}}
    with pytest.raises(jsonschema.ValidationError):
        jsonschema.validate(wrong, json_schema())


def test_without_optuna_one_line_says_how_to_get_it(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "optuna", None)
    with pytest.raises(ScenarioError, match="pip install optuna"):
        fedsim.sweep(TOY, out=tmp_path / "all")
    assert not (tmp_path / "all").exists()


@pytest.mark.slow
def test_more_trials_find_those_of_less_than_a_batch(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    data, model = {"dataset": "quadratic", "centers": [[0.0], [2.0]]}, {"name": "point", "init": [4.0]}
    world = {"name": "few", "rounds": 2, "data": data, "model": model}
    search = {"search": "tpe", "batch": 4, "client.lr": {"low": 0.01, "high": 0.5}}
    few, more = (fedsim.sweep(world | {"sweep": search | {"trials": count}}, parallel=1) for count in (2, 4))
    assert few.folder == more.folder
    assert [point.outcome.recognised for point in more.points if point.outcome] == [True, True, False, False]
