"""The terminal, the report and the run's page show the measurements."""

import pytest
from playwright.sync_api import expect

import fedsim
from fedsim.analysis.report import build_report
from fedsim.store.database import Store
from tests.robust.scenarios import DIGITS
from tests.service.conftest import listening
from tests.service.test_page import browser, page, shoot, tab

__all__ = ["browser", "page", "shoot", "tab"]
pytestmark = pytest.mark.full

KEYS = {"attack": {"kind": "backdoor", "clients": [0]}, "strategy": {"name": "krum", "f": 2}, "evaluate.every": 2}
TITLES = ("attack success rate", "attackers per round", "skipped steps", "share of the weight by availability decile")


@pytest.fixture
def store(write):
    fedsim.run(write(DIGITS, KEYS | {"rounds": 12, "metrics.store": "runs.db"}), out="run", verbose=True)
    with Store("runs.db") as opened:
        yield opened


@pytest.fixture
def address(store):
    with listening(store) as address:
        yield address


def test_terminal_and_report(capsys, store):
    printed = "".join(capsys.readouterr())
    report = build_report(store, store.runs())
    html = report.to_html()
    assert [title for title in TITLES if title not in printed or title not in html] == []
    (plot,) = (panel for panel in report.panels if "decile" in panel.title)
    assert plot.x_axis.startswith("tenth")


@pytest.mark.browser
def test_page(address, page, store, shoot):
    page.goto(f"{address}/#/runs/{store.runs()[0].run}")
    for title in ("Attack success rate", "Attackers", "Skipped steps"):
        expect(page.locator(f"section[aria-label='{title}']")).to_have_count(1)
    tenths = page.locator("section[aria-label='Share of the weight by availability decile']")
    tenths.scroll_into_view_if_needed()
    expect(tenths.locator(".barlayer .point")).to_have_count(10)
    shoot("attack")
