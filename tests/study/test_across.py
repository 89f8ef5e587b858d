"""Comparisons across settings, reuse of their runs, labels and ready-made entries."""

import json
import shutil
from pathlib import Path

import numpy as np
import pytest
import yaml

import fedsim
from fedsim.cli import main
from fedsim.core import ScenarioError
from fedsim.metrics.metric import Metric
from fedsim.metrics.registry import METRICS, register
from fedsim.run_folder.checksums import find_damaged_files
from fedsim.scenario import from_dict
from fedsim.study.execution import copied_runs

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("quick_studies")]

FIND_CANDIDATES = copied_runs._find_candidates
ALPHA = "data.partition.alpha"
SCENARIO = {
    "name": "s",
    "rounds": 2,
    "data": {"dataset": "digits", "clients": 4, "partition": {"kind": "dirichlet", "alpha": 1}},
    "model": "linear",
    "client": {"local_steps": 2},
    "engine": {"kind": "serial"},
}
RULE = """
from dataclasses import dataclass
from fedsim.strategies.fedavg import FedAvg

@dataclass(frozen=True, kw_only=True)
class Fade(FedAvg):
    paper_name = "FedFade"
    paper_symbols = {"fade": "λ"}
    fade: float = 0.5
    label: str = "own"
"""


@pytest.fixture(autouse=True)
def _empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("s.yaml").write_text(yaml.safe_dump(SCENARIO))


def compare(strategies, seeds=1, out="study", **options):
    return fedsim.compare("s.yaml", strategies, seeds=seeds, out=out, parallel=1, **options)


def count_trained(result):
    return sum(not entry.outcome.was_reused for entry in result.entries)


def test_every_entry_runs_in_every_setting_and_only_new_runs_train():
    groups = [{"name": "A & B", "model": {"name": "mlp", "hidden": [4]}, "client.lr": 0.2}, {"name": "Plain"}]
    assert count_trained(compare(["fedavg"])) == 1
    result = compare(["fedavg", {"name": "fedprox", "label": "Ours"}], 2, across={"net": groups, ALPHA: [1, 0.1]})
    assert count_trained(result) == 15
    frame = fedsim.table("study")
    assert frame.columns.names[:2] == ["net", ALPHA]
    assert [*dict.fromkeys(name[:2] for name in frame.columns)] == [
        (a, b) for a in ("A & B", "Plain") for b in ("1", "0.1")
    ]
    finals = {}
    for path in Path("study").glob("*/summary.json"):
        summary, stored = json.loads(path.read_text()), yaml.safe_load((path.parent / "scenario.yaml").read_text())
        net = {("mlp", 0.2): "A & B", ("linear", 0.1): "Plain"}[stored["model"]["name"], stored["client"]["lr"]]
        place = (
            {"fedavg": "FedAvg", "fedprox": "Ours"}[summary["strategy"]],
            net,
            f"{stored['data']['partition']['alpha']:g}",
        )
        finals.setdefault(place, []).append(summary["final"]["test_accuracy"])
    assert len(finals) == 8
    for (method, *setting), values in finals.items():
        assert frame.loc[method, (*setting, "test_accuracy", "mean")] == pytest.approx(np.mean(values))
        assert result.table.loc[method, (*setting, "test_accuracy", "sd")] == pytest.approx(
            100 * np.std(values, ddof=1)
        )
    assert list(result.comparisons[f"net=Plain, {ALPHA}=1"].table.index) == ["fedavg", "fedprox"]
    assert all(Path("study", name).exists() for name in ("table.tex", "table.md", "table.csv", "figure.pdf"))
    with pytest.raises(ScenarioError, match="net"):
        fedsim.table("study", columns=ALPHA)
    shutil.rmtree(result.entries[-1].outcome.folder)
    assert fedsim.table("study").loc["Ours", ("Plain", "0.1", "test_accuracy", "note")] == "1/2 missing"
    renamed = compare([{"name": "fedprox", "label": "New"}], across={"net": groups, ALPHA: [1]})
    assert count_trained(renamed) == 0
    assert list(renamed.table.index) == ["New"]


@pytest.mark.full
def test_a_later_call_replaces_the_runs_in_its_cells():
    compare(["fedavg"])
    (entry,) = compare(["fedavg"], rounds=1).entries
    frame = fedsim.table("study")
    assert frame.loc["FedAvg", ("test_accuracy", "mean")] == entry.outcome.final["test_accuracy"]
    assert any("rounds" in note for note in frame.attrs["notes"][1:])
    assert fedsim.table("study", rows="rounds").index.tolist() == ["1", "2"]


def test_a_finished_run_of_another_study_is_copied_if_all_settings_agree(monkeypatch):
    monkeypatch.setattr(copied_runs, "_find_candidates", FIND_CANDIDATES)
    keys = {"checkpoint": {"every": 1}}
    (original,) = compare(["fedavg"], out="runs/a", **keys).entries
    (copy,) = compare(["fedavg"], out="b", name="other", **keys).entries
    assert copy.outcome.was_reused
    assert copy.outcome.summary["timing"] == original.outcome.summary["timing"]
    assert not find_damaged_files(copy.outcome.folder)
    before = fedsim.load("runs/a")
    assert fedsim.load("b")["value"].equals(before["value"])
    assert fedsim.resume(copy.outcome.folder, rounds=3).summary["rounds"] == 3
    assert fedsim.load("runs/a").equals(before)
    changes = [
        {"rounds": 1},
        {"evaluate__every": 1},
        {"stop": {"metric": "test_loss", "patience": 9}},
        {"overwrite": True},
    ]
    for number, change in enumerate(changes):
        assert count_trained(compare(["fedavg"], out=f"c{number}", **keys, **change)) == 1, change


