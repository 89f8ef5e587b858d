"""Tuning and all views of a study share one main metric, and its figures are ready for a paper."""

import json
import random
import re
from pathlib import Path

import pytest

import fedsim
from fedsim.analysis.render.palette import COLORS
from fedsim.analysis.results.methods import NUM_COLORS
from fedsim.analysis.views.chart import MetricSubplot
from fedsim.metrics.registry import get_display_name
from tests.views.studies import BASE, call, serving, study, unwrap

pytestmark = pytest.mark.slow

GOSSIP = {"name": "gossip", "preset": "rare"}
WITH_GOSSIP = {"compare": ["fedavg", GOSSIP], "evaluate": {"clients": "all"}}
OWN_MODELS = {
    "test_{}": ["fedau", "fedvarp"],
    "personal_{}_mean": [{"name": "Own", "personal": "ditto"}, {"name": "Own", "personal": "local"}],
    "client_{}_mean": [{"name": "ifca", "clusters": 2}],
}


@pytest.fixture(autouse=True)
def _work_in_an_empty_folder(tmp_path, monkeypatch, quick_studies):
    monkeypatch.chdir(tmp_path)


def check_views(printed, metric, *, on_training=False):
    """Assert that every view leads with a metric, and with the value of it in FedAvg's summary."""
    stored = json.loads(Path("out/comparison.json").read_text())
    first = stored["strategies"][0]
    final = json.loads(Path(first["runs"][0]["folder"], "summary.json").read_text())["final"]
    value = final[metric.replace("personal_", "client_")]
    title = get_display_name(metric)
    assert stored["main_metric"] == metric
    assert first["measures"][metric]["interval"]["mean"] == value
    frame = fedsim.table("out")
    assert (frame.columns[0], frame.iloc[0, 0]) == ((metric, "mean"), value)
    assert ("test_accuracy" if "test_accuracy" in final else "test_loss") in frame
    assert f"Result of 1 seed: {title}" in printed
    latex = Path("out/table.tex").read_text()
    heading = re.search(r"(?m)^strategy & ([^&]*)", latex)[1]
    assert title.split()[0] in heading
    for text in (printed, latex):
        assert float(re.search(r"(?m)^ *FedAvg [ &$]*([\d.]+)", text)[1]) == pytest.approx(value, rel=0.006)
    with serving() as ask:
        page = ask("charts")
        columns = [column["key"] for column in ask("groups")["columns"] if ":" in column["key"]]
    assert (page["shown"], columns[0]) == ([metric], f"metric:{metric}")
    assert page["charts"][0]["curves"][0]["mean"][-1] == pytest.approx(value)
    views = [heading, first["measures"][metric], page["charts"][0]["title"], fedsim.table("out", format="csv")]
    views.append(unwrap(printed).partition("Result of")[2].partition("is better")[0])
    assert {"training" in str(view) for view in views} == {on_training}


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.full) for seed in range(1, 12))])
def test_every_view_names_one_metric_with_one_value(seed):
    draw = random.Random(seed)
    pattern = [*OWN_MODELS][seed % 3]
    score = draw.choice(["accuracy", "f1_macro"])
    clients = draw.choice(["all", "all", 4, None])
    held_out = draw.choice([{}, {"test_per_client": 0.2}])
    methods = ["fedavg", draw.choice(OWN_MODELS[pattern]), *draw.choice([[], [GOSSIP]])]
    evaluate = {"clients": clients, "on_training_examples": bool(clients and not held_out)}
    keys = {"compare": methods, "task": {"metrics": [score]}, "evaluate": evaluate}
    metric = pattern.format(score) if clients else f"test_{score}"
    printed = study("compare", keys | {"data": BASE["data"] | held_out}, "--seeds=1")
    check_views(printed, metric, on_training=not held_out and not metric.startswith("test_"))


def read_tuned_metric():
    return json.loads(Path("out/comparison.json").read_text())["tuning"]["metric"]


def test_tuning_follows_the_main_metric_unless_it_names_another():
    options = ("--seeds=1", "--tune=client.lr=0.3", "--tune-seeds=1")
    assert "Result of 1 seed: test accuracy" in study("compare", WITH_GOSSIP, *options)
    assert read_tuned_metric() == "test_accuracy"
    check_views(study("compare", WITH_GOSSIP, *options, "--metric=test_loss"), "test_loss")
    assert read_tuned_metric() == "test_loss"
    for more in (["--metric=test_loss", "--tune-metric=test_accuracy"], ["--metric=train_loss"]):
        study("compare", WITH_GOSSIP, *options, *more)
        assert read_tuned_metric() == "test_accuracy"


@pytest.mark.parametrize(
    ("command", "option"),
    [
        ("compare", "--metric=acuracy"),
        ("compare", "--metric=test_mae"),
        ("compare", "--target=acuracy=0.5"),
        ("sweep", "--target=acuracy=0.5"),
        ("sweep", "--target=test_accuracy=90"),
    ],
)
def test_an_unknown_metric_is_refused_before_training(command, option):
    assert option.partition("=")[0] in study(command, {"sweep": {"seed": [1]}}, option, code=2)
    assert not Path("out").exists()


def test_a_picture_has_six_panels_and_leaves_its_notes_to_a_caption():
    comparison = fedsim.compare(BASE | WITH_GOSSIP, seeds=1, parallel=1, out="out")
    assert len(comparison.plot().axes) == 6 < len(comparison.panels)
    assert Path("out/comparison.html").read_text().count("<figure") == len(comparison.panels)
    assert not any(panel.target for panel in comparison.panels if isinstance(panel, MetricSubplot))
    assert not fedsim.figure("out", out="a.pdf").texts
    call("figure", "out", "--out=b.svg")
    for name in ("a", "b", "out/comparison"):
        assert "node_accuracy_mean" in Path(f"{name}.caption.txt").read_text()


def test_a_grid_keeps_its_colors_its_marks_and_its_width():
    keys = {
        "compare": ["fedavg", "fedau"],
        "participation": {"kind": "markov", "probabilities": 0.6, "activation": 0.1},
    }
    keys["across"] = {"participation.activation": [0.1, 0.2], "participation.probabilities": [0.6, 0.8]}
    answer = study("compare", keys, "--seeds=1", "--quiet")
    assert max(map(len, answer.splitlines())) <= 100
    assert "unreliable" in fedsim.figure("out", y="sampling_variance").axes[0].get_ylabel()
    planned = {curve.get_color() for curve in fedsim.figure("out").axes[0].lines}
    with serving() as ask:
        curves = ask("charts")["charts"][0]["curves"]
    assert len({curve["style"] for curve in curves}) == 8
    colors = {(curve["name"].partition(",")[0], COLORS[curve["style"] % NUM_COLORS]) for curve in curves}
    assert sorted(color for _, color in colors) == sorted(planned)
