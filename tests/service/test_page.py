"""The dashboard in a browser: live updates, comparisons, dark mode, phones and keyboards, with no console errors."""

import os
import re
import time
from collections.abc import Callable, Iterator
from dataclasses import replace
from itertools import product
from pathlib import Path
from typing import Literal

import numpy as np
import pytest
from axe_playwright_python.sync_playwright import Axe
from playwright.sync_api import Browser, Page, expect, sync_playwright

import fedsim
from fedsim.analysis.report import build_report
from fedsim.metrics import Evaluated, RoundDone, RunEnded, new_run_id
from fedsim.metrics.client_scores import ClientScores
from fedsim.service.access_control import AccessRules
from fedsim.store import tags
from fedsim.store.database import Store
from tests.declared import find_program
from tests.service.conftest import TOKEN, listening, run_started

pytestmark = [pytest.mark.browser, pytest.mark.slow]

OPTIONS = (
    "--headless", "--no-sandbox", "--disable-gpu", "--disable-quic", "--no-first-run",
    "--disable-background-networking", "--disable-component-update", "--disable-sync",
)  # fmt: skip
WIDE, PHONE = {"width": 1280, "height": 860}, {"width": 390, "height": 844}
SCRIPT = "<script>document.title = 'taken over'</script><img src=x onerror=\"document.title='taken over'\">"
CLIENTS = 40
EACH_RUN = "#/?by=run&charts=off"
FITS = "document.documentElement.scrollWidth <= innerWidth"
BUSY_MS = 120_000
"""A busy machine may take its time to load a chart."""


def browser_program() -> str:
    return find_program("chromium")


@pytest.fixture(scope="module")
def browser() -> Iterator[Browser]:
    with sync_playwright() as playwright:
        opened = playwright.chromium.launch(executable_path=browser_program(), args=[*OPTIONS], timeout=BUSY_MS)
        yield opened
        opened.close()


@pytest.fixture(scope="module")
def tab(browser: Browser) -> Iterator[tuple[Page, list[str]]]:
    """A browser tab, and the list of its console errors and external requests.

    The tests share the tab, because loading the chart library takes seconds. A change of the URL's fragment keeps it.
    """
    context = browser.new_context(color_scheme="light")
    opened = context.new_page()
    opened.set_default_timeout(BUSY_MS)
    problems: list[str] = []
    opened.on("console", lambda message: problems.append(message.text) if message.type != "log" else None)
    opened.on("pageerror", lambda error: problems.append(str(error)))
    opened.on("request", lambda request: problems.append(request.url) if not request.url.startswith(LOCAL) else None)
    yield opened, problems
    context.close()


@pytest.fixture(params=[WIDE, pytest.param(PHONE, marks=pytest.mark.full)], ids=["1280", "390"])
def page(request: pytest.FixtureRequest, tab: tuple[Page, list[str]]) -> Iterator[Page]:
    """A page that must not log errors, contact another host, or be wider than its window.

    A test must request `address` before `page`, so that the page is left before the service stops.
    """
    opened, problems = tab
    problems.clear()
    opened.set_viewport_size(request.param)
    opened.emulate_media(color_scheme="light")
    yield opened
    fits = opened.evaluate(FITS)
    if "address" in request.fixturenames:  # This test's own service is about to stop.
        opened.goto("about:blank")
    elif opened.url.startswith("http"):  # Open a page without streams, and forget the selection and the theme.
        opened.evaluate("location.hash = '#/nowhere'; sessionStorage.clear(); localStorage.clear()")
        expect(opened.locator("main")).to_contain_text("no such page")
    assert fits
    assert problems == []


@pytest.fixture(scope="module")
def shared_service(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[str, Store]]:
    """The address and the store of a service with the sample runs. Tests may add runs under new ids."""
    with Store(tmp_path_factory.mktemp("dashboard") / "fedsim.db", busy_s=10.0) as store, listening(store) as address:
        yield address, write_sample_runs(store)


