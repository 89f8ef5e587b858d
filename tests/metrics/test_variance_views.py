"""How comparisons, tables and the service show `sampling_variance`, and the digits that they share."""

from __future__ import annotations

from math import isnan

import numpy as np
import pytest

import fedsim
from fedsim.analysis.frames import read_rounds_csv
from fedsim.analysis.results.digits import Digits
from fedsim.analysis.results.paired_statistics import paired_difference
from fedsim.analysis.views.cells import format_difference_with_interval
from fedsim.analysis.views.comparison import build_comparison_tables
from fedsim.metrics import RunEnded
from fedsim.metrics.sinks.console import format_run_result
from fedsim.service.app import create_app
from fedsim.service.dashboard_live_updates import _read_new_metric_values, build_initial_run_page_data
from fedsim.service.prometheus import format_prometheus_text
from fedsim.store.database import Store
from tests.engine.test_sampling_variance import NAME, README, Reporting
from tests.service.conftest import Client

pytestmark = pytest.mark.slow

METHODS = {
    "plain": {"name": "fedavg"},
    "faster": {"name": "fedvarp", "server_lr": 2.0, "server_schedule": {"kind": "inverse_sqrt"}},
    "robust": {"name": "median"},
}
SCENARIO = README | {"rounds": 12, "participation": {"kind": "uniform", "size": 5}}


def compare(methods, folder):
    entries = [{"name": name, "strategy": strategy} for name, strategy in methods.items()]
    return fedsim.compare(SCENARIO | {"compare": entries}, seeds=2, parallel=1, out=folder / "study")


@pytest.fixture(scope="module")
def comparison(tmp_path_factory):
    return compare(METHODS, tmp_path_factory.mktemp("views"))


@pytest.fixture(scope="module")
def store(comparison):
    with Store(comparison.entries[0].outcome.summary["store"]) as opened:
        yield opened


def list_runs(comparison, label):
    return [entry.outcome for entry in comparison.entries if entry.label == label]


def find_table(comparison, title):
    return next(table for table in build_comparison_tables(comparison) if table.title.startswith(title))


def test_a_comparison_scales_by_each_rounds_squared_server_rate(comparison):
    raw = np.array([read_rounds_csv(run.folder)[NAME] for run in list_runs(comparison, "faster")])
    scaled = raw * 4 / np.arange(1, 13)
    assert comparison.table.loc["faster", NAME] == pytest.approx(scaled.mean())
    assert comparison.curves(NAME)["faster"].mean[-1] == pytest.approx(scaled[:, 2:].mean())
    table = find_table(comparison, "sampling variance")
    assert "server rate²" in table.title
    assert "rounds 7 to 12" in table.title
    on_rates, *others = table.notes
    assert "not ranked" in on_rates
    assert [note.partition(":")[0] for note in others] == ["robust"]


def test_the_spread_keeps_its_columns_and_is_ranked_only_on_request(comparison):
    columns = list(comparison.table.columns)
    assert "update_variance_p" in columns
    assert all(column.startswith(NAME) for column in columns[columns.index(NAME) :])
    assert "p" not in find_table(comparison, "spread of client updates").header
    assert "spread of client updates (norm²) |" in (comparison.folder / "table.md").read_text()
    assert "**" in fedsim.table(comparison.folder, metric="update_variance", format="markdown")


def test_a_server_optimizer_leaves_the_variance_unranked(tmp_path):
    comparison = compare({"plain": METHODS["plain"], "adam": {"name": "fedadam"}}, tmp_path)
    assert "p" not in find_table(comparison, "sampling variance").header
    assert next(measure for measure in comparison.measures if measure.name == NAME).better_direction is None
    assert "**" not in fedsim.table(comparison.folder, metric=NAME, format="markdown")


@pytest.mark.usefixtures("quick_studies")
def test_the_variance_is_ranked_only_between_methods_with_equal_rates(tmp_path):
    def is_ranked(methods, **options):
        study = fedsim.compare(SCENARIO, methods, seeds=2, parallel=1, out=tmp_path / "study", rounds=4, **options)
        return bool(fedsim.table(study, metric=NAME).xs("best", axis=1, level="statistic").any(axis=None))

    assert is_ranked(["fedavg", "fedvarp"])
    assert is_ranked(["fedavg", "fedvarp"], across={"client.lr": [0.01, 0.1]})
    assert not is_ranked(["fedavg", "fedvarp:client.lr=0.01"])
    assert not is_ranked(["fedavg", "fedvarp:server_lr=2"])


