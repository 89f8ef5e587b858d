"""A study beside single runs on the dashboard: whole charts and numbers, marked runs, and exports that match."""

import csv
import os
import random
import re
import shutil
from dataclasses import replace
from html import unescape
from itertools import product
from pathlib import Path

import httpx
import numpy as np
import pytest
from playwright.sync_api import expect

import fedsim
from fedsim.cli import main
from fedsim.metrics import Evaluated, RunEnded
from fedsim.run_folder.discovery import EMPTY_PLAN
from fedsim.store import tags
from fedsim.store.database import Store
from tests.service.conftest import listening, run_started
from tests.service.test_page import FITS, PHONE, browser, page, shoot, tab
from tests.service.test_tuning_page import client
from tests.views.studies import BASE

__all__ = ["browser", "client", "page", "shoot", "tab"]

pytestmark = pytest.mark.slow

METHODS = ["FedAvg", "FedVARP", "FedStale-recent (β = 0.3)"]
STUDY = BASE | {
    "rounds": 20,
    "evaluate": {"every": 2},
    "participation": {"kind": "bernoulli", "probabilities": 0.6},
    "compare": ["fedavg", "fedvarp", {"name": "fedstale_recent", "beta": 0.3}],
    "tune": {"grid": {"client.lr": [1e-5, 0.3]}, "seeds": 1},
}
SINGLES = {
    "rare": {
        "participation": {"kind": "bernoulli", "probabilities": 0.15},
        "faults": {"crash": 0.2},
        "on_client_error": "drop",
    },
    "exploding": {"client__lr": 1e6, "model": {"name": "linear"}},
    "tiny": {"client__lr": 1.5e-7, "rounds": 50},
    "gossip": {"strategy": {"name": "gossip", "preset": "churn"}},
}
"""The variance of `rare` is unreliable, and the newest run has none."""
NUM_SEEDS = 10
"""Of the three methods in the store `seeds`."""
VARIANCE = "metric:sampling_variance"

# The faults of the page as it stands. A chart may still be catching up with its card.
FAULTS = r"""() => {
    const faults = [];
    for (const plot of document.querySelectorAll(".panel .plot")) {
        if (!plot.checkVisibility()) continue;
        const nodes = [plot.parentNode, plot, plot.querySelector(".main-svg")];
        const [card, own, drawn] = nodes.map((node) => node?.getBoundingClientRect());
        const isWhole = drawn && Math.abs(drawn.width - own.width) <= 1 && Math.abs(drawn.height - own.height) <= 1;
        const isInside = isWhole && drawn.left >= card.left && drawn.right <= card.right && drawn.bottom <= card.bottom;
        if (!isInside) faults.push(plot.ariaLabel);
    }
    const texts = document.createTreeWalker(document.querySelector("main"), NodeFilter.SHOW_TEXT);
    while (texts.nextNode()) {
        const node = texts.currentNode;
        if (node.parentElement.closest("svg, pre, select, .mono") || !node.parentElement.checkVisibility()) continue;
        // The digits in a name or a path, as in "pytest-26", are no number.
        for (const { 0: number, index } of node.data.matchAll(/(?<![\w/.-])-?\d+([.,]\d+)*(e[-+]\d+)?\b/g)) {
            const range = new Range();
            range.setStart(node, index);
            range.setEnd(node, index + number.length);
            if (new Set([...range.getClientRects()].map((box) => box.top)).size > 1) faults.push(`${number} wraps`);
        }
    }
    for (const heading of document.querySelectorAll(".runs th button")) {
        if (heading.scrollWidth > heading.clientWidth + 1) faults.push(`${heading.textContent} overflows`);
    }
    for (const button of document.querySelectorAll("button:enabled")) {
        if (!button.checkVisibility()) continue;
        button.scrollIntoView({ block: "center", inline: "center" });
        const { x, y, width, height } = button.getBoundingClientRect();
        const top = document.elementFromPoint(x + width / 2, y + height / 2);
        if (!button.contains(top)) faults.push(`${button.textContent} is covered`);
    }
    return faults;
}"""
CONTROLS = """main :is(button:enabled, input[type=checkbox], input[type=range], select, summary, a[href^='#']),
    header.top :is(a, button)"""