@pytest.fixture
def site(shared_service: tuple[str, Store]) -> str:
    return shared_service[0]


@pytest.fixture
def site_store(shared_service: tuple[str, Store]) -> Store:
    return shared_service[1]


def add_run(store: Store, num_rounds: int, *, detailed: bool = False) -> str:
    """Add an unfinished run, and return its new id."""
    run = new_run_id()
    start = run_started(run, name=f"digits {run}", num_clients=CLIENTS, rounds=120, wall_time=time.time())
    store.write([start, *rounds(run, 1, num_rounds, seed=7, detailed=detailed)])
    return run


expect.set_options(timeout=BUSY_MS)
LOCAL = ("http://127.0.0.1:", "data:", "blob:")


@pytest.fixture
def shoot(page: Page) -> Callable[[str], None]:
    """Return a function that saves a screenshot if the variable FEDSIM_TEST_SCREENSHOTS names a folder."""

    def shoot(name: str) -> None:
        if folder := os.environ.get("FEDSIM_TEST_SCREENSHOTS"):
            width = page.viewport_size["width"] if page.viewport_size else 0
            page.screenshot(path=Path(folder, f"{name}-{width}.png"), full_page=True)

    return shoot


def rounds(
    run: str, first: int, last: int, *, seed: int = 1, gain: float = 1.0, detailed: bool = False
) -> list[RoundDone | Evaluated]:
    """Return the events of noisy learning curves. `detailed` adds metrics, each of which costs a further chart."""
    rng = np.random.default_rng(seed)
    noise = rng.normal(size=(400, 3))
    there = rng.random((400, CLIENTS)) < np.linspace(0.08, 0.45, CLIENTS)
    events: list[RoundDone | Evaluated] = []
    for r in range(first, last + 1):
        clients = np.flatnonzero(there[r])
        loss = 2.3 * np.exp(-r * gain / 30) + 0.15 + 0.04 * noise[r, 0] ** 2
        values = {
            "train_loss": float(loss), "update_variance": float(np.exp(0.4 * noise[r, 1]) / (1 + r / 20)),
            "cohort_size": float(len(clients)), "num_invited": float(len(clients)), "round_s": 0.011,
            "memory_age_mean": 5 + 0.02 * r, "memory_age_max": 12 + 0.1 * r, "train_s": 0.008, "step_s": 0.001,
            "bytes_down": 1e4, "bytes_up": 1e4, "objective_tv": float(0.5 / (1 + r / 40)),
        }  # fmt: skip
        vectors = {"participants": clients}
        if not detailed:
            values, vectors = {name: values[name] for name in ("train_loss", "round_s", "bytes_up")}, {}
        events.append(RoundDone(run=run, round=r, values=values, vectors=vectors))
        if r % 5 == 0 or r == last:
            accuracy = float(0.95 - 0.85 * np.exp(-r * gain / 35) + 0.01 * noise[r, 2])
            held_out = {"test_accuracy": accuracy, "test_loss": float(loss) + 0.1}
            events.append(Evaluated(run=run, round=r, values=held_out))
    return events


@pytest.fixture
def filled(store: Store) -> Store:
    """A store with the sample runs, for tests that count the runs in the list."""
    return write_sample_runs(store)


def write_sample_runs(store: Store) -> Store:
    """Write three finished runs for each of two strategies, and one unfinished run."""
    about = {"num_clients": CLIENTS, "rounds": 120, "wall_time": time.time()}
    for seed in (1, 2, 3):
        for strategy, gain in (("fedavg", 1.0), ("fedstale", 1.5)):
            run = f"{strategy}-{seed}"
            store.write(
                [
                    run_started(
                        run, name=f"digits {strategy}", strategy=strategy, seed=seed, folder=f"/x/pair/{run}", **about
                    )
                ]
            )
            store.write(rounds(run, 1, 120, seed=seed, gain=gain))
            store.write([RunEnded(run=run, status="completed")])
    store.write([run_started("live", name="digits live", strategy="fedvarp", **about), *rounds("live", 1, 60, seed=7)])
    return store