@pytest.mark.parametrize(("metric", "title"), [(NAME, "sampling variance"), ("test_loss", "test loss")])
def test_a_mean_reads_the_same_in_every_view(comparison, store, metric, title):
    mean = find_table(comparison, title).rows[1][1].partition(" ± ")[0]
    assert f"{mean} ±" in (comparison.folder / "table.md").read_text().replace("**", "")
    assert f"{mean} ±" in fedsim.table(comparison.folder, metric=metric, bold=False, format="text")
    client = Client(create_app(store), "localhost")
    ids = [run.summary["run"] for run in list_runs(comparison, "faster")]
    assert client.get("/api/compare", params={"run": ids, "metric": metric}).json()["text"][0]["value"].startswith(mean)
    rows = client.get("/api/groups", params={"column": f"metric:{metric}"}).json()["rows"]
    assert [row["cells"][0]["text"][0] for row in rows if row["runs"][0]["id"] in ids] == [mean]


def test_a_method_has_one_style_on_all_pages(comparison, store):
    client = Client(create_app(store), "localhost")
    ids = [list_runs(comparison, label)[0].summary["run"] for label in METHODS]
    styles = client.get("/api/groups/styles", params={"run": ids}).json()
    assert len({*styles.values()}) == 3
    for chosen in (ids, ids[:0:-1], ids[1:2]):
        groups = client.get("/api/compare", params={"run": chosen}).json()["groups"]
        assert [group["style"] for group in groups] == [styles[run] for run in chosen]


def test_a_runs_page_averages_the_same_rounds_live_and_in_a_snapshot(comparison, store):
    run = list_runs(comparison, "faster")[0]
    snapshot = build_initial_run_page_data(store, run.summary["run"], 100)[0]["series"][NAME]
    assert snapshot["value"][-1] == pytest.approx(read_rounds_csv(run.folder)[NAME][2:].mean())
    live = _read_new_metric_values(store, run.summary["run"], {NAME: 10})[0]["series"][NAME]
    assert live == {key: values[-2:] for key, values in snapshot.items()}


@pytest.mark.parametrize(("evaluated", "notes"), [(0, ["round 0"]), (7, [])])
def test_the_terminal_dates_a_score_from_before_the_last_round(evaluated, notes):
    summary = {"rounds": 7, "final": {"round": evaluated, "test_accuracy": 0.1}}
    lines = format_run_result(None, RunEnded(run="r", status="diverged", summary=summary))
    assert [line.split("  ")[-1] for line in lines if "last evaluation" in line] == notes


def test_the_terminal_and_prometheus_have_it(comparison, store):
    summary = list_runs(comparison, "plain")[0].summary
    lines = format_run_result(None, RunEnded(run="r", status="completed", summary=summary), latest={NAME: 7.0})
    (line,) = (line for line in lines if "sampling variance" in line)
    late = np.mean(read_rounds_csv(list_runs(comparison, "plain")[0].folder)[NAME][6:])
    assert line.endswith(f"{late:.3g}, mean over rounds 7 to 12")
    assert b"fedsim_sampling_variance{" in format_prometheus_text(store)


def test_a_users_metric_of_that_name_is_neither_scaled_nor_averaged(tmp_path):
    run = fedsim.run(SCENARIO, strategy=Reporting(server_lr=0.01), rounds=5, out=tmp_path / "run")
    assert fedsim.table(run.folder, metric=NAME, last=2).iloc[0, 0] == -3.5


@pytest.mark.parametrize(
    ("mean", "spread", "scale", "expected"),
    [
        (0.7352, 0.246, None, "0.735 0.246"),
        (73.45, 9.9, 100, "73.4 9.9"),
        (0.7345, 0.099, 1, "0.734 0.099"),
        (0.99996, 0.01, None, "1.00 0.01"),
        (12345.6, 234.0, None, "12346 234"),
        (-4e-5, 1.2e-6, None, "-4.00e-05 0.12e-05"),
        (0.0, float("nan"), None, "0.00 –"),
    ],
)
def test_digits(mean, spread, scale, expected):
    digits = Digits.choose(mean, scale)
    assert f"{digits.format(mean)} {digits.format(spread)}" == expected


def test_equal_differences_have_no_p_value():
    difference = paired_difference([200 / 201, 151 / 201], [199 / 201, 150 / 201])
    assert isnan(difference.p_value)
    assert not difference.sign_if_significant
    assert "no spread" in format_difference_with_interval(difference)
    assert paired_difference([1.0, 2.0], [1.0, 2.0]).p_value == 1
