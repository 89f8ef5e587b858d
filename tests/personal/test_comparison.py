"""Comparisons, reports and the service show personal models, with the two baselines."""

import json
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest

import fedsim
from fedsim.analysis.frames import open_database_for_reading
from fedsim.analysis.report import build_report
from fedsim.analysis.views.clients import CLIENT_SCORE_PLOTS, build_client_panels, build_client_score_plot_data
from fedsim.cli import main
from fedsim.metrics.client_scores import ClientScores
from fedsim.metrics.registry import get_display_name
from fedsim.study.comparison.personalization_variants import add_personalization_variants
from fedsim.study.comparison.strategy_lists import get_compared_methods_by_label, load_scenario_with_strategies

SCENARIO = {
    "name": "case",
    "rounds": 4,
    "data": {"dataset": "digits", "clients": 20, "test_per_client": 0.3},
    "model": {"name": "mlp", "hidden": [8]},
    "client": {"local_steps": 3},
    "participation": {"kind": "bernoulli", "probabilities": np.linspace(0.4, 0.9, 20).tolist()},
    "engine": {"kind": "serial"},
}
AXES = [view.axis for view in CLIENT_SCORE_PLOTS]


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch, quick_studies):
    monkeypatch.chdir(tmp_path)
    Path("s.yaml").write_text(json.dumps(SCENARIO))


@pytest.mark.slow
def test_methods_are_compared_with_both_baselines_on_personal_accuracy():
    found = fedsim.compare("s.yaml", personalization="fedper", seeds=2, parallel=1)
    assert found.labels == ["fedavg", "fedper", "local", "finetune"]
    assert not found.runs_missing_from_database
    assert found.measures[0].metric == "personal_accuracy_mean"
    finals = {label: [e.outcome.final for e in found.entries if e.label == label] for label in found.labels}
    for label, runs in finals.items():
        name = "client_accuracy_mean" if label == "fedavg" else "personal_accuracy_mean"
        assert found.table.loc[label, "personal_accuracy_mean"] == pytest.approx(np.mean([one[name] for one in runs]))
    also = replace(found, extra_metrics=("personal_accuracy_p1",)).table  # Cards ask for further metrics in this way.
    assert also.loc["fedavg", "personal_accuracy_p1"] == pytest.approx(
        np.mean([one["client_accuracy_p1"] for one in finals["fedavg"]])
    )
    headlines = {entry.label: entry.outcome.main_metrics for entry in found.entries}
    assert ["personal_accuracy_mean" in headlines[label] for label in found.labels] == [False, True, True, True]
    assert found.table.test_accuracy.isna().tolist() == [False, True, True, False]
    assert set(found.rounds.query("label == 'local' and metric == 'bytes_up'").value) == {0}
    panels = {panel.x_axis: panel for panel in found.panels[-3:]}
    assert [*panels] == AXES
    curve = panels[AXES[1]].curves["finetune"]
    deciles = [[one[f"personal_accuracy_p{k}"] for k in range(1, 11)] for one in finals["finetune"]]
    assert curve.mean == pytest.approx(np.mean(deciles, axis=0))
    assert curve.rounds == pytest.approx(np.linspace(0.4, 0.9, 20).reshape(10, 2).mean(axis=1))
    with open_database_for_reading(found.entries[0].outcome.summary["store"]) as store:
        shown = build_report(store, store.runs())
        assert [panel.x_axis for panel in shown.panels[-3:]] == AXES
        assert [len(seeds) for seeds in shown.results.compare("personal_accuracy_mean").values.values()] == [2] * 4
        assert sorted(len(seeds) for seeds in shown.results.compare("test_accuracy").values.values()) == [0, 0, 2, 2]


@pytest.mark.parametrize("seed", range(3))
def test_clients_with_equal_probabilities_are_drawn_at_their_mean(seed):
    rng = np.random.default_rng(seed)
    p, values, included = rng.permutation(np.repeat([0.5, 1.0], 12)), rng.random(24), np.arange(24) != 5
    scores = ClientScores("accuracy", np.arange(24), {"client": values}, {"client": included}, np.zeros(24), p)
    _, x, y = CLIENT_SCORE_PLOTS[1].compute(scores, "client")
    means = [values[included & (p == level)].mean() for level in (0.5, 1.0)]
    assert (x[0], x[-1]) == (0.5, 1.0)
    assert y == pytest.approx(np.interp(x, [0.5, 1.0], means))


