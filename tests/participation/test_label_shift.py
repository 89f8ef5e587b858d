"""The label shift of runs and of `fedsim participation`, against plain calculations."""

import json
import re
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
import yaml

import fedsim
from fedsim.analysis.run_result import RunResult
from fedsim.cli import main
from fedsim.core.client_labels import ClientLabels
from fedsim.data import Partitioned
from fedsim.data.client_labels import read_client_labels
from fedsim.engine.experiment import build_experiment
from fedsim.participation import label_shift
from fedsim.participation.label_shift import ShiftMeter
from fedsim.scenario import from_dict
from fedsim.store.run_folders import describe_run, read_records
from tests.participation.test_tie import TRACE, _a_log_of_60_devices, assign, describe, list_targets, save_users
from tests.study.test_stored_search import CARD, reproduce

__all__ = ["_a_log_of_60_devices"]

TIED = TRACE | {"tie": 1, "round_s": 7000}


@pytest.fixture(autouse=True)
def _no_pictures(monkeypatch):
    monkeypatch.setattr("fedsim.analysis.render.figures.render_panels_png", lambda *_, **__: b"")


def read_cohorts(run: RunResult):
    (record,) = read_records([describe_run(run.folder, run.summary)])
    return [vectors["participants"] for _, vectors in sorted(record.vectors.items()) if "participants" in vectors]


def calculate(cohorts, shares, weights):
    replies = np.array([np.bincount(cohort, minlength=len(weights)) for cohort in cohorts if len(cohort)]) * weights
    seen = (replies / replies.sum(axis=1, keepdims=True)).mean(axis=0) @ shares
    wanted = weights @ shares
    return np.abs(seen / seen.sum() - wanted / wanted.sum()).sum() / 2


def report(scenario):
    Path("s.yaml").write_text(yaml.safe_dump(scenario))
    assert main(["participation", "s.yaml", "--out", "report"]) == 0
    return json.loads(Path("report/participation.json").read_text()).get("label_shift")


def measure(cohorts, counts, weights, seed=0):
    meter = ShiftMeter(weights)
    for cohort in cohorts:
        meter.add_round(cohort)
    return meter.measure(ClientLabels.of_classes(counts), seed)


@pytest.mark.parametrize(
    "changes",
    [
        {"strategy": {"name": "fedavg", "weights": "uniform"}},
        {"strategy": {"name": "fedavg", "weights": "examples"}},
        {"strategy": "gossip", "participation": TIED | {"select": {"size": 4}}},
        {
            "evaluate": {"held_out": 0.2, "clients": "all", "on_training_examples": True},
            "participation": TIED | {"dropouts": True},
        },
        {"faults": {"crash": 0.7}, "on_client_error": "drop", "participation": {"kind": "uniform", "size": 2}},
        {"strategy": "fedbuff", "server": {"kind": "buffered", "buffer": 6, "concurrency": 8, "round_s": 7000}},
    ],
)
def test_the_shift_follows_from_the_stored_cohorts(changes):
    scenario = describe(rounds=12, participation=TIED) | changes
    run = fedsim.run(scenario, out="run")
    experiment = build_experiment(from_dict(scenario))
    shares = np.array([np.bincount(y, minlength=10) / len(y) for y in list_targets(experiment.data)])
    expected = calculate(read_cohorts(run), shares, experiment.population.weights)
    assert expected > 0.02
    assert run.summary["label_shift"]["value"] == pytest.approx(expected, abs=1e-8)
    assert report(scenario)["value"] == pytest.approx(expected, abs=1e-8)