# Plotly draws the PNG from this SVG.
KEEP_PICTURE = """() => {
    const download = Plotly.downloadImage;
    Plotly.downloadImage = async (figure, options) => {
        Plotly.downloadImage = download;
        const svg = decodeURIComponent(await Plotly.toImage(figure, { ...options, format: "svg" }));
        window.picture = { svg, data: figure.data };
        return download(figure, options);
    };
}"""


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    folder = tmp_path_factory.mktemp("layout")
    with pytest.MonkeyPatch.context() as patch:
        for name in ("render_panels_png", "draw_tuning", "figures.render_vector_figure"):
            patch.setattr(f"fedsim.analysis.comparison_files.{name}", lambda *_: b"")
        fedsim.compare(STUDY, seeds=3, out=folder / "study", parallel=1)
    single = {key: value for key, value in STUDY.items() if key not in ("compare", "tune")}
    for name, keys in SINGLES.items():
        fedsim.run(single | {"name": name}, out=folder / name, **keys)
    return folder


@pytest.fixture(scope="module")
def database(folder):
    with Store(folder / "fedsim.db", busy_s=10.0) as store:
        tags.add_tag(store, [row.run for row in store.runs() if row.name == "tiny"], "slow", "as in the paper")
        yield store


@pytest.fixture(scope="module")
def site(database):
    with listening(database) as address:
        yield address


def write_curve(store, run, accuracies, *, losses=None, step=1, status="completed", **about):
    losses = losses or [1 - accuracy for accuracy in accuracies]
    points = enumerate(zip(accuracies, losses, strict=True))
    events = [Evaluated(run=run, round=step * k, values={"test_accuracy": a, "test_loss": b}) for k, (a, b) in points]
    store.write([run_started(run, **about), *events])
    with store.write_transaction() as connection:
        connection.exec_driver_sql("UPDATE runs SET round = ? WHERE run = ?", (events[-1].round, run))
    if status != "running":
        store.write([RunEnded(run=run, status=status, summary={"final": events[-1].values})])


@pytest.fixture(scope="module")
def seeds(tmp_path_factory):
    """The address of a service, and its runs' accuracies. FedVARP collapses on seed 2."""
    rng = np.random.default_rng(0)
    curves = {}
    with Store(tmp_path_factory.mktemp("seeds") / "fedsim.db", busy_s=10.0) as store, listening(store) as address:
        for (k, method), seed in product(enumerate(("fedavg", "fedau", "fedvarp")), range(NUM_SEEDS)):
            curve = 0.96 - 0.03 * k - (0.86 - 0.03 * k) * np.exp(-np.arange(21) / 4) + rng.normal(0, 0.005, 21)
            if (method, seed) == ("fedvarp", 2):
                curve[-3:] = 0.6
            curves[f"{method}-{seed}"] = curve
            write_curve(store, f"{method}-{seed}", curve.tolist(), strategy=method, seed=seed, wall_time=k)
        yield address, curves


def ask(address, path, **query):
    return httpx.get(f"{address}/api/{path}", params=query, timeout=120).json()


def list_study(database):
    return [row.run for row in sorted(database.runs(), key=lambda row: row.started) if ": " in row.name]


def link_comparison(address, ids, query=""):
    return f"{address}/#/compare?{query}&{'&'.join(f'run={run}' for run in ids)}"


def settle(page, steps=()):
    """Wait until the page has no faults, and fail with those that stay."""
    for _ in range(100):
        if not (faults := page.evaluate(FAULTS)):
            break
        page.wait_for_timeout(200)
    assert (faults, page.evaluate(FITS)) == ([], True), (page.url, steps)


