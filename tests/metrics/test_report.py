"""The report is grouped, paired and self-contained, and escapes the names of runs."""

import re
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest

from fedsim.analysis.report import Report, build_report
from fedsim.analysis.results.paired_statistics import paired_difference
from fedsim.analysis.views.chart import ForestPlot
from fedsim.analysis.views.curves import MetricCurvesFigure
from fedsim.core import ScenarioError
from fedsim.metrics import Evaluated, Event, RoundDone, RunEnded
from fedsim.scenario.figure import Figure
from fedsim.store.database import Store
from tests.metrics.conftest import started

pytestmark = pytest.mark.slow

SCRIPT = "<script>alert(1)</script>"
TEXT = "name: {name}\nseed: {seed}\nclient: {{lr: 0.1}}\nstrategy: {{name: {strategy}, beta: {beta}}}\n"


def run(strategy: str, seed: int, level: float, name: str = "toy", beta: float = 0.5) -> list[Event]:
    """Return a run of 30 rounds that ends at accuracy `level`."""
    run_id = f"{strategy}-{beta}-{seed}"
    text = TEXT.format(name=name, seed=seed, strategy=strategy, beta=beta)
    about = {"versions": {"fedsim": "0.1", "torch": "2"}, "scenario_hash": f"hash-{run_id}", "num_clients": 6}
    events: list[Event] = [
        started(
            run_id, name=name, strategy=strategy, seed=seed, rounds=30, scenario=text, wall_time=float(seed), **about
        )
    ]
    events.append(Evaluated(run=run_id, round=0, values={"test_accuracy": 0.1, "test_loss": 2.0}))
    for r in range(1, 31):
        values = {"update_variance": level / r, "cohort_size": 2.0}
        vectors = {"participants": np.array([r % 6, 5], np.int64)}
        events.append(RoundDone(run=run_id, round=r, values=values, vectors=vectors))
        if r % 10 == 0:
            events.append(Evaluated(run=run_id, round=r, values={"test_accuracy": level * r / 30, "test_loss": 1 / r}))
    summary = {"schedule_hash": f"schedule-{seed}", "params_sha256": f"bits-{run_id}"}
    return [*events, RunEnded(run=run_id, status="completed", summary=summary)]


@pytest.fixture
def report(tmp_path: Path) -> Report:
    store = Store(tmp_path / "fedsim.db")
    for seed in (1, 2, 3):
        store.write([*run("fedavg", seed, 0.6 + 0.01 * seed), *run("fedstale", seed, 0.7 + 0.02 * seed)])
    return build_report(store, store.runs())


def test_runs_are_grouped_by_all_but_the_seed_and_the_first_is_the_baseline(report: Report) -> None:
    assert [(label, [*runs]) for label, runs in report.results.counted.items()] == [
        ("fedavg", [1, 2, 3]),
        ("fedstale", [1, 2, 3]),
    ]


def test_the_final_table_is_the_paired_test(report: Report) -> None:
    expected = paired_difference([0.72, 0.74, 0.76], [0.61, 0.62, 0.63])
    found = report.results.compare("test_accuracy").differences["fedstale"]
    assert (found.mean, found.low, found.p_value) == pytest.approx((expected.mean, expected.low, expected.p_value))
    table = report.tables[0]
    assert table.title == "test accuracy (last evaluation; higher is better)"
    assert table.rows[0][:4] == ("FedAvg", "0.620 ± 0.025", "3", "baseline")
    assert table.rows[1][:5] == ("FedStale (β = 0.5)", "0.740 ± 0.050", "3", "+0.120 [+0.095, +0.145]", "3")


def test_unknown_metric_is_shown_without_a_direction(report: Report) -> None:
    report.store.write([Evaluated(run=row.run, round=9, values={"test_hits": row.seed}) for row in report.rows])
    again = build_report(report.store, report.rows)
    assert again.tables[1].title == "test hits (last evaluation)"
    assert "test hits" in again.to_html()


def test_diverged_and_superseded_runs_are_excluded(tmp_path: Path) -> None:
    store = Store(tmp_path / "fedsim.db")
    for seed in (1, 2, 3):
        store.write([*run("fedavg", seed, 0.6), *run("fedstale", seed, 0.7)])
    end = RunEnded(run="fedstale-0.5-3", status="diverged", summary={})
    again = [replace(event, run="again") for event in run("fedavg", 1, 0.9)]
    store.write([end, replace(again[0], wall_time=9.0), *again[1:]])  # type: ignore[call-arg]
    report = build_report(store, store.runs())
    assert [*report.results.compare("test_accuracy").values.values()] == [{1: 0.9, 2: 0.6, 3: 0.6}, {1: 0.7, 2: 0.7}]
    assert report.excluded_runs_note == "fedavg: 1 superseded; fedstale: 1 diverged"
    assert report.settings_table.rows[1] == ("not counted", "1 superseded", "1 diverged")
    (panel,) = MetricCurvesFigure(store, tuple(store.runs()), Figure(y=("test_accuracy",))).panels
    assert [curve.count.tolist()[-1] for curve in panel.curves.values()] == [3, 2]
    assert panel.curves["FedAvg"].mean[-1] == pytest.approx(0.7)


