"""The dashboard's first page shows a study's tuning from its first trial."""

import json
import time
from itertools import product
from pathlib import Path

import httpx
import pytest
from axe_playwright_python.sync_playwright import Axe
from playwright.sync_api import expect

from fedsim.analysis.results.search_maps import MapAxis, MapCell, SearchMap, TuningBoard, write_board
from fedsim.run_folder.discovery import EMPTY_PLAN
from tests.service.conftest import run_started
from tests.service.test_page import SCRIPT, browser, page, shoot, tab  # noqa: F401
from tests.study.test_watching import in_empty_folder, run_study  # noqa: F401


@pytest.fixture
def client(address):
    """The usual client needs an event loop of its own, which the browser's rules out."""
    with httpx.Client(base_url=address, timeout=120) as opened:
        yield opened


def send_study(client, tmp_path, board, folder="/home/ada/study"):
    """Send a plan as a study on another machine does."""
    text = EMPTY_PLAN
    if board is not None:
        write_board(tmp_path, board)
        text = (tmp_path / ".plan.json").read_text()
    assert client.post("/api/plans", json={"folder": folder, "text": text}).status_code == 200


def build_board(methods=7, side=12, updated=None):
    cells = [
        MapCell(x, y, f"client.lr={x}", f"0.{x + y:03}", (x + y) / (2 * side), runs=(f"run{x}-{y}",))
        for x, y in product(range(side), repeat=2)
    ]
    cells[:3] = (
        MapCell(0, 0, "a", pending=("now",)),
        MapCell(0, 1, "b", pending=("later",)),
        MapCell(0, 2, "c", has_failed=True),
    )
    axis = MapAxis("client.lr", tuple(map(str, range(side))))
    searches = (
        SearchMap(f"{SCRIPT} {k}", side**2 - 2, side**2, x=axis, y=axis, cells=(*cells,)) for k in range(methods)
    )
    return TuningBoard("study", "running", updated or time.time(), (*searches,))


def start_trial(store, name="now"):
    store.write([run_started(name, folder=f"/home/ada/study/tuning/{name}", wall_time=time.time())])


def test_a_study_without_maps_or_with_damaged_ones_is_listed(client, store, tmp_path):
    send_study(client, tmp_path, None)
    start_trial(store)
    listed = [{"id": None, "study": "study", "state": "unknown"}]
    assert client.get("/api/tuning").json() == listed
    damaged = json.dumps(json.loads(EMPTY_PLAN) | {"tuning": {"searches": 3}})
    client.post("/api/plans", json={"folder": "/home/ada/study", "text": damaged})
    assert client.get("/api/tuning").json() == listed
    assert client.get("/api/tuning/unknown").status_code == 404


def test_a_silent_study_is_lost_unless_a_trial_is_running(client, store, tmp_path):
    send_study(client, tmp_path, build_board(1, 3, updated=1.0))
    store.write([run_started("old", folder="/home/ada/study/tuning/old", wall_time=1.0)])
    with store.write_transaction() as connection:
        connection.exec_driver_sql("UPDATE runs SET status = 'completed'")
    assert client.get("/api/tuning").json()[0]["state"] == "lost"
    start_trial(store)
    (study,) = client.get("/api/tuning").json()
    assert study["state"] == "running"
    cells = client.get(f"/api/tuning/{study['id']}").json()["searches"][0]["cells"]
    assert [cell["running"] for cell in cells[:3]] == ["now", None, None]


@pytest.mark.browser
@pytest.mark.slow
@pytest.mark.usefixtures("quick_studies")
def test_the_first_page_follows_a_study_from_its_first_trial(store, address, page, shoot, monkeypatch):  # noqa: F811
    monkeypatch.chdir(Path(store.url.database).parent)
    scored = page.locator("#tuning-maps a.cell:not(.running)")
    ended = []

    # The study waits while this looks at the page.
    def look(run):
        ended.append(run)
        if len(ended) == 1:
            page.goto(address)
            page.evaluate("window.isSameDocument = true")
            expect(page.locator("#tuning-maps h3")).to_have_text(["FedAvg", "FedVARP"])
            expect(scored).to_have_count(1)
            expect(page.locator("main")).not_to_contain_text("No runs yet")
        elif len(ended) == 3:
            expect(scored).to_have_count(3)
            shoot("tuning")
            assert page.evaluate("window.isSameDocument")
            page.locator(".map a.leader").first.click()
            expect(page.locator("h1")).to_contain_text("client.lr=")
            page.go_back()

    run_study(look)
    expect(page.locator(".overview .plot").first).to_be_visible()
    expect(page.locator("#tuning-maps .map")).to_have_count(0)
    expect(page.locator("#counts")).to_contain_text("2 runs")
    page.get_by_role("link", name="Tuning of study").click()
    expect(page.locator(".map .leader")).to_have_count(2)
    expect(page.locator(".map").first).to_contain_text("margin 0.")


@pytest.mark.browser
@pytest.mark.slow
def test_seven_methods_with_a_thousand_trials(client, store, tmp_path, address, page, shoot):  # noqa: F811
    send_study(client, tmp_path, build_board())
    start_trial(store)
    page.goto(address)
    expect(page.locator(".map .cell")).to_have_count(7 * 144)
    for state in ("running", "waiting", "failed"):
        expect(page.locator(f".map .cell.{state}")).to_have_count(7)
    expect(page.locator(".map a.running").first).to_have_attribute("href", "#/runs/now")
    expect(page.locator(".map h3").first).to_have_text(f"{SCRIPT} 0")
    shoot("thousand-trials")
    hints = page.locator(".map .scroll-hint:visible")
    for width, count in ((1280, 0), (390, 7)):
        page.set_viewport_size({"width": width, "height": 844})
        expect(hints).to_have_count(count)
    shoot("thousand-trials")


@pytest.mark.browser
@pytest.mark.slow
@pytest.mark.parametrize("scheme", ["light", "dark"])
def test_the_maps_are_accessible(scheme, client, store, tmp_path, address, page):  # noqa: F811
    send_study(client, tmp_path, build_board(2, 4))
    start_trial(store)
    page.emulate_media(color_scheme=scheme)
    page.goto(address)
    expect(page.locator(".map")).to_have_count(2)
    found = Axe().run(page)
    assert found.violations_count == 0, found.generate_report()