def export(page, card, name):
    """Return the rows of a card's CSV file, and the traces and the texts by class of its picture."""
    page.evaluate(KEEP_PICTURE)
    with page.expect_download() as download:
        card.get_by_role("button", name="PNG").click()
    assert Path(download.value.path()).read_bytes().startswith(b"\x89PNG")
    if pictures := os.environ.get("FEDSIM_TEST_SCREENSHOTS"):
        download.value.save_as(Path(pictures, f"export-{name}.png"))
    picture = page.evaluate("window.picture")
    texts = {}
    for kind in ("ytick", "legendtext", "gtitle", "gtitle-subtitle", "ytitle"):
        found = re.findall(rf'class="{kind}"[^<>]*>(.*?)</text>', picture["svg"])
        texts[kind] = [" ".join(unescape(re.sub("<[^>]*>", " ", text)).split()) for text in found]
    rows = []
    if card.get_by_role("button", name="CSV").count():
        with page.expect_download() as download:
            card.get_by_role("button", name="CSV").click()
        rows = [*csv.DictReader(Path(download.value.path()).read_text("utf-8").splitlines())]
    return rows, picture["data"], texts


@pytest.mark.browser
def test_charts_follow_their_cards(site, database, page, shoot):
    page.goto(link_comparison(site, list_study(database)))
    page.wait_for_selector(".scatterlayer .trace")
    for count in (2, 1):
        page.get_by_role("button", name="Metrics").click()
        page.get_by_role("checkbox", name="sampling variance").click()
        page.keyboard.press("Escape")
        expect(page.locator(".compared .main-svg:first-child")).to_have_count(count)
        settle(page)
        shoot(f"cards-{count}")
    page.set_viewport_size({"width": 800, "height": 600})
    settle(page)


def take_step(page, rng):
    """Use a control at random, and return its name. Most pages have more links than other controls."""
    kind = rng.choices(["button, input, select, summary", "a", ".primary, .menu > button"], [6, 1, 3])[0]
    controls = page.locator(CONTROLS).filter(visible=True)
    usable = "(all, kind) => all.flatMap((one, k) => one.matches(kind) && !/^Download/.test(one.title) ? [k] : [])"
    control = controls.nth(rng.choice(controls.evaluate_all(usable, kind) or [0]))
    describe = "one => [one.type, one.ariaLabel ?? one.textContent, one.options?.length, one.matches('.menu > *')]"
    kind, name, options, is_menu = control.evaluate(describe)
    if options:
        control.select_option(index=rng.randrange(options))
    elif kind == "range":
        control.press(rng.choice(["Home", "ArrowRight", "End"]))
    else:
        control.click()
    if is_menu:
        boxes = page.locator(".menu-panel:visible [type=checkbox]")
        for _ in range(2 if boxes.count() else 0):
            boxes.nth(rng.randrange(boxes.count())).click()
        page.keyboard.press("Escape")
    return name[:40]


@pytest.mark.browser
@pytest.mark.parametrize("count", [15, pytest.param(200, marks=pytest.mark.full)])
def test_a_random_walk_leaves_every_page_whole(count, site, database, page, shoot):
    rng = random.Random(0)
    starts = [link_comparison(site, list_study(database)), f"{site}/#/"]
    page.goto(starts[1])
    # Count the requests that are under way, since a step is over only when its answers are drawn.
    page.evaluate("""() => {
        if ("pending" in window) return;
        const request = window.fetch.bind(window);
        window.pending = 0;
        const end = () => setTimeout(() => window.pending--, 60);
        window.fetch = (...all) => (window.pending++, request(...all).finally(end));
    }""")
    steps = []
    for number in range(count):
        if number % 25 in (0, 8):
            page.evaluate("address => location.href = address", starts[number % 25 == 0])
        else:
            steps.append(take_step(page, rng))
        page.wait_for_function("() => window.pending === 0 && !/Loading/.test(document.body.innerText)")
        settle(page, steps[-5:])
    shoot("walk")