def test_a_variance_is_a_mean_over_rounds(report: Report) -> None:
    harmonic = sum(1 / r for r in range(1, 31)) / 30
    assert report.results.read_values("update_variance", "fedavg")[1] == pytest.approx(0.61 * harmonic)


def test_settings_table_lists_differences_first(report: Report) -> None:
    rows = {row[0]: row[1:] for row in report.settings_table.rows}
    assert list(rows)[:2] == ["seeds", "strategy.name"]
    assert rows["strategy.name"] == ("fedavg", "fedstale")
    assert rows["client.lr"] == ("0.1", "0.1")
    assert "name" not in rows


def test_report_has_curves_and_paired_differences(report: Report) -> None:
    assert [panel.title for panel in report.panels] == [
        "test accuracy", "test loss", "test accuracy: paired difference to fedavg", "spread of client updates",
    ]  # fmt: skip
    forest = report.panels[2]
    assert isinstance(forest, ForestPlot)
    assert list(forest.rows) == ["fedstale"]


def test_the_page_is_self_contained(report: Report) -> None:
    page = report.to_html()
    body = re.sub(r"<script[^>]*>.*?</script>", "", page, flags=re.DOTALL)
    assert not re.search(r"(src|href)=[\"'](?!data:|#)", body)
    assert len(page) < 200_000
    assert all(f'id="{name}"' in body for name in re.findall(r'href="#([^"]+)"', body))
    for run_id in (
        "hash-fedavg-0.5-1",
        "schedule-1",
        "bits-fedstale-0",
        "Settings",
        "Versions",
        "data:image/png;base64,",
    ):
        assert run_id[:16] in body


def test_run_names_are_escaped(tmp_path: Path) -> None:
    with Store(tmp_path / "fedsim.db") as store:
        store.write([*run("fedavg", 1, 0.5, name=SCRIPT), *run("fedavg", 2, 0.5, name=SCRIPT)])
        page = build_report(store, store.runs(), title=f"{SCRIPT} again").to_html()
    assert SCRIPT not in page
    assert "&lt;script&gt;alert(1)&lt;/script&gt; again" in page


def test_report_renders_as_png(report: Report) -> None:
    picture = report.to_png()
    assert picture.startswith(b"\x89PNG")
    width, height = (int.from_bytes(picture[k : k + 4], "big") for k in (16, 20))
    assert width > 1000
    assert height > 1000


def test_single_run_has_a_report(tmp_path: Path) -> None:
    with Store(tmp_path / "fedsim.db") as store:
        store.write(run("fedavg", 1, 0.5))
        found = build_report(store, store.runs())
        assert found.title == "toy"
        assert [panel.title for panel in found.panels] == [
            "test accuracy", "test loss", "spread of client updates",
        ]  # fmt: skip
        assert found.tables[0].rows[0] == ("test accuracy", "0.500")
        assert len(found.tables) == 1, "nothing is tested of one number"
        assert found.to_png().startswith(b"\x89PNG")


def test_run_without_metrics_has_a_report(tmp_path: Path) -> None:
    with Store(tmp_path / "fedsim.db") as store:
        store.write([started("a")])
        found = build_report(store, store.runs())
        assert not found.draw_pictures()
        assert "toy" in found.to_html()
        assert found.to_png().startswith(b"\x89PNG")


def test_shared_participation_is_drawn_once(report: Report) -> None:
    same = report.draw_pictures().get("Participation")
    report.store.write([RoundDone(run="fedstale-0.5-1", round=1, values={}, vectors={"participants": np.array([3])})])
    other = Report(report.store, report.rows, report.title).draw_pictures().get("Participation")
    assert same is not None
    assert other is not None
    heights = [int.from_bytes(picture[20:24], "big") for picture in (same, other)]
    assert heights[1] // 2 == heights[0]


def test_figure_of_runs_without_metrics_is_rejected(tmp_path: Path) -> None:
    with Store(tmp_path / "fedsim.db") as store:
        store.write([started("a")])
        with pytest.raises(ScenarioError, match="no metrics"):
            build_report(store, store.runs()).to_vector_figure("pdf")
