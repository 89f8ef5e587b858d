"""`fedsim table` and `fedsim figure` on run folders whose values are known."""

import csv
import io
import json
import re
import subprocess
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
from scipy import stats

import fedsim
from fedsim.cli import main
from fedsim.core import ScenarioError
from fedsim.scenario import dump, from_dict

pytestmark = pytest.mark.slow

ALPHA = "data.partition.alpha"
FINAL = {
    ("fedavg", 0.1): [0.50, 0.60, 0.70],
    ("fedprox", 0.1): [0.60, 0.71, 0.80],
    ("scaffold", 0.1): [0.45, 0.75, 0.66],
    ("fedavg", 1): [0.80, 0.82, 0.84],
    ("fedprox", 1): [0.84, 0.82, 0.80],
    ("scaffold", 1): [0.90, 0.70, 0.92],
}
PROX = "FedProx (μ = 0.01)"
NAMES = {"fedavg": "FedAvg", "fedprox": PROX, "scaffold": "SCAFFOLD"}


def store_run(folder, strategy, alpha, seed, final, status="completed", name="toy", **keys):
    """Write four rounds in which the accuracy rises linearly. SCAFFOLD sends 200 bytes per round, the others 100."""
    data = {"dataset": "digits", "clients": 4, "partition": {"kind": "dirichlet", "alpha": alpha}}
    scenario = from_dict({"name": name, "rounds": 4, "data": data, "model": "linear", "strategy": strategy, **keys})
    folder.mkdir(parents=True, exist_ok=True)
    (folder / "scenario.yaml").write_text(dump(replace(scenario, seed=seed)))
    sent = 100 if strategy == "scaffold" else 50
    rows = [f"{r},{final * r / 4},{1 - final * r / 4},{sent},{sent},{1.5 * r},{r * seed}" for r in range(1, 5)]
    header = "round,test_accuracy,test_loss,bytes_up,bytes_down,virtual_s,flagged"
    (folder / "rounds.csv").write_text("\n".join([header, *rows]) + "\n")
    summary = {"run": folder.name, "name": name, "strategy": strategy, "seed": seed, "status": status, "rounds": 4}
    summary["final"] = {"test_accuracy": final, "test_loss": 1 - final}
    (folder / "summary.json").write_text(json.dumps(summary))


