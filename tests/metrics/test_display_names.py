"""Terminal, reports, figures, dashboard and docs all take a metric's label from its registration."""

import io
import re
from pathlib import Path

import pytest
from rich.console import Console

from fedsim.analysis.views.dashboard import Drawing
from fedsim.cli import main
from fedsim.metrics import METRICS, Evaluated, RunEnded
from fedsim.metrics.registry import MAIN_METRICS, get_display_name
from fedsim.metrics.sinks.console import ConsoleSink
from fedsim.service.pages import build_run_page
from fedsim.store.database import Store
from tests.metrics.conftest import done, started
from tests.service.conftest import run_started

ROOT = Path(__file__).parents[2]
FINAL = {"test_accuracy": 0.875, "test_loss": 0.5, "distance": 2.0}


def test_display_names_are_unique() -> None:
    labels = [metric.display_name for metric in METRICS.values()]
    assert len(set(labels)) == len(labels)


def test_console_uses_display_names() -> None:
    file = io.StringIO()
    sink = ConsoleSink(Console(file=file, width=200))
    sink.write([started(), done(1, cohort_size=7.0, train_loss=0.25), Evaluated(run="a", round=1, values=FINAL)])
    progress = file.getvalue()
    sink.write([RunEnded(run="a", status="completed", summary={"final": FINAL})])
    assert all(
        get_display_name(name) in progress for name in ("cohort_size", "train_loss", "test_loss", "test_accuracy")
    )
    assert all(f"  {get_display_name(name)}" in file.getvalue().removeprefix(progress) for name in FINAL)


def test_run_list_header_uses_display_names(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    with Store(tmp_path / "fedsim.db") as store:
        store.write([started(), RunEnded(run="a", status="completed", summary={"final": FINAL})])
    assert main(["runs", "--store", str(tmp_path)]) == 0
    head = re.split(r"  +", capsys.readouterr().out.splitlines()[0].strip())
    assert head[-2:] == [get_display_name("test_accuracy"), get_display_name("test_loss")]


def test_dashboard_uses_display_names(tmp_path: Path) -> None:
    with Store(tmp_path / "fedsim.db") as store:
        store.write([run_started("a"), Evaluated(run="a", round=0, values=FINAL)])
        charts = build_run_page(store, "a", Drawing())["charts"]
    assert [chart["title"] for chart in charts] == [*map(get_display_name, FINAL)]


def test_reference_page_uses_display_names() -> None:
    page = (ROOT / "docs" / "reference/metrics.md").read_text(encoding="utf-8")
    rows = dict(re.findall(r"^\| `([a-z0-9_]+)` \| ([^|]+) \|", page, re.MULTILINE))
    assert rows == {name: get_display_name(name) for name in rows}
    assert {*MAIN_METRICS} <= rows.keys()