@pytest.mark.browser
@pytest.mark.parametrize("page", [{"width": 1280, "height": 860}], indirect=True, ids=["1280"])
@pytest.mark.parametrize(
    ("is_log", "window", "is_apart"),
    [
        pytest.param(*options, marks=[] if options in ((0, 1, 0), (1, 5, 1)) else pytest.mark.full)
        for options in product((0, 1), (1, 5), (0, 1))
    ],
)
def test_the_page_the_picture_and_the_table_agree(is_log, window, is_apart, seeds, page):
    address, curves = seeds
    page.goto(link_comparison(address, curves, f"smooth={window}&seeds={'apart' if is_apart else ''}"))
    card = page.locator(".compared .panel")
    expect(card.locator(".scatterlayer .trace")).to_have_count(3 * NUM_SEEDS if is_apart else 6)
    if is_log:
        card.get_by_role("button", name="log").click()
        page.wait_for_function("() => document.querySelector('.plot').layout.yaxis.type === 'log'")
    rows, traces, texts = export(page, card, f"log{is_log}-window{window}-apart{is_apart}")

    raw = 100 * np.array([*curves.values()])
    smoothed = np.array([raw[:, max(min(k, 1), k - window + 1) : k + 1].mean(axis=1) for k in range(21)]).T
    expected = smoothed if is_apart else smoothed.reshape(3, NUM_SEEDS, -1).mean(axis=1)
    (column,) = (name for name in rows[0] if name.startswith("test accuracy (%)"))
    assert ("5-round mean" in column) == (window > 1)
    np.testing.assert_allclose([float(row[column]) for row in rows], expected.ravel())
    for drawn in (card.locator(".plot").evaluate("plot => plot.data"), traces):
        np.testing.assert_allclose([one["y"] for one in drawn if len(one["y"]) == 21], expected)

    methods = ["FedAvg", "FedAU", "FedVARP"]
    assert page.locator(".chips a").all_inner_texts() == texts["legendtext"] == methods
    assert [*dict.fromkeys(row["method"] for row in rows)] == methods
    assert texts["ytitle"] == ["test accuracy (%)"]
    for ticks in (card.locator(".ytick").all_text_contents(), texts["ytick"]):
        assert all(tick.endswith("%") for tick in ticks)
        assert 50 <= max(float(tick[:-1]) for tick in ticks) <= 100
    caption = card.locator(".hint").inner_text()
    assert "collapsed on seed 2 (60.0 %" in caption
    assert [rows[0]["caption"]] == texts["gtitle-subtitle"] == [caption]


@pytest.mark.browser
def test_the_first_pages_charts_name_their_methods_and_their_run(site, database, page, shoot):
    page.goto(f"{site}/#/?{'&'.join(f'pick={run}' for run in list_study(database))}")
    variance, participation = (page.locator(f"section[aria-label='{name}']") for name in ("Variance", "Participation"))
    expect(variance.locator(".key li")).to_have_count(3)
    settle(page)
    names = variance.locator(".key li").all_inner_texts()
    assert names == METHODS
    assert export(page, variance, "variance")[2]["legendtext"] == names
    assert export(page, participation, "participation")[2]["gtitle"] == ["Participation: FedAvg, seed 0"]
    shoot("first")


@pytest.mark.browser
def test_a_collapsed_seed_is_marked_in_the_list_and_on_its_page(seeds, page, shoot):
    address, _ = seeds
    page.goto(f"{address}/#/?charts=off")
    expect(page.locator("tr[data-group]", has_text="FedVARP").locator(".state")).to_have_text(
        ["9 completed", "1 collapsed"]
    )
    expect(page.locator(".remarks li")).to_have_text(re.compile("FedVARP, seed 2: .* 60.0 %"))
    # A filter that hides the other seeds changes nothing.
    page.goto(f"{address}/#/?charts=off&where=seed=2")
    expect(page.locator(".state")).to_have_text(["collapsed", "completed", "completed"])
    page.goto(f"{address}/#/runs/fedvarp-2")
    expect(page.locator(".title .state")).to_have_text("collapsed")
    expect(page.locator(".ending")).to_contain_text("60.0 %")
    shoot("collapsed")


