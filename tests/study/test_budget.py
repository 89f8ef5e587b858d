"""The section `tune`: a search with a budget, behind `compare`, cards and the Python API."""

import json
import shutil
import subprocess
import sys
import time
from pathlib import Path

import numpy as np
import pytest
import yaml

import fedsim
from benchmarks.tuning import COMMON, train
from fedsim.cli import main
from fedsim.core import ScenarioError
from fedsim.scenario import from_dict, scenario_hash
from fedsim.strategies.fedstale import FedStale
from fedsim.study.cards.reproduce import reproduce
from fedsim.study.comparison.compare import plan_comparison
from fedsim.study.comparison.strategy_lists import load_scenario_with_strategies
from fedsim.study.tuning.tuning_options import read_tuning_request

STUDY = """\
name: tiny
rounds: 3
data: {dataset: npz, path: data.npz, clients: 4}
model: {name: linear}
client: {local_steps: 2, batch_size: 8, lr: 0.01}
participation: {kind: bernoulli, probabilities: 0.7}
engine: {kind: serial, nodes: 1}
compare: [{name: plain, strategy: fedavg}, {name: stale, strategy: fedstale}]
tune: {budget: 8, metric: test_loss, entries: {stale: {beta: [0.5]}}}
"""
CARD = """\
card:
  title: Tiny
  source: {paper: none}
  seeds: 1
  last: 2
  claims: [{says: better, of: plain, above: stale}]
  hours: {full: 0.01, quick: 0.01}
  quick: {rounds: 2}
"""
DIGITS = yaml.safe_load(STUDY) | {"data": {"dataset": "digits", "clients": 4}, "tune": {"budget": 24}}
RATES = ["client.lr", "strategy.server_lr"]


def write_study(folder, flip=0):
    x, test = np.random.default_rng(0).normal(size=(2, 120, 3))
    np.savez(folder / "data.npz", x=x, y=(x[:, 0] > 0) + 0, x_test=test, y_test=(test[:, 0] > 0) ^ flip)
    (folder / "s.yaml").write_text(STUDY)
    return folder / "s.yaml"


@pytest.fixture(scope="module")
def searched(tmp_path_factory):
    folder = tmp_path_factory.mktemp("searched")
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("fedsim.analysis.comparison_files.render_panels_png", lambda *_: b"")
        patch.setattr("fedsim.analysis.comparison_files.draw_tuning", lambda *_: b"")
        patch.setattr("fedsim.analysis.render.figures.render_vector_figure", lambda *_: b"")
        patch.setattr("fedsim.analysis.render.figures.render_inline_svg", lambda *_: "")
        return fedsim.compare(write_study(folder), seeds=1, parallel=1, out=folder / "out")