@pytest.mark.parametrize("label", ["pulse", ["moves", "rests"]])
def test_a_regression_counts_tenths_and_several_labels_their_mix(label):
    scenario = describe(
        0, rounds=12, strategy={"name": "fedavg", "weights": "examples"}, data=save_users() | {"label": label}
    )
    scenario["model"] = "linear-regression" if label == "pulse" else "linear"
    run = fedsim.run(scenario, out="run")
    targets = list_targets(build_experiment(from_dict(scenario)).data)
    if label == "pulse":
        cuts = np.quantile(np.concatenate(targets), np.linspace(0.1, 0.9, 9), method="lower")
        targets = [np.eye(10)[(y.reshape(-1, 1) > cuts).sum(axis=1)] for y in targets]
    shares = np.array([y.mean(axis=0) for y in targets])
    expected = calculate(read_cohorts(run), shares, np.array([len(y) for y in targets]))
    numbers = report(scenario)
    assert [numbers["value"], run.summary["label_shift"]["value"]] == pytest.approx([expected] * 2, abs=1e-8)
    assert label == "pulse" or [one["name"] for one in numbers["shares"]] == label


@pytest.mark.parametrize(
    ("y", "kind", "shares"),
    [
        ([[1, 0], [0, 1], [0, 1]], "classes", [[1, 0], [0, 0], [0, 1]]),
        ([[0.25, 0.75], [0.0, 1.0], [0.5, 0.5]], "classes", [[0.25, 0.75], [0, 0], [0.25, 0.75]]),
        ([[1.0, 1.0], [0.0, 1.0], [0.0, 0.0]], "labels", [[1, 1], [0, 0], [0, 0.5]]),
        ([[1, -100], [1, 1], [-100, 1]], "labels", [[1, 0], [0, 0], [0.5, 1]]),
        ([[4.0, 4.0], [0.0, 0.5], [3.0, 5.0]], "numbers", [[0, 1], [0, 0], [0.5, 0.5]]),
    ],
)
def test_columns_of_targets_are_read_by_their_values(y, kind, shares):
    y = np.array(y)
    data = Partitioned(np.zeros((3, 1)), y, np.arange(3), np.array([0, 1, 1, 3]), 2 * (y.dtype.kind == "i"), None)
    labels = read_client_labels(data)
    assert (labels.kind, labels.shares.tolist()) == (kind, shares)
    assert read_client_labels(replace(data, y=np.ones(3), num_classes=0)) is None


def test_a_resumed_run_and_a_branch_count_all_rounds():
    scenario = describe(rounds=8, participation=TIED)
    whole = fedsim.run(scenario, out="whole").summary["label_shift"]
    short = fedsim.run(scenario | {"rounds": 3, "checkpoint": {"every": 1}}, out="short").summary["label_shift"]
    assert main(["branch", "short", "--out", "branch", "--set", "rounds=8", "--set", "client.lr=0.01"]) == 0
    assert json.loads(Path("branch/summary.json").read_text())["label_shift"] == whole
    assert fedsim.resume("short", rounds=8).summary["label_shift"] == whole != short


def test_the_answer_names_the_rare_class(capsys):
    numbers = report(describe(1, ["running"], rounds=96, data=save_users() | {"label": "activity"}))
    *tables, answer, _ = capsys.readouterr().out.split("\n\n")
    assert numbers["value"] > numbers["by_chance"]["high"] > numbers["by_chance"]["median"] > 0
    assert "running" in answer
    assert "chance" not in answer
    assert "running" in next(line for line in tables[0].splitlines() if "correlation" in line)
    assert Path("report/labels.png").exists()


@pytest.mark.slow
def test_a_comparison_states_the_mean_of_each_setting(quick_studies, capsys):
    scenario = describe(rounds=6, compare=["fedavg", "fedvarp"], seeds=2, across={"participation.tie": [0, 1]})
    study = fedsim.compare(scenario, out="study", parallel=1)
    means = []
    for part in study.comparisons.values():
        shifts = {(entry.seed, entry.outcome.summary["label_shift"]["value"]) for entry in part.entries}
        assert len(shifts) == 2
        means.append(f"{np.mean([value for _, value in shifts]):.2f}")
        assert means[-1] in str(part).splitlines()[-1]
    Path("s.yaml").write_text(yaml.safe_dump(scenario))
    assert main(["compare", "s.yaml", "--out", "study", "--parallel", "1"]) == 0
    (line,) = (line for line in capsys.readouterr().out.splitlines() if "shift" in line)
    assert re.findall(r"\d\.\d\d", line) == means
    assert line in str(study)