@pytest.mark.parametrize(
    ("accuracies", "losses", "word"),
    [
        ([0.1, 0.1, 0.1], [2.3, 1e5, 1e6], "exploding"),
        ([0.1, 0.1, 0.1], [2.3, 1e5, 2.3], "not learning"),
        ([0.1, 0.8, 0.1], [2.3, 0.5, 2.4], "collapsed"),
        ([0.1, 0.6, 0.8], [2.3, 1.5, 2.5], None),
        ([0.1, 0.1, 0.15], [2.3, 2.2, 2.1], None),
        ([0.1, 0.1], [2.3, 2.3], None),
    ],
)
def test_a_running_run_is_marked_by_its_own_curve(accuracies, losses, word, store, client):
    write_curve(store, "a", accuracies, losses=losses, step=30, status="running")
    (row,) = client.get("/api/groups").json()["rows"]
    assert row["runs"][0].get("trouble") == client.get("/api/runs/a/charts").json()["trouble"] == word


def test_a_caveat_marks_only_its_own_row(site):
    listed = ask(site, "groups")
    index = [column["key"] for column in listed["columns"]].index(VARIANCE)
    assert "unreliable" not in listed["columns"][index]["title"]
    assert [row["name"] for row in listed["rows"] if row["cells"][index].get("marks")] == ["rare"]
    assert sum("unreliable" in remark for remark in listed["remarks"]) == 1
    chart = ask(site, "groups/charts")["charts"][1]
    assert "unreliable" not in chart["title"]
    assert sum("unreliable" in entry["name"] for entry in chart["legend"]) == 1


@pytest.mark.browser
def test_settings_keep_their_names_and_notes_are_text(site, page, shoot):
    columns = ["strategy", "client.lr", "faults.crash", "on_client_error", "data.partition.alpha", "metric:test_loss"]
    page.goto(f"{site}/#/?charts=off&{'&'.join(f'column={key}' for key in (*columns, VARIANCE))}")
    expect(page.locator("tr", has_text="tiny")).to_contain_text("as in the paper")
    expect(page.locator(".state.troubled")).to_have_text(["not learning", "exploding"])
    settle(page)
    shoot("settings")
    page.set_viewport_size(PHONE)
    settle(page)
    names = "all => all.map(cell => getComputedStyle(cell, '::before').content)"
    cells = page.locator("tbody tr").first.locator(".setting:not(.method)")
    assert cells.evaluate_all(names) == ['"lr"', '"crash"', '"on_client_error"', '"α"']
    shoot("settings")


@pytest.mark.browser
def test_trials_say_how_they_are_scored_and_begin_with_the_chosen_one(site, database, page, shoot):
    page.set_viewport_size(PHONE)
    page.goto(link_comparison(site, list_study(database)))
    page.locator("#tuning summary", has_text="FedVARP").click()
    box = page.get_by_role("region", name="Trials of FedVARP")
    assert box.evaluate("box => box.scrollWidth <= box.clientWidth && box.scrollHeight <= box.clientHeight")
    shoot("trials")
    page.get_by_role("link", name="Compare these trials").click()
    expect(page.locator("#scoring")).to_be_visible()
    expect(page.locator("#choose-baseline option").first).to_contain_text("0.3")


def test_a_trial_with_fewer_seeds_has_none_missing(store, client):
    for run, (rate, seed) in enumerate([(0.1, 0), (0.1, 1), (0.2, 0)]):
        start = run_started(f"t{run}", seed=seed, folder=f"/x/study/tuning/t{run}")
        store.write([replace(start, scenario=f"{start.scenario}client:\n  lr: {rate}\n")])
        store.write([Evaluated(run=start.run, round=1, values={"test_accuracy": 0.5})])
        store.write([RunEnded(run=start.run, status="completed")])
    client.post("/api/plans", json={"folder": "/x/study", "text": EMPTY_PLAN})
    (row,) = client.get("/api/table", params={"run": ["t0", "t1", "t2"]}).json()["rows"]
    assert [cell["note"] for cell in row["cells"]] == ["2 seeds", "1 seed"]