def test_epsilons_with_equal_probabilities_are_drawn_at_their_mean():
    summary = {"privacy": {"by_probability": {"p": [0.5, 0.5, 1.0, 1.0], "epsilon": [1.0, 5.0, 2.0, 6.0]}}}
    (panel,) = build_client_panels(SimpleNamespace(summaries={"fedavg": [summary]}, read_client_scores=dict), "ci")
    assert panel.curves["fedavg"].mean.tolist() == [3.0, 3.0, 4.0, 4.0]


@pytest.mark.slow
def test_tuning_ranks_by_the_personal_models():
    variants = [{"name": "fedavg"}, {"name": "heads", "personal": {"method": "fedper"}}]
    tune = {"tune": {"client.lr": [1e-6, 0.3]}, "tune_seeds": 1}
    found = fedsim.compare("s.yaml", variants, seeds=1, parallel=1, evaluate__clients="all", **tune)
    assert found.tuning.metric == "personal_accuracy_mean"
    assert [one.values["client.lr"] for one in found.tuning.best_settings_by_method.values()] == [0.3, 0.3]


@pytest.mark.parametrize("methods", ["fedpr", "ditto:mu=1", "finetune:steps=1", "fedper:private"])
def test_a_wrong_method_is_rejected(methods, capsys):
    assert main(["compare", "s.yaml", "--personal", methods, "--seeds", "1", "--parallel", "1"]) == 2
    assert "--personal" in capsys.readouterr().err


def test_the_scenarios_own_method_keeps_its_options_and_the_first_entry_is_global():
    lines, overrides = add_personalization_variants(
        "s.yaml", None, "fedper,lg", ["personal={method: fedper, private: [a]}"]
    )
    scenario = load_scenario_with_strategies("s.yaml", lines, overrides)
    entries = get_compared_methods_by_label(scenario)
    assert scenario.personal is None
    assert [entries[name].scenario.personal.private for name in ("fedper", "lg", "local")] == [("a",), None, None]


@pytest.mark.parametrize(
    ("method", "shown", "hidden"), [("fedper", "personal", "client"), ("ditto", "client", "personal")]
)
def test_the_terminal_shows_no_deciles_of_an_incomplete_global_model(method, shown, hidden, capsys):
    assert main(["run", "s.yaml", "--set", f"personal={method}", "--set", "evaluate.clients=all"]) == 0
    printed = "".join(capsys.readouterr())
    assert get_display_name(f"{shown}_accuracy_p10") in printed
    assert get_display_name(f"{hidden}_accuracy_p10") not in printed


def test_the_curves_of_one_run_agree_with_its_metrics():
    run = fedsim.run("s.yaml", personal={"method": "fedper"}, evaluate={"clients": "all", "last_seen": True})
    with open_database_for_reading(run.store) as store:
        found = build_client_score_plot_data(store, run.summary["run"])
        assert build_client_score_plot_data(store, "another run")["views"] == []
    assert (found["round"], found["metric"]) == (4, "accuracy")
    distribution, _, absence = found["views"]
    for curve in distribution["curves"]:
        assert curve["y"][curve["x"].index(50)] == pytest.approx(run.final[f"{curve['model']}_accuracy_q50"])
    assert [curve["model"] for curve in absence["curves"]] == ["client", "personal", "last_seen"]
    assert absence["curves"][2]["y"][0] == pytest.approx(run.final["last_seen_accuracy_absent.0"])


def test_vectors_that_do_not_belong_together_are_ignored():
    vectors = {"per_client.id": np.arange(3), "per_client.absence": np.zeros(3)}
    assert ClientScores.from_named_arrays(vectors) is None
    assert ClientScores.from_named_arrays(vectors | {"per_client.client_accuracy": np.zeros(2)}) is None
