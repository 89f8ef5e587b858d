"""No table or figure shows a score of a global model that is partly untrained, and the records keep it."""

import json
import re
import shlex
from pathlib import Path

import pandas as pd
import pytest

import fedsim
from fedsim.analysis.views.comparison import build_comparison_tables
from fedsim.cli import main
from fedsim.core import ScenarioError

pytestmark = pytest.mark.slow

SCENARIO = {
    "name": "s",
    "rounds": 2,
    "data": {"dataset": "digits", "clients": 3, "test_per_client": 0.2},
    "model": {"name": "mlp", "hidden": [4]},
    "client": {"local_steps": 1},
    "personal": {"method": "fedper"},
    "engine": {"kind": "serial"},
}


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch, quick_studies):
    monkeypatch.chdir(tmp_path)
    Path("s.yaml").write_text(json.dumps(SCENARIO))


@pytest.mark.parametrize("clients", ["all", None])
def test_one_run(clients, capsys):
    run = fedsim.run("s.yaml", verbose=True, evaluate__clients=clients)
    progress, _, results = "".join(capsys.readouterr()).partition("completed after")
    assert ("test accuracy" in progress, "personal accuracy" in progress) == (False, bool(clients))
    assert {*re.findall(r"(?m)^  (?:test |accuracy of).*  (.+)", results)} == {"not measured"}
    assert "test loss</th><td>not measured" in run._repr_html_()
    titles = [axes.get_title("left") or axes.get_title() for axes in run.plot().axes if axes.lines]
    assert {title.split()[0].lower() for title in titles} == ({"personal", "train"} if clients else {"train"})
    assert main(["runs"]) == 0
    assert capsys.readouterr().out.split()[-2:] == ["–", "–"]
    assert fedsim.table(run.folder, metric="test_loss")["test_loss", "note"].tolist() == ["not measured"]
    with pytest.raises(ScenarioError, match="test_loss: not measured"):
        fedsim.figure(run.folder, y="test_loss")
    assert pd.read_csv(run.folder / "rounds.csv").test_loss.iloc[-1] == pytest.approx(run.final["test_loss"])


@pytest.mark.parametrize("seeds", [[1], [1, 2]])
def test_a_sweep(seeds, capsys):
    Path("s.yaml").write_text(json.dumps(SCENARIO | {"sweep": {"personal.method": ["fedper", "ditto"], "seed": seeds}}))
    assert main(shlex.split("sweep s.yaml --parallel 1 --out study")) == 0
    printed = capsys.readouterr().out
    assert [row.count("–") for row in re.findall(r"(?m)^ +(?:fedper|ditto) .*", printed)] == [2, 0]
    assert not re.search("fedper.*test accuracy", printed)
    result = fedsim.sweep("s.yaml", parallel=1, out="study")
    assert result._repr_html_().count("not measured") == 2 * len(seeds)
    assert pd.read_csv("study/sweep.csv").test_accuracy.notna().all()


def test_personal_models_that_stand_in_are_marked():
    run = fedsim.run("s.yaml", evaluate__clients="all")
    for metric in ("test_accuracy", "client_accuracy_mean", "personal_accuracy_mean"):
        is_stand_in = not metric.startswith("personal")
        assert ("†" in fedsim.table(run.folder, metric=metric, format="text")) == is_stand_in
        assert ("FedPer: personal" in fedsim.figure(run.folder, y=metric).get_label()) == is_stand_in


def test_a_target_is_not_counted_as_missed():
    entries = [{"name": "shared", "personal": None}, "fedavg", "local"]
    result = fedsim.compare("s.yaml", entries, seeds=2, parallel=1, target="test_loss=9", out="study")
    assert (
        result.table.test_loss.isna().tolist() == result.table.rounds_to_target.isna().tolist() == [False, True, True]
    )
    assert build_comparison_tables(result)[-1].rows[1][1:] == ("not measured", "–", "–", "–")
    assert r"& not measured \\" in Path("study/table.tex").read_text()


def test_a_comparison_keeps_its_columns():
    result = fedsim.compare("s.yaml", ["fedavg"], seeds=1, parallel=1)
    assert result.table.test_accuracy.isna().all()
    assert [panel.metric for panel in result.panels] == ["sampling_variance", "objective_tv"]


def test_no_search_ranks_by_its_score():
    search = {"search": "random", "trials": 1, "client.lr": [0.1, 0.2]}
    with pytest.raises(ScenarioError, match=r"evaluate\.clients"):
        fedsim.compare("s.yaml", ["fedavg"], seeds=1, parallel=1, tune={"client.lr": [0.1, 0.2]})
    for clients, metric in ((None, {}), ("all", {"metric": "test_loss"})):
        with pytest.raises(ScenarioError, match=r"sweep\.metric"):
            fedsim.sweep("s.yaml", sweep=search | metric, evaluate__clients=clients, parallel=1)
    assert not list(Path().rglob("summary.json"))
    assert fedsim.sweep("s.yaml", sweep=search, evaluate__clients="all", parallel=1).best


def test_tuning_takes_the_clients_scores_instead():
    tune = {"grid": {"client.lr": [0.1]}, "metric": "test_loss", "seeds": 1}
    Path("s.yaml").write_text(json.dumps(SCENARIO | {"tune": tune, "evaluate": {"clients": "all"}}))
    tuning = fedsim.compare("s.yaml", ["fedavg"], seeds=1, parallel=1).tuning
    assert tuning.metrics["fedavg"].startswith("personal_")