def test_the_verdict_says_that_its_baseline_is_gone(folder, tmp_path):
    shutil.copytree(folder, tmp_path / "copy")
    assert main(["delete", "trial: fedavg", "--folders", "--yes", "--store", str(tmp_path / "copy")]) == 0
    with Store(tmp_path / "copy/fedsim.db") as store, listening(store) as address:
        (verdict,) = ask(address, "verdicts")
    assert re.search("baseline FedAvg .*gone.* FedVARP", verdict["notes"][0])
    assert "seed 0" not in str(verdict["notes"])


def test_a_trial_can_be_tagged(folder):
    with Store(folder / "study/tuning/fedsim.db") as trials:
        run = trials.runs()[0].run
        assert main(["tag", run[:10], "odd", "--store", str(folder)]) == 0
        assert tags.read_tags(trials) == {run: {"odd": ""}}


def test_an_ending_is_said_once_and_as_text(store, client):
    store.write([run_started("a"), RunEnded(run="a", status="interrupted", summary={"reason": "interrupted after 3"})])
    store.write([run_started("b", seed=2)])
    with store.write_transaction() as connection:
        connection.exec_driver_sql("UPDATE runs SET status = 'lost' WHERE run = 'b'")
    assert client.get("/api/runs/a/charts").json()["ending"] == ["Interrupted after 3"]
    assert "killed" in client.get("/api/runs/b/charts").json()["ending"][0]
    assert "killed" in client.get("/api/groups").json()["remarks"][0]


@pytest.mark.browser
def test_the_last_chip_can_be_removed(seeds, page):
    page.goto(link_comparison(seeds[0], ["fedavg-0"]))
    page.get_by_label("Remove FedAvg").click()
    expect(page.locator("main")).to_contain_text("Nothing to compare yet")


@pytest.mark.browser
def test_a_deleted_run_and_a_bad_filter_are_named(store, address, browser):
    for run in "ab":
        write_curve(store, run, [0.1, 0.9], name=run, strategy=run)
    page = browser.new_page()  # The fixture `page` would fail, because the browser logs these errors.
    page.goto(f"{address}/#/runs/a")
    expect(page.locator(".title .state")).to_have_text("completed")
    assert main(["delete", "a", "--yes", "--store", store.url.database]) == 0
    expect(page.get_by_role("alert")).to_contain_text("no such run")
    expect(page.locator(".state")).to_have_count(0)
    page.goto(f"{address}/#/?charts=off&pick=a&pick=b")
    expect(page.locator("#compare-chosen")).to_have_text("Compare 1 run")
    page.goto(f"{address}/#/?charts=off&where=client.lr<abc")
    expect(page.get_by_role("alert")).to_contain_text("not a number")
    page.get_by_label("Remove client.lr<abc").click()
    expect(page.locator("tr[data-run]")).to_have_count(1)
    page.close()


@pytest.mark.browser
def test_a_report_hides_a_curve_and_follows_the_theme(folder, page, shoot):
    page.goto("about:blank")
    page.set_content((folder / "study/comparison.html").read_text())
    lines = page.locator(".plot").first.locator("[class^=s]:visible > path[style*='fill: none']")
    expect(lines).to_have_count(3)
    shoot("report")
    light = lines.first.evaluate("line => getComputedStyle(line).stroke")
    page.emulate_media(color_scheme="dark")
    expect(lines.first).not_to_have_css("stroke", light)
    page.get_by_role("button", name="FedVARP").click()
    expect(lines).to_have_count(2)
    shoot("report-dark")
