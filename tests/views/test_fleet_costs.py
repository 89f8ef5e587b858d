"""`within=2%`, simulated time in readable units, and the upload of single devices."""

from pathlib import Path

import numpy as np
import pandas as pd
import pytest

import fedsim
from fedsim.analysis.results.run_set import RunSet
from fedsim.analysis.results.target import parse_target
from fedsim.analysis.views.dashboard import Drawing
from fedsim.cli import main
from fedsim.service.target import build_target_page
from fedsim.store.database import Store

pytestmark = pytest.mark.slow

MEDIAN = "bytes_up_median_device"
BUSIEST = "bytes_up_busiest_device"
FLEET = {
    "name": "fleet",
    "rounds": 12,
    "data": {"dataset": "table", "path": "rows.csv", "label": "y", "clients": 5},
    "model": "linear-regression",
    "client": {"local_steps": 2, "lr": 0.2},
    "participation": {"kind": "bernoulli", "probabilities": [0.2, 0.3, 0.5, 0.6, 1.0]},
    "devices": {"steps_per_s": 0.00002},
    "engine": {"kind": "serial", "nodes": 1},
}
MODEL_BYTES = 8


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    folder = tmp_path_factory.mktemp("fleet")
    a, noise = np.random.default_rng(0).normal(size=(2, 300))
    pd.DataFrame({"a": a, "y": 5 * a + noise}).to_csv(folder / "rows.csv", index=False)
    return folder


@pytest.fixture(autouse=True)
def _work_in_the_folder(folder, monkeypatch):
    monkeypatch.chdir(folder)


@pytest.fixture(scope="module")
def study(folder):
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(folder)
        patch.setattr("fedsim.analysis.render.figures.render_panels_png", lambda *_: b"")
        scenario = FLEET | {"metrics": {"store": "fleet.db"}}
        return fedsim.compare(scenario, "fedavg,fedvarp", 2, target="within=2%", parallel=1, out="study")


def read_curves(run):
    return run.rounds.pivot(index="round", columns="metric", values="value")


def compute_costs(study, metric, share, last):
    """Return each run's first round within a share of its final score, with what it had spent by then."""
    costs = {}
    for entry in study.entries:
        curves = read_curves(fedsim.open_run(entry.outcome.folder))
        final = curves[metric].tail(last).mean()
        shortfall = curves[metric] - final if metric == "test_mae" else final - curves[metric]
        first = shortfall.index[shortfall <= share * abs(final)][0]
        costs[entry.label, entry.seed] = [first, *curves.loc[first, ["virtual_s", MEDIAN, BUSIEST]]]
    return pd.DataFrame(costs, index=["rounds", "virtual_s", MEDIAN, BUSIEST]).T.sort_index()


def test_a_comparison_gives_the_cost_of_coming_near_each_runs_own_score(study):
    expected = compute_costs(study, "test_mae", 0.02, study.last)
    found = pd.read_csv("study/target.csv").sort_values(["method", "seed"])
    assert 1 < expected.rounds.min() < 12
    np.testing.assert_allclose(found[[*expected]], expected)
    assert [one.round for one in study.rounds_to_target["fedavg"]] == expected.rounds["fedavg"].tolist()
    with Store("fleet.db") as store:
        ids = [entry.outcome.summary["run"] for entry in study.entries]
        page = build_target_page(store, ids, "")
        runs = RunSet(store, store.runs(ids))
        drawing = Drawing("virtual")
        chart = drawing.chart(runs, "test_mae", {"all": drawing.average(runs, runs.runs, "test_mae")}, {})
    assert page["target"] == "test_mae within=2%"
    assert page["charts"][0]["y"] == "simulated days"
    assert chart.x_label == "simulated time (days)"
    assert 10 < chart.curves["all"].rounds[-1] < 15


@pytest.mark.parametrize(("metric", "last"), [("test_mae", 1), ("test_r2", 3)])
def test_a_table_shows_days_and_keeps_seconds_in_its_frame(study, metric, last):
    expected = compute_costs(study, metric, 0.05, last).groupby(level=0).mean()
    options = {"target": "within=5%", "metric": metric, "last": last}
    means = fedsim.table("study", **options).xs("mean", axis=1, level="statistic")
    assert [*means] == [metric, *(f"{name}_to_target" for name in expected)]
    np.testing.assert_allclose(means.iloc[:, 1:], expected)
    text = fedsim.table("study", format="markdown", **options)
    assert "simulated time (days)" in text
    assert f"| {expected.virtual_s['fedavg'] / 86_400:.3g}" in text


def test_a_figure_shows_days_and_the_uploads(study):
    (axes,) = fedsim.figure("study", x="virtual_s", xlim=(0, 864_000)).axes
    assert (axes.get_xlabel(), axes.get_xlim()) == ("simulated time (days)", (0, 10))
    assert 10 < axes.lines[0].get_xdata()[-1] < 15
    (axes,) = fedsim.figure("study", x="virtual_s", xlabel="seconds").axes
    assert axes.lines[0].get_xdata()[-1] > 864_000
    expected = compute_costs(study, "test_mae", 0.02, 1).groupby(level=0).median()
    times, uploads = fedsim.figure("study", target="within=2%").axes
    assert times.get_ylabel() == "simulated days"
    np.testing.assert_allclose([line.get_ydata()[0] for line in times.lines], expected.virtual_s / 86_400)
    for line, name in zip(uploads.lines, (MEDIAN, BUSIEST), strict=True):
        np.testing.assert_allclose(sorted(line.get_xdata()), sorted(expected[name] / 1000))
    assert main(["figure", "study", "--target", "within=2%", "--out", "costs.svg"]) == 0
    assert "busiest kB" in Path("costs.caption.txt").read_text()


@pytest.mark.parametrize("target", ["within=2", "within=100%", "within=-1%", "within=nan%", "test_nothing within=2%"])
def test_an_unclear_share_is_refused(study, target, capsys):
    assert main(["table", "study", "--target", target]) == 2
    assert "--target" in capsys.readouterr().err


def test_a_negative_score_and_an_unfinished_run_have_the_right_level():
    target = parse_target("within=10%")
    curve = np.arange(3), np.array([-9.0, -3.0, -2.0])
    assert target.find_level(curve, 1, higher=True) == pytest.approx(-2.2)
    assert target.find_level(curve, 1, higher=False) == pytest.approx(-1.8)
    assert np.isnan(target.find_level(None, 1, higher=True))


def test_a_resumed_run_counts_each_devices_uploads():
    fedsim.run(FLEET | {"rounds": 6, "checkpoint": {"every": 3}}, out="resumed")
    run = fedsim.resume("resumed", rounds=12)
    uploads = MODEL_BYTES * run.clients.participations
    assert read_curves(run).loc[12, [MEDIAN, BUSIEST]].tolist() == [uploads.median(), uploads.max()]
    assert uploads.median() < uploads.max()


@pytest.mark.parametrize(
    "keys",
    [
        {"faults": {"message_loss": 0.5}, "on_client_error": "drop"},
        {"strategy": {"name": "gossip", "preset": "churn"}},
        {"strategy": "fedbuff", "server": {"kind": "buffered", "buffer": 2, "concurrency": 2}},
    ],
)
def test_the_devices_uploads_add_up_to_the_traffic(keys):
    # Of two devices, the median is the mean.
    pair = {"data": FLEET["data"] | {"clients": 2}, "participation": {"kind": "full"}}
    curves = read_curves(fedsim.run(FLEET | pair | keys, out="pair", overwrite=True))
    assert 2 * curves.loc[12, MEDIAN] == curves.bytes_up.sum() > 0