def test_a_new_round_appears_without_reload(
    page: Page, site: str, site_store: Store, shoot: Callable[[str], None]
) -> None:
    run = add_run(site_store, 60, detailed=True)
    page.goto(f"{site}/{EACH_RUN}")
    page.get_by_role("link", name=f"digits {run}").click()
    expect(page.locator("#round")).to_have_text("60")
    page.evaluate("window.stayed = true")
    expect(page.locator("section[aria-label='Test accuracy'] .scatterlayer .trace")).to_have_count(1)
    site_store.write(rounds(run, 61, 75, seed=7, detailed=True))
    expect(page.locator("#round")).to_have_text("75")
    assert page.evaluate("window.stayed")
    last = "document.querySelector(\"section[aria-label='Test accuracy'] .plot\").data[0].x.at(-1)"
    page.wait_for_function(f"() => {last} === 75")
    expect(page.locator("section[aria-label='Participation'] .heatmaplayer image")).to_have_count(1)
    shoot("run")


def test_a_buffered_run_has_more_axes_and_a_distribution_of_staleness(page, site, site_store, shoot):
    run = new_run_id()
    events = rounds(run, 1, 40)
    for event in (one for one in events if isinstance(one, RoundDone)):
        r = event.round
        event.values.update(virtual_s=2.5 * r, cohort_size=10.0, staleness_mean=2.0, staleness_max=3.0 + r % 5)
    summary = {"staleness": {"mean": 2.0, "percentiles": [k**2 // 1400 for k in range(101)]}}
    site_store.write([run_started(run, num_clients=CLIENTS, rounds=40), *events])
    site_store.write([RunEnded(run=run, status="completed", summary=summary)])
    page.goto(f"{site}/#/runs/{run}")
    expect(page.locator("section[aria-label$='at most this staleness'] .scatterlayer .trace")).to_have_count(1)
    last = "document.querySelector(\"section[aria-label='Test accuracy'] .plot\").data[0].x.at(-1)"
    for axis, end in (("updates", 400), ("virtual", 100)):
        page.get_by_label("X axis").select_option(axis)
        page.wait_for_function(f"() => {last} === {end}")
    shoot("buffered")


@pytest.mark.full
def test_a_private_run_shows_what_epsilon_means(page, site, site_store, shoot):
    run = add_run(site_store, 10)
    groups = {"observed": False, "p": [0.1, 0.5, 0.9], "epsilon": [1.0, 2.5, 4.0]}
    privacy = {"delta": 0.001, "unit": "one example", "not_covered": ["stop.metric"], "by_probability": groups}
    spent = [Evaluated(run=run, round=r, values={"dp_epsilon": 0.4 * r, "dp_epsilon_mean": 0.25 * r}) for r in (5, 10)]
    site_store.write([*spent, RunEnded(run=run, status="completed", summary={"privacy": privacy})])
    page.goto(f"{site}/#/runs/{run}")
    expect(page.locator("section[aria-label='Epsilon against p_i'] .scatterlayer .trace")).to_have_count(1)
    for text in ("mean 2.5", "one example", "0.001", "stop.metric"):
        expect(page.locator(".tile", has_text="Epsilon")).to_contain_text(text)
    shoot("private")


@pytest.mark.full
def test_compared_private_runs_show_what_they_spent(page, site, site_store, shoot):
    ids = [add_run(site_store, 10) for _ in range(2)]
    for run in ids:
        privacy = {"kind": "local", "delta": 0.001, "unit": "one client", "neighbors": "replaced", "epsilon": 4.25}
        final = {"dp_epsilon": 4.25}
        ended = RunEnded(run=run, status="completed", summary={"privacy": privacy, "final": final})
        site_store.write([Evaluated(run=run, round=10, values=final), ended])
    page.goto(f"{site}/#/compare?run={ids[0]}&run={ids[1]}")
    expect(page.locator("table", has_text="largest epsilon").first).to_contain_text("4.25")
    expect(page.locator("main")).to_contain_text("delta = 0.001")
    shoot("private-compared")


def test_a_personalized_run_shows_its_clients(page, site, site_store, shoot):
    run = add_run(site_store, 10)
    p = np.linspace(0.05, 0.9, CLIENTS)
    values = {"client": np.full(CLIENTS, 0.7), "personal": 0.5 + p / 2, "last_seen": 0.45 + p / 2}
    counted = dict.fromkeys(values, np.ones(CLIENTS, bool))
    scores = ClientScores("accuracy", np.arange(CLIENTS), values, counted, np.floor(1 / p) - 1, p)
    means = {f"{kind}_accuracy_mean": float(one.mean()) for kind, one in values.items()}
    site_store.write([Evaluated(run=run, round=10, values=means, vectors=scores.to_named_arrays())])
    page.goto(f"{site}/#/runs/{run}")
    for title in ("over clients", "against p_i", "against absence"):
        expect(page.locator(f"section[aria-label='Accuracy {title}'] .scatterlayer .trace")).to_have_count(3)
    expect(page.locator("section[aria-label='Personal accuracy'] .scatterlayer .trace")).to_have_count(1)
    shoot("personal")


def test_a_gossip_run_shows_its_graph(page, site, site_store, shoot):
    run, clients = add_run(site_store, 10), np.arange(CLIENTS)
    accuracy = np.where(clients == 3, np.nan, np.linspace(0.5, 0.9, CLIENTS))
    edges = {"graph_senders": np.tile(clients, 2), "graph_receivers": np.append(clients + 1, clients + 5) % CLIENTS}
    values = {"consensus_distance": 1.0}
    site_store.write([Evaluated(run=run, round=10, values=values, vectors={"node_accuracy": accuracy, **edges})])
    page.goto(f"{site}/#/runs/{run}")
    points = page.locator("section[aria-label='Communication graph'] .scatterlayer .point")
    expect(points).to_have_count(CLIENTS)
    assert len(set(points.evaluate_all("all => all.map((point) => point.style.fill)"))) > CLIENTS / 2
    shoot("gossip")


def test_a_plugins_metric_gets_a_panel(page, site, site_store, shoot):
    run = add_run(site_store, 10)
    site_store.write([Evaluated(run=run, round=r, values={"hits": r / 20}) for r in (5, 10)])
    declared = {"hits": {"title": "backdoor success", "shown_in": ["chart"], "over_rounds": "final"}}
    site_store.write([RunEnded(run=run, status="completed", summary={"declared_metrics": declared})])
    page.goto(f"{site}/#/runs/{run}")
    expect(page.locator("section[aria-label='Backdoor success'] .scatterlayer .trace")).to_have_count(1)
    shoot("plugin")


def test_a_run_that_ends_is_shown_as_ended(page: Page, site: str, site_store: Store) -> None:
    run = add_run(site_store, 0)
    page.goto(f"{site}/#/runs/{run}")
    expect(page.locator(".title .state")).to_have_text("running")
    site_store.write([RunEnded(run=run, status="completed")])
    expect(page.locator(".title .state")).to_have_text("completed")


def test_markup_in_a_name_stays_text(page: Page, site: str, site_store: Store) -> None:
    for run, strategy in (("one", "<b>x</b>"), ("two", "<img src=x onerror=alert(1)>")):
        site_store.write([run_started(run, name=f"{SCRIPT} {run}", strategy=strategy), *rounds(run, 1, 20)])
    for place, sign in (("", "tr[data-run]"), ("runs/one", ".title"), ("compare?run=one&run=two", "#differences")):
        page.goto(f"{site}/#/{place}")
        page.wait_for_selector(sign)
        expect(page.locator("main")).to_contain_text("onerror=")
        if place:
            page.wait_for_selector(".scatterlayer .trace")
        assert page.locator("main script, main img, main b > b").count() == 0
        assert page.title() != "taken over"


def test_two_runs_are_overlaid_and_the_axis_switches(page: Page, site: str, shoot: Callable[[str], None]) -> None:
    page.goto(f"{site}/{EACH_RUN}")
    for strategy in ("fedavg", "fedstale"):
        page.get_by_label(f"Compare digits {strategy}, seed 1").check()
    page.get_by_role("button", name="Compare 2 runs").click()
    plot = page.locator("section[aria-label='Test accuracy'] .plot")
    expect(plot.locator(".scatterlayer .trace")).to_have_count(2)
    expect(plot.locator(".xtitle")).to_have_text("round")
    for axis, title in (("bytes", "bytes exchanged"), ("wall", "training time (s)"), ("round", "round")):
        page.locator("#choose-x").select_option(axis)
        expect(plot.locator(".xtitle")).to_have_text(title)
        expect(plot.locator(".scatterlayer .trace")).to_have_count(2)
    page.locator("#choose-x").select_option("virtual")
    expect(page.locator("section[aria-label='Test accuracy'] .hint")).to_contain_text("choose another")
    page.locator("#choose-x").select_option("bytes")
    page.get_by_role("button", name="log").click()
    page.wait_for_function("() => document.querySelector('.tall .plot').layout.yaxis.type === 'log'")
    expect(page.locator("#differences tbody tr")).to_have_count(2)
    shoot("overlay")


def test_all_runs_give_a_table_for_a_paper(
    address: str, store: Store, page: Page, shoot: Callable[[str], None]
) -> None:
    for run, (strategy, alpha, seed) in enumerate(product(("fedavg", "scaffold"), (0.1, 1.0), (1, 2))):
        text = f"strategy: {{name: {strategy}}}\ndata: {{partition: {{alpha: {alpha}}}}}\n"
        start = replace(run_started(f"r{run}", strategy=strategy, seed=seed, wall_time=float(run)), scenario=text)
        final = (2 + run) / 10 + (seed - 1.5) / 10_000 * (strategy == "scaffold")  # A test needs some spread.
        curve = [Evaluated(run=f"r{run}", round=r, values={"test_accuracy": r * final / 2}) for r in (0, 1, 2)]
        store.write([start, *curve, RunEnded(run=f"r{run}", status="completed")])
    page.goto(f"{address}/#/?charts=off")
    expect(page.locator("td.setting + td.setting")).to_have_text(["1", "0.1"] * 2)
    page.get_by_role("button", name="Select all", exact=True).click()
    expect(page.locator("tr[data-chosen]")).to_have_count(4)
    shoot("settings")
    page.get_by_role("button", name="Compare 8 runs").click()
    expect(page.locator("#results tbody td")).to_have_text(["25.0 ± 7.1", "45.0 ± 7.1", "65.0 ± 7.1*", "85.0 ± 7.1*"])
    expect(page.locator("#differences tbody td").first).to_contain_text("25.0 [")
    expect(page.locator(".chips a").last).to_have_text(re.compile(r"^SCAFFOLD, . = 1$"))
    expect(page.locator(".tall .hint")).to_contain_text("range")
    expect(page.locator(".tall .scatterlayer .trace")).to_have_count(8)
    expect(page.locator(".tall .ytick").last).to_contain_text("%")
    shoot("table")
    with page.expect_download() as download:
        page.get_by_role("button", name="LaTeX").click()
    assert Path(download.value.path()).read_text() == fedsim.table(store.url.database, percent=True, format="latex")
    page.locator("#choose-band").select_option("none")
    expect(page.locator(".tall .scatterlayer .trace")).to_have_count(4)
    page.locator("#choose-spread").select_option("none")
    expect(page.locator("#results tbody td").first).to_have_text("25.0")


def test_seeds_become_a_band_and_differences_are_paired(page: Page, site: str, shoot: Callable[[str], None]) -> None:
    ids = [f"{strategy}-{seed}" for strategy in ("fedavg", "fedstale") for seed in (1, 2, 3)]
    page.goto(f"{site}/#/compare?{'&'.join(f'run={run}' for run in ids)}")
    plot = page.locator("section[aria-label='Test accuracy'] .plot")
    expect(plot.locator(".scatterlayer .trace")).to_have_count(4)  # two bands, two lines
    expect(page.locator("#differences")).to_contain_text("FedStale")
    shoot("compare")
    page.locator("#choose-seeds").uncheck()
    expect(plot.locator(".scatterlayer .trace")).to_have_count(6)
    page.locator("#choose-seeds").check()
    page.get_by_label("Remove FedAvg").click()
    expect(page.locator("#differences tbody tr")).to_have_count(1)


def test_the_page_that_is_left_cannot_undo_a_navigation(page, site):
    page.goto(f"{site}/#/runs/fedavg-1")
    page.wait_for_selector(".scatterlayer .trace")
    # Like a late reply, the change makes the page write its address before the browser reports the navigation.
    leave = "axis => { location.hash = '#/runs/live'; axis.dispatchEvent(new Event('change')); }"
    page.get_by_label("X axis").evaluate(leave)
    expect(page.locator(".title")).to_contain_text("digits live")
    assert "#/runs/live" in page.url


def test_a_live_update_does_not_swallow_a_click(page, site, site_store):
    run = add_run(site_store, 10)
    page.goto(f"{site}/#/compare?run={run}&run=fedstale-1")
    expect(page.locator(".tall .scatterlayer .trace")).to_have_count(2)
    page.get_by_label("Remove FedStale").hover()
    with page.expect_request("**/api/charts?*"):
        page.mouse.down()
    page.wait_for_timeout(1000)  # Time for the update that must not be drawn yet.
    page.mouse.up()
    expect(page.locator(".chips li")).to_have_count(1)


def test_metrics_are_found_added_and_smoothed(page, site, shoot):
    page.goto(f"{site}/#/compare?run=fedavg-1&run=fedstale-1")
    page.get_by_role("button", name="Metrics").click()
    expect(page.locator("legend")).to_have_text(["Learning", "Time", "Traffic"])
    page.keyboard.type("LOSS train")
    expect(page.locator(".checklist :is(legend, label):visible")).to_have_text(["Learning", "train loss"])
    page.get_by_role("checkbox", name="train loss").check()
    expect(page.locator(".compared h2")).to_have_text(["Test accuracy", "Train loss"])
    expect(page.locator("#results tbody td")).to_have_count(4)
    expect(page.locator("[id^=differences]")).to_have_count(2)
    shoot("metrics")
    page.get_by_label("Smoothing").press("End")
    losses = [event.values["train_loss"] for event in rounds("", 71, 120) if isinstance(event, RoundDone)]
    last = "document.querySelectorAll('.plot.js-plotly-plot')[1]?.data[0].y.at(-1)"
    page.wait_for_function(f"() => Math.abs({last} - {np.mean(losses)}) < 1e-12")
    bookmark = page.url
    page.goto(f"{site}/#/nowhere")
    page.goto(bookmark)
    expect(page.locator(".compared .hint")).to_contain_text(["50-round mean"] * 2)


def test_no_axis_of_a_share_passes_100_percent(page, site, site_store):
    run, everyone = add_run(site_store, 0), {"participants": np.arange(CLIENTS)}
    values = {"test_accuracy": 1.0, "isolated_fraction": 0.0, "group_weight.all": 1.0}
    site_store.write([RoundDone(run=run, round=r, values=values, vectors=everyone) for r in range(1, 6)])
    page.goto(f"{site}/#/runs/{run}")
    expect(page.locator(".scatterlayer .trace, .heatmaplayer image")).to_have_count(4)
    expect(page.locator(".colorbar")).to_contain_text("100%")
    ticks = [text for text in page.locator(".plot text").all_text_contents() if text.endswith("%")]
    assert ticks.count("100%") == 4
    assert all(0 <= float(text[:-1]) <= 100 for text in ticks)


def test_dark_mode_is_a_button_and_is_remembered(page: Page, site: str, shoot: Callable[[str], None]) -> None:
    page.goto(f"{site}/#/runs/fedstale-1")
    page.wait_for_selector(".scatterlayer .trace")
    ground = "getComputedStyle(document.body.parentElement).backgroundColor"
    light = page.evaluate(ground)
    page.get_by_role("button", name="Dark mode").click()
    assert page.evaluate(ground) != light
    page.wait_for_function("() => document.querySelector('.plot').layout.paper_bgcolor === '#171c23'")
    shoot("dark")
    second = page.context.new_page()  # A new tab reads the saved theme. Its list of runs needs no chart library.
    second.goto(site, timeout=BUSY_MS)
    expect(second.get_by_role("button", name="Dark mode")).to_have_attribute("aria-pressed", "true")
    second.close()
    page.keyboard.press("d")
    assert page.evaluate(ground) == light


def test_charts_download_as_csv_and_png(page: Page, site: str) -> None:
    page.goto(f"{site}/#/runs/fedavg-1")
    panel = page.locator("section[aria-label='Train loss']")
    expect(panel.locator(".scatterlayer .trace")).to_have_count(1)
    with page.expect_download() as table:
        panel.get_by_role("button", name="CSV").click()
    text = table.value.path().read_text()
    assert text.startswith("method,curve,round,train loss")
    assert len(re.findall('^"FedAvg, seed 1",train loss,', text, re.MULTILINE)) == 120
    with page.expect_download() as picture:
        panel.get_by_role("button", name="PNG").click()
    assert picture.value.path().read_bytes().startswith(b"\x89PNG")


def test_no_page_is_wider_than_a_phone(page: Page, site: str) -> None:
    page.set_viewport_size(PHONE)
    for place, sign in (
        ("", "tr[data-run]"),
        ("runs/live", ".panels .trace"),
        ("compare?run=fedavg-1&run=fedstale-1", ".tall .trace"),
    ):
        page.goto(f"{site}/#/{place}")
        page.wait_for_selector(sign)
        assert page.evaluate(FITS), place


def test_unknown_run_shows_an_error(browser: Browser, site: str) -> None:
    page = browser.new_page()  # The fixture `page` would fail, because the browser logs the 404 as an error.
    page.goto(f"{site}/#/runs/0000000000000000")
    expect(page.get_by_role("alert")).to_contain_text("no such run")
    page.close()


def find_accessibility_problems(page: Page) -> list[str]:
    """Return the serious accessibility problems that axe-core finds on a page, each with its first element."""
    found = Axe().run(page).response["violations"]
    return [
        f"{one['id']}: {one['nodes'][0]['html'][:200]}" for one in found if one["impact"] in ("serious", "critical")
    ]


def test_pages_and_reports_pass_accessibility_checks(page: Page, site: str, site_store: Store) -> None:
    scheme: Literal["light", "dark"] = "light" if page.viewport_size == WIDE else "dark"
    page.emulate_media(color_scheme=scheme)
    written = build_report(
        site_store, [row for row in site_store.runs() if row.name in ("digits fedavg", "digits fedstale")]
    ).to_html()
    for place, there in {
        f"{site}/#/": "tr[data-run]",
        f"{site}/#/runs/live": ".scatterlayer .trace",
        f"{site}/#/compare?run=fedavg-1&run=fedstale-1": "#differences tbody tr",
    }.items():
        page.goto(place)
        page.wait_for_selector(there)
        assert find_accessibility_problems(page) == [], place
    page.goto("about:blank")  # The service's content security policy would block the report's scripts.
    page.set_content(written)
    assert page.evaluate("document.documentElement.dataset.theme") == scheme
    assert find_accessibility_problems(page) == []


def test_a_new_run_appears_in_the_list(address: str, page: Page, filled: Store, shoot: Callable[[str], None]) -> None:
    page.goto(f"{address}/{EACH_RUN}")
    expect(page.locator("tr[data-run]")).to_have_count(7)
    filled.write([run_started("new", name=SCRIPT)])
    expect(page.locator("tr[data-run]")).to_have_count(8)
    expect(page.get_by_role("link", name=SCRIPT)).to_have_count(1)
    tags.add_tag(filled, ["fedavg-1"], "best", "as in the paper")
    tags.add_tag(filled, ["new"], "archived")
    page.reload()
    expect(page.locator("tr[data-run]")).to_have_count(7)
    expect(page.locator("tr[data-run='fedstale-3'] td.setting")).to_have_text(["FedStale", "3", "pair"])
    shoot("list")
    page.locator("#filter").fill("PAPER pair")
    expect(page.locator("tr[data-run]")).to_have_count(1)
    expect(page.locator(".tag")).to_have_text("best")
    page.locator("#filter").fill("")
    page.get_by_label("Status").select_option("archived")
    expect(page.locator("tr[data-run]")).to_have_count(1)


def test_a_wide_row_shows_its_status_and_names_its_method_once(address, page, store, shoot) -> None:
    methods = ["FedAvg", "FedAU", "FedStale (β 0.5, estimated probabilities)", "FedStale (β 0.8, <b>known</b>)"]
    for (number, method), seed in product(enumerate(methods), (1, 2, 3)):
        run = f"r{number}-{seed}"
        about = {"folder": f"/x/comparison-of-methods-{number // 3}/{run}", "num_clients": CLIENTS, "seed": seed}
        start = run_started(run, name=f"first-comparison: {method}", strategy=f"s{number}", rounds=120, **about)
        ended = [RunEnded(run=run, status="completed")] * (seed + number < 6)
        store.write([start, *rounds(run, 1, 20, seed=seed + 3 * number, detailed=True), *ended])
    page.set_viewport_size({"width": 1400, "height": 860})
    page.goto(address)
    expect(page.locator(".runs tbody tr")).to_have_count(4, timeout=BUSY_MS)
    page.wait_for_selector(".scatterlayer .trace", state="attached")
    shoot("wide-rows")
    table = page.locator(".runs")
    assert [table.inner_text().count(method) for method in methods] == [1, 1, 1, 1]
    assert table.evaluate("table => table.scrollWidth <= table.parentNode.clientWidth")


def test_dashboard_works_with_the_keyboard(address: str, page: Page, filled: Store) -> None:
    page.goto(f"{address}/{EACH_RUN}")
    expect(page.locator("tr[data-run]")).to_have_count(7)
    page.keyboard.press("/")
    expect(page.locator("#filter")).to_be_focused()
    page.keyboard.type("live")
    expect(page.locator("tr[data-run]")).to_have_count(1)
    page.locator("tr[data-run] input").focus()
    page.keyboard.press("Space")
    expect(page.get_by_role("button", name="Compare 1 run")).to_be_enabled()
    page.get_by_role("link", name="digits live").focus()
    page.keyboard.press("Enter")
    expect(page.locator("#round")).to_have_text("60")


def test_empty_dashboard_suggests_first_commands(address: str, page: Page, shoot: Callable[[str], None]) -> None:
    page.goto(address)
    expect(page.locator("main")).to_contain_text("No runs yet")
    expect(page.locator("main")).to_contain_text("fedsim new mine")
    shoot("empty")
    page.goto(f"{address}/#/compare")
    expect(page.locator("main")).to_contain_text("Nothing to compare yet")
    page.goto(f"{address}/#/nowhere")
    expect(page.locator("main")).to_contain_text("There is no such page")


def test_login_form_accepts_only_a_valid_token(browser: Browser, filled: Store) -> None:
    with listening(filled, AccessRules(token=TOKEN)) as address:
        page = browser.new_page()
        page.goto(address)
        page.get_by_label("Token").fill("wrong")
        page.get_by_role("button", name="Sign in").click()
        expect(page.get_by_role("alert")).to_contain_text("not valid")
        page.get_by_label("Token").fill(TOKEN)
        page.get_by_role("button", name="Sign in").click()
        expect(page.locator(".runs tbody tr")).to_have_count(3)
        page.close()