@pytest.fixture
def study(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("fedsim.study.comparison.compare.write_comparison_files", lambda *_: None)
    monkeypatch.setattr("fedsim.study.cards.reproduce.write_paper_reproduction_files", lambda *_: None)
    return write_study(tmp_path)


def plan(strategies=None, flags=None, **changes):
    scenario = load_scenario_with_strategies(DIGITS | changes, strategies, ())
    return plan_comparison(scenario, (0,), None, None, read_tuning_request(scenario, flags)).parts[0].grid


def list_keys(grid):
    return [search.keys for search in grid.searches.values()]


@pytest.mark.slow
def test_search_leaves_its_start_within_the_budget_and_the_comparison_uses_its_choice(searched):
    tuning = searched.tuning
    assert tuning.frame.groupby("strategy").size().to_dict() == {"plain": 8, "stale": 8}
    assert len([*searched.folder.glob("tuning/*/summary.json")]) == 16
    assert not {*tuning.seeds} & {*searched.seeds}
    for entry in searched.entries:
        best = tuning.best_settings_by_method[entry.label]
        assert best.values["client.lr"] * best.values["strategy.server_lr"] > 0.04
        saved = yaml.safe_load((entry.outcome.folder / "scenario.yaml").read_text())
        assert [saved["client"]["lr"], saved["strategy"]["server_lr"]] == [best.values[key] for key in RATES]
        assert not {"tune", "validation"} & saved.keys()
    saved = json.loads((searched.folder / "comparison.json").read_text())["tuning"]
    assert saved["verdicts"] == {"plain": "budget spent", "stale": "budget spent"}
    assert "strategy.beta" in saved["open_keys"]["stale"]


@pytest.mark.slow
def test_other_test_labels_change_no_choice(searched, study):
    flipped = fedsim.compare(write_study(study.parent, flip=1), seeds=1, parallel=1)
    assert flipped.tuning == searched.tuning
    assert flipped.table.test_accuracy.tolist() == pytest.approx((1 - searched.table.test_accuracy).tolist())


@pytest.mark.slow
def test_many_processes_choose_the_same(searched, study):
    assert fedsim.compare(study, seeds=1, parallel=3).tuning == searched.tuning


@pytest.mark.ray
@pytest.mark.full
def test_a_cluster_chooses_the_same(searched, study, cluster):
    found = fedsim.compare(study, seeds=1, engine={"kind": "auto", "nodes": 1, "address": cluster})
    assert found.tuning == searched.tuning


@pytest.mark.slow
@pytest.mark.full
def test_killed_search_continues_and_chooses_the_same(searched, study):
    command = [sys.executable, "-m", "fedsim", "compare", "s.yaml", "--seeds=1", "--parallel=1", "--out=runs/out", "-q"]
    with subprocess.Popen(command) as process:
        while process.poll() is None and len([*Path("runs").glob("out/tuning/*/summary.json")]) < 6:
            time.sleep(0.005)
        process.kill()
    finished = {file: file.read_bytes() for file in Path("runs").glob("out/tuning/*/summary.json")}
    assert 6 <= len(finished) < 16
    assert fedsim.compare(study, seeds=1, parallel=1, out="runs/out").tuning == searched.tuning
    assert all(file.read_bytes() == content for file, content in finished.items())


@pytest.mark.slow
def test_card_searches_in_parts_and_replays_its_records_for_an_added_method(study):
    study.write_text(STUDY + CARD)

    def run(**options):
        messages = []
        shutil.rmtree("runs", ignore_errors=True)
        result = reproduce("s.yaml", parallel=1, on_progress=messages.append, **options)
        trained = [file.parent.name.partition("-")[0] for file in Path("runs").rglob("summary.json")]
        return result.comparison.tuning, trained, "\n".join(messages)

    first, trained, messages = run(only=["plain"], record="results/s.jsonl")
    assert trained == ["plain"] * 9
    assert "train 9 of 18 runs" in messages
    assert list(first.best_settings_by_method) == ["plain"]
    records = Path("results/s.jsonl")
    records.write_text("".join(records.read_text().splitlines(keepends=True)[:5]))
    both, trained, _ = run(record=records)
    assert sorted(trained) == ["plain"] * 4 + ["stale"] * 9
    assert both.rank_trials("plain") == first.rank_trials("plain")
    added, trained, messages = run(add=["fedavg"])
    assert trained == ["fedavg"] * 9
    assert "reusing 18 runs" in messages
    assert added.rank_trials("stale") == both.rank_trials("stale")
    assert [trial.results for trial in added.rank_trials("fedavg")] == [t.results for t in both.rank_trials("plain")]


@pytest.mark.slow
def test_search_that_starts_where_everything_diverges_finds_the_exact_step(study):
    toy = {"name": "toy", "rounds": 8, "data": {"dataset": "quadratic", "centers": [[0.0], [2.0]]}}
    toy |= {"model": {"name": "point", "init": [4.0]}, "client": {"local_steps": 16, "lr": 256.0}}
    entries = [{"name": "fedavg", "server_lr": 1.0}]
    lost, found = (fedsim.compare(toy, entries, seeds=1, tune={"budget": budget}) for budget in (2, 16))
    assert [one.tuning.get_verdict("fedavg") for one in (lost, found)] == ["all diverged", "bracketed"]
    assert found.entries[0].outcome.final["distance"] < 1e-6


def test_budget_tunes_the_rates_that_a_method_accepts_and_its_entry_leaves_free():
    entries = ["fedavg", "fedadam", "fedau:server_lr=1", "mifa:client.lr=0.1", FedStale(), "gossip"]
    grid = plan(entries, participation={"kind": "full"})
    assert list_keys(grid) == [RATES, RATES, RATES[:1], RATES[1:], RATES, RATES[:1]]
    assert [tuple(point.values.values()) for point in grid.points[:2]] == [(0.01, 1), (0.01, 0.01)]


@pytest.mark.parametrize(
    ("across", "keys"),
    [
        ({"client.lr": [0.1, 1]}, RATES[1:]),
        ({"speed": [{"name": "fast", "client.lr": 3}]}, RATES[1:]),
        ({"speed": {"fast": {"client": {"lr": 3}}}}, RATES[1:]),
        ({"speed": [{"name": "long", "client": {"local_steps": 9}}, {"name": "fast", "client.lr": 3}]}, RATES),
    ],
)
@pytest.mark.slow
def test_rate_that_a_setting_fixes_is_not_tuned(across, keys):
    assert list_keys(plan("fedavg", across=across)) == [keys]


@pytest.mark.parametrize(("entry", "is_tuned"), [({"name": "fedstale", "beta": 0.5}, False), (FedStale(), True)])
def test_option_written_at_its_default_is_not_tuned(entry, is_tuned):
    other = {"name": "other", "strategy": {"name": "fedstale"}}
    grid = plan([other, entry], ["strategy.beta=0.1,0.9"], tune=None)
    assert ("fedstale" in grid.searches) == is_tuned


@pytest.mark.parametrize(
    ("other", "tune"),
    [
        ("fedavg", {"grid": {"strategy.beta": [0.2, 0.9]}}),
        ("fedavg", {"grid": {"client.lr": [0.1], RATES[1]: [1, 2]}, "entries": {"fedstale": {"beta": [0.2, 0.9]}}}),
        ({"name": "other", "strategy": "fedstale"}, {"budget": 4, "entries": {"fedstale": {"beta": [0.2, 0.9]}}}),
    ],
)
@pytest.mark.slow
def test_option_written_at_its_default_is_tuned_if_the_request_can_mean_nothing_else(other, tune):
    grid = plan(compare=[other, {"name": "fedstale", "beta": 0.5}], tune=tune)
    assert grid.searches["fedstale"].grid["strategy.beta"] == (0.2, 0.9)


def test_option_changed_from_its_default_is_never_tuned():
    with pytest.raises(ScenarioError, match=r"strategy\.beta"):
        plan("fedavg,fedstale:beta=0.3", ["strategy.beta=0.2,0.9"])


@pytest.mark.parametrize(
    ("key", "start", "lower", "upper"),
    [
        ("client.momentum", 0.9, 0.45, 0.95),
        ("client.local_steps", 1, 1, 2),
        ("strategy.cutoff", 25, 12, 50),
        ("client.weight_decay", 0, 0, 0.5),
    ],
)
def test_search_stays_in_the_range_of_an_option(key, start, lower, upper):
    search = plan("fedau", [f"{key}={start}"]).searches["fedau"]
    assert [search.space.axes[-1].scale(start, factor) for factor in (0.5, 2)] == [lower, upper]


@pytest.mark.parametrize(
    ("section", "key"),
    [
        ("{}", "tune.grid"),
        ("{budget: 0}", "tune.budget"),
        ("{budget: 2, grid: {client.lr: [1, 2, 3]}}", "tune.budget"),
        ("{budget: 9, grid: {client.lrr: [1]}}", "tune.grid.client.lrr"),
        ("{budget: 9, grid: {rounds: [1]}}", "tune.grid.rounds"),
        ("{budget: 9, grid: {client.lr: [1, 1]}}", "tune.grid.client.lr"),
        ("{budget: 9, grid: {client.lr: [-1]}}", "client.lr"),
        ("{budget: 9, entries: {stal: {beta: [1]}}}", "tune.entries.stal"),
        ("{budget: 9, entries: {plain: {beta: [1]}}}", "tune.entries.plain.beta"),
        ("{budget: 9, trials: {round: 1}}", "round"),
        pytest.param("{budget: 9, metric: distance}", "tune.metric", marks=pytest.mark.slow),
    ],
)
@pytest.mark.slow
def test_mistakes_are_located_before_anything_runs(study, capsys, section, key):
    study.write_text(f"{STUDY.partition('tune:')[0]}tune: {section}\n")
    assert main(["compare", "s.yaml"]) == 2
    message = capsys.readouterr().err
    assert key in message
    assert "s.yaml:9:" in message
    assert not Path("runs").exists()


def test_entries_of_methods_that_the_command_line_left_out_are_ignored(study):
    scenario = load_scenario_with_strategies(study, "mifa", ())
    assert read_tuning_request(scenario).axes_by_label == {}


def test_section_belongs_to_the_study_and_is_given_once():
    assert scenario_hash(from_dict(DIGITS)) == scenario_hash(from_dict(DIGITS | {"tune": None}))
    with pytest.raises(ScenarioError, match=r"card\.tune"):
        from_dict(DIGITS | yaml.safe_load(CARD + "  tune: {budget: 4}"))


@pytest.mark.slow
def test_compare_says_that_it_ignores_the_cards_tuning(study, caplog):
    study.write_text(STUDY + CARD + "  tune: {budget: 4}")
    assert fedsim.compare(study, "fedavg", seeds=1, tune=False).tuning is None
    assert "card.tune" in caplog.text


@pytest.mark.slow
@pytest.mark.usefixtures("quick_studies")
@pytest.mark.parametrize("validation", [None, 0.2])
def test_a_search_says_if_it_holds_out_a_validation_set(study, caplog, validation):
    space = {"search": "random", "trials": 1, "client.lr": [0.1]}
    fedsim.sweep(study, sweep=space, validation=validation, parallel=1)
    assert ("validation: note" in caplog.text) == (validation is None)


@pytest.mark.slow
def test_benchmark_trains_as_a_run_does(study):
    scenario = from_dict(COMMON)
    assert train(scenario, scenario.load_data()) == fedsim.run(scenario).final["test_accuracy"]
