"""With a target, a study ends with the cost of reaching it. A sentence says what its seeds decide."""

import re
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
import yaml
from playwright.sync_api import expect
from scipy import stats

from fedsim.analysis.comparison import Comparison
from fedsim.analysis.results.compared import ComparedRun
from fedsim.analysis.results.target import TargetMetricValue
from fedsim.analysis.run_result import RunResult
from fedsim.analysis.views.comparison import build_answer
from fedsim.analysis.views.target import build_target_table
from fedsim.store.database import Store
from tests.engine.matrix import full_except
from tests.service.conftest import listening
from tests.service.test_page import BUSY_MS, browser, tab  # noqa: F401
from tests.views.studies import study
from tests.views.test_caveats import compare

TIMED = {"rounds": 8, "evaluate": {"every": 2}, "devices": {"steps_per_s": {"law": "two_level", "high": 10, "low": 3}}}
BUFFERED = {
    "name": "FedBuff",
    "strategy": "fedbuff",
    "server": {"kind": "buffered", "buffer": 2, "concurrency": 3},
    "participation": {"kind": "full"},
}
METHODS = {"compare": ["fedavg", {"name": "gossip", "preset": "churn", "label": "Gossip"}, BUFFERED], "seeds": 2}
STOP = {"stop": {"metric": "test_accuracy", "target": 0.4}}
RATES = {"client.lr": [0.0001, 0.5]}


@pytest.fixture(autouse=True)
def _work_in_an_empty_folder(tmp_path, monkeypatch, quick_studies):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("fedsim.analysis.render.figures.render_panels_png", lambda *_: b"")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("command", "keys", "options"),
    full_except(
        [
            ("compare", METHODS | {"across": RATES}, ["--target=test_accuracy=0.4"]),
            ("compare", METHODS | STOP, []),
            ("sweep", STOP | {"sweep": RATES | {"seed": [1, 2]}}, []),
        ],
        0,
        2,
    ),
)
def test_the_costs_equal_a_calculation_from_the_rounds(command, keys, options):
    printed = study(command, TIMED | keys, *options, "--quiet")
    costs = pd.read_csv("out/target.csv")
    files = [*Path("out").glob("*/rounds.csv")]
    assert [*costs][:7] == ["setting", "method", "seed", "reached", "rounds", "virtual_s", "bytes"]
    assert len(costs) == len(files)
    assert costs.groupby("method").reached.any().all()
    for file in files:
        scenario = yaml.safe_load(next(file.parent.glob("scenario*.yaml")).read_text())
        method = scenario["strategy"]["name"]
        rounds = pd.read_csv(file)
        rounds["bytes"] = (rounds.bytes_up if method == "gossip" else rounds.bytes_up + rounds.bytes_down).cumsum()
        hits = rounds[rounds.test_accuracy >= 0.4][["round", "virtual_s", "bytes"]]
        in_setting = costs.setting.isna() | (costs.setting == f"client.lr={scenario['client']['lr']}")
        (row,) = costs[
            in_setting & (costs.method.str.lower() == method) & (costs.seed == scenario["seed"])
        ].itertuples()
        assert row.reached == bool(len(hits))
        np.testing.assert_allclose(row[5:8], hits.iloc[0] if len(hits) else np.nan, rtol=1e-12)
    assert len(re.findall(r" [012]/2 ", printed.partition("Cost of reaching")[2])) == len(files) / 2
    assert max(map(len, printed.splitlines())) <= 100
    assert "<img" in Path("out/target.html").read_text()


def tabulate(*, has_clock, **methods):
    """Each method has its seconds and MB per round, and then the round in which each seed reaches the target."""
    rounds = np.arange(1, 10)
    entries = []
    for label, (seconds, megabytes, *firsts) in methods.items():
        for seed, first in enumerate(firsts):
            curves = {"test_loss": (rounds, 1.0 * (rounds < first))}
            if megabytes:
                curves["bytes_up"] = (rounds, np.full(9, 1e6 * megabytes))
            if has_clock:
                curves["virtual_s"] = (rounds, seconds * rounds)
            outcome = RunResult(Path("none"), "completed", {"status": "completed"}, curves=curves)
            entries.append(ComparedRun(label, seed, outcome))
    target = TargetMetricValue("test_loss", 0.5)
    comparison = Comparison("toy", Path(), dict.fromkeys(methods), "a", (0, 1, 2), tuple(entries), target)
    return build_target_table(comparison._costs).rows


def test_the_soonest_comes_first_and_a_miss_counts_as_infinite():
    methods = {
        "a": (1, 1, 1, 99, 99),
        "b": (9, 1, 1, 2, 99),
        "c": (1, 5, 3, 4, 8),
        "d": (2, 9, 3, 3, 3),
        "e": (1, 0, 5, 5, 5),
    }
    assert tabulate(has_clock=True, **methods) == (
        ("c", "3/3", "4", "4.00", "20.0", "*"),
        ("e", "3/3", "5", "5.00", "–", ""),
        ("d", "3/3", "3", "6.00", "27.0", ""),
        ("b", "2/3", "2", "18.0", "2.00", "*"),
        ("a", "1/3", "not reached", "–", "–", ""),
    )
    assert [row[0] + row[-1] for row in tabulate(has_clock=False, **methods)] == ["b*", "d", "c", "e", "a"]


def test_the_verdict_uses_intervals_that_hold_together():
    base = (0.8, 0.8, 0.8)
    narrowly = (0.82, 0.83, 0.84)
    clearly = (0.70, 0.71, 0.705)
    assert "better" in build_answer(compare(a=base, b=narrowly)).notes[0]
    assert "worse" in build_answer(compare("test_loss", a=base, b=narrowly)).notes[0]
    assert "No method" in build_answer(compare(a=base, b=narrowly, c=base)).notes[0]
    answer = build_answer(compare(a=base, b=narrowly, c=clearly))
    low, high = stats.ttest_rel(clearly, base).confidence_interval(0.975)
    assert f"[{low:.3f}, {high:.3f}]" in answer.rows[2][2]
    assert "is worse" in answer.notes[0]
    assert "better than" not in answer.notes[0]


@pytest.mark.slow
@pytest.mark.browser
def test_the_dashboard_plots_the_study_s_target_and_takes_another(tab):  # noqa: F811
    page, problems = tab
    study("compare", TIMED | {"across": RATES}, "--seeds=1", "--target=test_accuracy=0.4")
    with Store("fedsim.db") as store, listening(store) as address:
        page.goto(f"{address}/#/compare?{'&'.join(f'run={row.run}' for row in store.runs())}")
        points = page.locator("#target .scatterlayer .point")
        expect(points).to_have_count(1, timeout=BUSY_MS)
        expect(page.locator("#costs tbody tr").last).to_contain_text("not reached")
        page.locator("#choose-target").fill("test_loss=9")
        page.keyboard.press("Enter")
        expect(points).to_have_count(2, timeout=BUSY_MS)
        assert problems == []
        page.locator("#choose-target").fill("<b>=1")
        page.keyboard.press("Enter")
        expect(page.locator("#target")).to_contain_text("no metric <b>", timeout=BUSY_MS)
        page.goto("about:blank")