@pytest.mark.slow
def test_a_comparison_names_the_method_if_their_shifts_differ(quick_studies):
    entries = [{"name": "fedavg", "label": "All", "participation": "full"}, {"name": "fedavg", "label": "Some"}]
    study = fedsim.compare(describe(compare=entries), seeds=1, out="study", parallel=1)
    assert "Some" in str(study).splitlines()[-1]


@pytest.mark.slow
def test_the_records_of_a_card_carry_each_runs_shift(quick_studies, monkeypatch):
    monkeypatch.setattr("fedsim.study.cards.reproduce.write_paper_reproduction_files", lambda *_: None)
    Path("card.yaml").write_text(yaml.safe_dump(describe(compare=["fedavg", "fedvarp"], card=CARD)))
    reproduce("card.yaml", out="card", record="card.jsonl", parallel=1)
    record = json.loads(Path("card.jsonl").read_text().splitlines()[0])
    run = fedsim.run(describe(seed=record["seed"]), out="run")
    assert record["summary"]["label_shift"] == run.summary["label_shift"]


def test_what_depends_on_the_model_is_left_out_or_marked():
    assert report(describe(participation=TIED | {"select": {"how": "oort", "size": 3}})) is None
    assert report(describe(devices={"steps_per_s": 1, "deadline_s": 100}))["limits"]
    assert report(describe(participation="full"))["value"] == pytest.approx(0, abs=1e-12)


def test_generated_data_are_sampled(monkeypatch):
    monkeypatch.setattr("fedsim.cli.scenario.label_shift.MAX_GENERATED_CLIENTS", 50)
    data = {"dataset": "synthetic", "clients": 100_000}
    scenario = describe(rounds=2, data=data, participation={"kind": "bernoulli", "probabilities": 0.2})
    assert report(scenario)["limits"]


@pytest.mark.parametrize("is_equal", [True, False])
def test_chance_is_exceeded_in_at_most_a_tenth_of_the_seeds(is_equal):
    exceeded = 0
    for seed in range(200):
        generator = np.random.default_rng(seed)
        sizes = generator.lognormal(4, 1, 30).astype(np.int64) + 1
        counts = generator.multinomial(sizes, generator.dirichlet([0.3] * 5, 30))
        cohorts = map(assign(counts, seed).cohort, range(1, 96, 8))
        shift = measure(cohorts, counts, np.ones(30) if is_equal else 1.0 * sizes, seed)
        exceeded += shift.value > np.quantile(shift.by_chance, 0.95)
    assert 2 <= exceeded <= 20


@pytest.mark.parametrize(
    ("limits", "rate"),
    [({}, 0.02), ({"_BLOCK_CELLS": 1000}, 0.02), ({"_MAX_KEPT_REPLIES": 300, "_MAX_SMALL_COHORT": 0}, 0.4)],
    ids=["exact", "rotations", "large cohorts"],
)
def test_chance_is_that_of_permuted_schedules(limits, rate, monkeypatch):
    for name, value in limits.items():
        monkeypatch.setattr(label_shift, name, value)
    generator = np.random.default_rng(0)
    sizes = generator.lognormal(4, 1, 250).astype(np.int64) + 1
    counts = generator.multinomial(sizes, generator.dirichlet([0.3] * 5, 250))
    cohorts = [np.flatnonzero(row) for row in generator.random((20, 250)) < 2 * rate * generator.random(250)]
    orders = (generator.permutation(250) for _ in range(400))
    expected = [calculate([order[one] for one in cohorts], counts / sizes[:, None], sizes) for order in orders]
    found = measure(cohorts, counts, 1.0 * sizes).by_chance
    assert np.quantile(found, [0.5, 0.95]) == pytest.approx(np.quantile(expected, [0.5, 0.95]), rel=0.12)