@pytest.fixture
def study(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for (strategy, alpha), values in FINAL.items():
        for seed, value in enumerate(values):
            store_run(tmp_path / "study" / f"{strategy}-{alpha}-{seed}", strategy, alpha, seed, value)
    return tmp_path / "study"


def test_cells_marks_and_ranks_equal_an_independent_computation(study):
    frame = fedsim.table(study, columns=ALPHA, percent=True, rank=True)
    intervals = fedsim.table(study, spread="ci")
    assert list(frame.index) == ["FedAvg", PROX, "SCAFFOLD"]
    for (strategy, alpha), values in FINAL.items():
        cell = frame.loc[NAMES[strategy], (str(alpha), "test_accuracy")]
        assert [cell["mean"], cell["sd"]] == pytest.approx([100 * np.mean(values), 100 * np.std(values, ddof=1)])
        half_width = stats.t.ppf(0.975, 2) * stats.sem(values)
        assert intervals.loc[NAMES[strategy], (str(alpha), "test_accuracy", "ci")] == pytest.approx(half_width)
        if strategy != "fedavg":
            assert cell["p"] == pytest.approx(stats.ttest_rel(values, FINAL["fedavg", alpha]).pvalue)
    assert frame["", "rank", "mean"].tolist() == [(3 + 2.5) / 2, (1 + 2.5) / 2, (2 + 1) / 2]
    text = fedsim.table(study, percent=True, format="markdown")
    assert f"| {PROX} | **70.3** ± 10.0\\* | 82.0 ± 2.0 |" in text
    assert "| SCAFFOLD | 62.0 ± 15.4 | **84.0** ± 12.2 |" in text


def test_where_selects_a_method_by_its_name_before_its_strategy(study):
    store_run(study / "pooled", "fedavg", 1, 0, 0.9, name="toy: Centralized", pooled=True)
    store_run(study / "ours", "fedvarp", 1, 0, 0.9, name="toy: Ours")
    for text, name in {"fedavg": "FedAvg", "centralized": "Centralized", "fedprox": PROX, "fedvarp": "Ours"}.items():
        assert list(fedsim.table(study, where={"strategy": text}).index) == [name]


def test_a_caption_does_not_present_the_bytes_of_one_round_as_a_total(study):
    assert " in the last round" in fedsim.table(study, metric="bytes_up", format="text")
    assert "2,000 bytes" in fedsim.table(study, at="bytes=2kB", format="text")


def test_scores_on_training_examples_are_marked_in_tables_and_figures(study):
    for path in study.glob("*/summary.json"):
        summary = json.loads(path.read_text()) | {"judged": {"on": "the training examples of each client"}}
        path.write_text(json.dumps(summary))
        rounds = path.with_name("rounds.csv")
        rounds.write_text(rounds.read_text().replace("test_loss", "client_accuracy_mean"))
    assert "training" not in fedsim.table(study, format="text")
    assert "training" in fedsim.table(study, metric="client_accuracy_mean", format="latex")
    assert "training" in fedsim.figure(study, y="client_accuracy_mean").axes[0].get_ylabel()


def test_all_panels_agree_on_the_scale_of_the_x_axis(study):
    for path in study.glob("scaffold-0.1-*/rounds.csv"):
        path.write_text(path.read_text().replace(",100,100,", ",9000,100,"))
    figure = fedsim.figure(study, x="bytes_up", panels=ALPHA)
    assert {axes.get_xscale() for axes in figure.axes} == {"linear"}
    (axes,) = fedsim.figure(study, x="bytes_up", where={ALPHA: 0.1}).axes
    assert (axes.get_xscale(), axes.xaxis.get_major_formatter()(1000)) == ("log", "1 kB")


def test_methods_are_compared_wherever_they_stand(study):
    turned = fedsim.table(study, rows=ALPHA, columns="strategy", metric="test_loss,test_accuracy", percent=True)
    assert turned.loc["0.1", (PROX, "test_loss", "best")]
    assert turned.loc["1", ("SCAFFOLD", "test_accuracy", "best")]
    assert turned.loc["0.1", ("FedAvg", "test_loss", "mean")] == pytest.approx(0.4)  # A loss is not a percentage.
    nested = fedsim.table(study, rows=[ALPHA, "strategy"])
    assert list(nested.index[nested["test_accuracy", "best"]]) == [("0.1", PROX), ("1", "SCAFFOLD")]


@pytest.mark.parametrize(
    ("options", "shares"),
    [
        ({"last": 2}, (3.5, 3.5)),
        ({"at": "round=3"}, (3, 3)),
        ({"at": 3, "last": 3}, (2, 2)),
        ({"at": "bytes=0.35kB"}, (3, 1)),
        ({"at": "bytes_up=200"}, (4, 2)),
        ({"at": "seconds=4"}, (2, 2)),
    ],
)
def test_values_at_a_round_or_budget(study, options, shares):
    means = fedsim.table(study, where={ALPHA: 1.0}, columns=[], **options)["test_accuracy", "mean"]
    assert [means["FedAvg"], means["SCAFFOLD"]] == pytest.approx([0.82 * shares[0] / 4, 0.84 * shares[1] / 4])


def test_rounds_to_a_target_give_a_speedup_only_if_all_seeds_reach_it(study):
    frame = fedsim.table(study, target="test_accuracy=0.44", baseline="fedavg")
    assert frame.loc[PROX, ("0.1", "rounds_to_target", "mean")] == 3
    assert frame.loc[PROX, ("0.1", "rounds_to_target", "speedup")] == pytest.approx((4 + 3 + 3) / 9)
    row = next(line for line in fedsim.table(study, target=0.85, format="markdown").splitlines() if "SCAFFOLD" in line)
    rounds = r"\>4.0 (0/3 reached) | \>4.0 (2/3 reached)"
    assert row == f"| SCAFFOLD | {rounds} | {rounds.replace('4.0', '6.00')} |"


def test_missing_and_diverged_runs_are_shown_and_never_best(study):
    store_run(study / "fedprox-0.1-0", "fedprox", 0.1, 0, 0.1, status="diverged")
    store_run(study / "mifa", "mifa", 1, 0, 0.1, status="diverged")
    (study / "scaffold-1-1" / "summary.json").unlink()
    frame = fedsim.table(study).xs("test_accuracy", axis=1, level="metric")
    assert frame.loc[PROX, "0.1"][["mean", "best", "note"]].tolist() == [pytest.approx(0.755), False, "1/3 diverged"]
    assert frame.loc["MIFA"].xs("note", level="statistic").tolist() == ["missing", "1/3 diverged, 2/3 missing"]
    assert frame.loc["SCAFFOLD", ("1", "seeds")] == 2
    assert "1/3" in frame.loc["SCAFFOLD", ("1", "note")]


@pytest.mark.parametrize("keys", [{"client": {"lr": 0.5}}, {"evaluate": {"every": 3}}, {"uplink": {"codec": "sign"}}])
def test_runs_that_differ_in_a_hidden_key_are_not_averaged(study, keys):
    store_run(study / "other", "fedavg", 1, 7, 0.1, **keys)
    with pytest.raises(ScenarioError, match=next(iter(keys))):
        fedsim.table(study, columns=ALPHA)
    assert 0.1 in fedsim.table(study).loc["FedAvg"].xs("mean", level="statistic").tolist()
    assert len(fedsim.figure(study, panels=ALPHA).axes[1].lines) == 4


def test_a_key_that_an_older_release_lacked_separates_no_runs(study):
    path = study / "fedavg-1-0" / "scenario.yaml"
    path.write_text(path.read_text().replace("pooled: false\n", "", 1))
    assert fedsim.table(study, columns=ALPHA).loc["FedAvg", ("1", "test_accuracy", "seeds")] == 3


def test_a_plugins_metric_works_like_any_other(study):
    store_run(study / "fedavg-1-2", "fedavg", 1, 0, 0.5)
    frame = fedsim.table(study, metric="flagged", better="lower", where={ALPHA: 1}, columns=[])["flagged"]
    assert frame["mean"].tolist() == [2, 4, 4]
    assert frame["best"].tolist() == [True, False, False]


@pytest.mark.parametrize(
    ("options", "named"),
    [
        (["table", "--columns", "data.alpha"], ALPHA),
        (["table", "--metric", "nonsense"], "test_loss"),
        (["table", "--where", f"{ALPHA}=5"], "0.1"),
        (["table", "--where", "nonsense"], "--where"),
        (["table", "--at", "round=9"], "--at"),
        (["table", "--at", "bytes=much"], "--at"),
        (["table", "--target", "90"], "--target"),
        (["table", "--spread", "var"], "--spread"),
        (["table", "--baseline", "mifa"], "SCAFFOLD"),
        (["table", "--out", "t.doc"], "--out"),
        (["figure", "--x", "data.alpha"], ALPHA),
        (["figure", "--y", "nonsense"], "test_loss"),
        (["figure", "--band", "wide"], "--band"),
        (["figure", "--ylim", "1,0"], "--ylim"),
    ],
)
def test_bad_options_are_rejected_with_the_choices(study, capsys, options, named):
    assert main([options[0], "study", *options[1:]]) == 2
    assert named in capsys.readouterr().err


LABEL = r'=a_b & 5% #1 {x}$ \ "ε" |'


@pytest.fixture
def labeled(study):
    runs = {
        path.name: {"method": LABEL, "style": 1, "setting": {}, "seed": int(path.name[-1])}
        for path in study.glob("fedprox*")
    }
    (study / ".plan.json").write_text(json.dumps({"format": 1, "runs": runs}))
    return study


def test_labels_stay_text(labeled):
    assert LABEL in fedsim.table(labeled).index
    assert LABEL in fedsim.table(labeled, format="text")
    assert f"'{LABEL}" in [row[0] for row in csv.reader(io.StringIO(fedsim.table(labeled, format="csv")))]
    row = next(line for line in fedsim.table(labeled, format="markdown").splitlines() if "5%" in line and "|" in line)
    assert re.sub(r"\\(.)", r"\1", re.split(r"(?<!\\)\|", row)[1]).strip() == LABEL


@pytest.mark.needs("pdflatex")
def test_the_main_table_fits_a_column_in_pdflatex(labeled):
    store_run(labeled / "mifa", "mifa", 1, 0, 0.1, status="diverged")
    assert main(["table", "study", "--columns", f"data.dataset,{ALPHA}", "--percent", "--out", "main.tex"]) == 0
    Path("paper.tex").write_text(
        r"\documentclass[twocolumn]{article}\usepackage{booktabs}\begin{document}"
        r"\begin{table}\centering\input{main.tex}\end{table}\end{document}"
    )
    command = ["pdflatex", "-interaction=nonstopmode", "-halt-on-error", "paper.tex"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)
    assert done.returncode == 0, done.stdout[-2000:]
    assert "Overfull" not in done.stdout


def test_a_method_has_one_legend_entry_and_one_style(study):
    figure = fedsim.figure(study, panels=ALPHA)
    assert [text.get_text() for text in figure.legends[0].texts] == ["FedAvg", PROX, "SCAFFOLD"]
    styles = [[(line.get_color(), line.get_linestyle()) for line in axes.lines] for axes in figure.axes]
    assert styles[0] == styles[1]
    assert len({color for color, _ in styles[0]}) == 3
    assert figure.axes[0].get_shared_y_axes().joined(*figure.axes)
    assert "range" in figure.get_label()
    (line,) = fedsim.figure(study, x=ALPHA, where={"strategy": "scaffold"}, percent=True).axes[0].lines
    assert (line.get_color(), line.get_linestyle()) == styles[0][2]
    assert line.get_xydata() == pytest.approx(np.array([[0.1, 62], [1, 84]]))


@pytest.mark.parametrize(("band", "limits"), [(None, [0.7, 0.92]), ("sd", [0.71834, 0.96166]), ("ci", [0.53779, 1])])
def test_bands(study, band, limits):
    (axes,) = fedsim.figure(study, where={"strategy": "SCAFFOLD", ALPHA: 1}, band=band).axes
    outline = axes.collections[0].get_paths()[0].vertices
    assert sorted({*outline[outline[:, 0] == 4, 1]}) == pytest.approx(limits, abs=1e-5)


def test_smoothing_limits_and_titles(study):
    options = {"smooth": 2, "ylim": (10, 90), "xlim": (1, 3), "title": "T", "xlabel": "X", "ylabel": "Y"}
    figure = fedsim.figure(study, where={"strategy": "FedAvg", ALPHA: 1}, band="none", percent=True, **options)
    (axes,) = figure.axes
    assert axes.lines[0].get_ydata() == pytest.approx(82 / 4 * np.array([1, 1.5, 2.5, 3.5]))
    assert (axes.get_xlim(), axes.get_ylim(), axes.get_xlabel(), axes.get_ylabel()) == ((1, 3), (10, 90), "X", "Y")
    assert not axes.collections
    assert "T" in [text.get_text() for text in figure.texts]