@pytest.mark.full
def test_tuning_works_within_each_setting():
    result = compare(["fedprox"], across={"client.local_steps": [1, 2]}, tune={"client.lr": [1e-6, 0.3]}, tune_seeds=1)
    assert len(list(Path("study/tuning").glob("*/summary.json"))) == 4
    assert all((comparison.folder / "tuning.csv").exists() for comparison in result.comparisons.values())
    assert fedsim.table("study").index.tolist() == ["FedProx (μ = 0.01)"]


def test_centralized_and_local_are_ready_made():
    result = compare("fedavg,centralized,local", participation={"kind": "uniform", "size": 2}, uplink={"codec": "sign"})
    _, pooled, local = (entry.outcome for entry in result.entries)
    assert pooled.summary["clients"] == 1
    assert result.rounds.query("label == 'local' and metric == 'bytes_up'")["value"].tolist() == [0, 0]
    means = fedsim.table("study")["test_accuracy", "mean"]
    assert means["Centralized"] == pooled.final["test_accuracy"]
    assert means["Local"] == local.final["personal_accuracy_mean"] == result.table.loc["local", "test_accuracy"]


@pytest.mark.parametrize(
    "data", [SCENARIO["data"], {"dataset": "synthetic", "clients": 3}], ids=["digits", "synthetic"]
)
def test_regrouping_keeps_all_examples(data):
    plain = SCENARIO | {"data": data}
    split, pooled = from_dict(plain).load_data(), from_dict(plain | {"pooled": True}).load_data()
    assert pooled.label_counts().tolist() == [split.label_counts().sum(axis=0).tolist()]
    assert np.array_equal(pooled.test.x, split.test.x)
    shared = from_dict(plain | {"evaluate": {"clients": "all", "shared_test": True}}).load_data().own_test
    assert np.array_equal(shared.rows(np.array([2]), np.arange(len(split.test))[None]).x[0], split.test.x)


def test_a_run_records_which_values_of_a_plugins_metric_are_better():
    register(Metric("largest", "1", "largest parameter", "lower", of=lambda round: float(round.params.max())))
    try:
        compare(["fedavg", "fedavg:server_lr=90"])
    finally:
        del METRICS["largest"]
    assert fedsim.table("study", metric="largest")["largest", "best"].tolist() == [True, False]


def test_a_plugin_names_itself_and_keeps_its_own_label():
    Path("rule.py").write_text(RULE)
    ditto = {"name": "ditto", "personal": {"method": "ditto"}}
    result = compare([{"name": "./rule.py:Fade", "label": "x"}, "fedavg:client.lr=0.5", ditto])
    assert next(iter(result.strategies.values())).label == "x"
    Path("rule.py").unlink()
    names = ["FedFade (λ = 0.5, label = x)", "FedAvg (lr = 0.5)", "Ditto"]
    assert fedsim.table("study").index.tolist() == names
    Path("study/.plan.json").unlink()
    assert names[0] in fedsim.table("study").index


@pytest.mark.parametrize(
    "axis",
    [f"{ALPHA}=-1,1", f"{ALPHA}=1,1.0", "data.alpha=1", "seed=1,2", "strategy.server_lr=1,2", "nonsense=1", ALPHA],
)
def test_a_bad_axis_is_rejected_before_training(axis, capsys):
    assert main(["compare", "s.yaml", "--across", axis, "--out", "study"]) == 2
    assert "--across" in capsys.readouterr().err
    assert not Path("study").exists()


def test_the_scenario_may_leave_out_what_the_settings_give():
    written = {key: value for key, value in SCENARIO.items() if key != "model"}
    groups = {"a": {"model": {"name": "mlp", "hidden": [3]}, "client.lr": 0.5}, "b": {"model": "linear"}}
    settings = from_dict(written | {"across": {"net": groups}}).origin.settings
    assert [(s.values["net"], s.scenario.model.name, s.scenario.client.lr) for s in settings] == [
        ("a", "mlp", 0.5),
        ("b", "linear", 0.1),
    ]


def test_compare_says_that_it_ignores_a_sweep(caplog):
    assert len(compare(["fedavg"], sweep={ALPHA: [0.1, 1]}).entries) == 1
    assert "sweep" in caplog.text


def test_a_sweeps_figure_has_one_legend_entry_per_strategy():
    fedsim.sweep("s.yaml", sweep={"strategy": ["fedavg", "mifa"], ALPHA: [0.1, 1.0]}, parallel=1)
    figure = fedsim.figure("s.yaml", panels=ALPHA)
    assert [text.get_text() for text in figure.legends[0].texts] == ["FedAvg", "MIFA"]


def test_the_tables_of_a_comparison_say_if_a_seed_missed_the_target():
    best = max(entry.outcome.final["test_accuracy"] for entry in compare(["fedavg"], 2).entries)
    compare(["fedavg"], 2, target=f"test_accuracy={best}")
    assert all("1/2" in Path("study", name).read_text() for name in ("table.tex", "table.md", "table.csv"))


def test_a_single_run_survives_broken_entries():
    entries = ["nonsense", {"name": "./missing.py:Rule"}, {"name": "x", "client.lr": -1}]
    Path("s.yaml").write_text(yaml.safe_dump(SCENARIO | {"compare": entries}))
    assert main(["run", "s.yaml", "-q"]) == 0
    assert fedsim.run("s.yaml").status == "completed"
    assert main(["validate", "s.yaml"]) == main(["run", "s.yaml", "--set", "rounds=0"]) == 2
