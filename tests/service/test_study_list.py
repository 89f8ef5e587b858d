"""The dashboard's list of a study with 48 runs, through the REST API and in a browser."""

import json
from copy import deepcopy
from dataclasses import replace
from itertools import product

import pytest
import yaml
from playwright.sync_api import expect

from fedsim.analysis.results.run_set import RecordedRun
from fedsim.metrics import RunEnded
from fedsim.scenario.paper_names import flatten_settings
from fedsim.service.app import create_app
from fedsim.store.database import Store
from tests.service.conftest import Client, evaluated, listening, round_done, run_started
from tests.service.test_page import browser, find_accessibility_problems, page, shoot, tab

__all__ = ["browser", "page", "shoot", "tab"]

MARKUP = "<img src=x onerror=alert(1)>&by=#?"
METHODS = ("fedavg", "mifa", "scaffold", "fedvarp")
ACCURACY = "metric:test_accuracy"


@pytest.fixture(scope="module")
def study(tmp_path_factory):
    """The final accuracy grows by 0.01 from run to run, and the last run has diverged."""
    with Store(tmp_path_factory.mktemp("study") / "fedsim.db", busy_s=10.0) as store:
        for number, (path, lr, method, seed) in enumerate(product(("a", MARKUP), (0.1, 2.0), METHODS, (1, 2, 3))):
            run = f"r{number}"
            text = json.dumps({"data": {"path": path}, "client": {"lr": lr}, "strategy": {"name": method}})
            start = run_started(run, name=path, strategy=method, seed=seed, folder=f"/x/paper/{run}", wall_time=number)
            events = [replace(start, scenario=text), evaluated(run, 0, 0.1), evaluated(run, 2, 0.3 + number / 100)]
            events += [round_done(run, r, update_variance=(1 + number) / r) for r in (1, 2)]
            store.write([*events, RunEnded(run=run, status="diverged" if number == 47 else "completed")])
        yield store


@pytest.fixture(scope="module")
def ask(study):
    client = Client(create_app(study), "localhost")
    return lambda path="", **query: client.get(f"/api/groups{path}", params=query)


@pytest.fixture(scope="module")
def site(study):
    with listening(study) as address:
        yield address


@pytest.mark.parametrize(
    ("where", "count"),
    [
        (["client.lr=2.0"], 24),
        (["client.lr<1", "seed>=2"], 16),
        (["strategy=fedavg", "strategy=MIFA"], 24),
        (["strategy!=fedavg", "strategy!=mifa", "status=completed"], 23),
        ([f"data.path={MARKUP}", "study=paper"], 24),
        (["no.such.key=1"], 0),
    ],
)
@pytest.mark.slow
def test_conditions(ask, where, count):
    assert ask(where=where).json()["num_runs"] == count


@pytest.mark.parametrize("value", [[], {}, [1, {"a": []}], {"b": {}}, "two\n  lines: []\n", "long: text " * 30, 1e-5])
def test_settings_parsed_in_pieces_equal_those_of_pyyaml(study, value):
    scenario = {"name": "a", "seed": 1, "client": {"lr": 0.1, "odd": value, "steps": 2}, "last": deepcopy(value)}
    row = replace(*study.runs(["r0"]), scenario=yaml.safe_dump(scenario, sort_keys=False))
    assert RecordedRun(row).settings == {key[1:]: text for key, text in flatten_settings(scenario, "").items()}


def test_a_condition_needs_a_relation(ask):
    assert ask(where="client.lr").status_code == 422


@pytest.mark.parametrize(("by", "mean", "count"), [([], 0.755, 2), (["data.path"], 0.65, 23)])
def test_a_row_and_its_curve_leave_out_a_diverged_run(ask, by, mean, count):
    (row,) = ask(by=by, column=ACCURACY, sort=f"-{ACCURACY}", limit=1).json()["rows"]
    (cell,) = row["cells"]
    curve = ask("/curves", run=[run["id"] for run in row["runs"]], metric="test_accuracy").json()["test_accuracy"]
    assert (cell["mean"], curve["mean"][-1], cell["count"]) == pytest.approx((mean, mean, count))
    assert curve["high"][-1] == pytest.approx(mean + cell["sd"])


def test_a_running_seed_joins_its_group_until_its_inputs_differ(client, store):
    def end(run, digest):
        return RunEnded(run=run, status="completed", summary={"inputs": [{"key": "data.path", "sha256": digest}]})

    store.write([run_started("a", seed=1), end("a", "1"), run_started("b", seed=2)])
    assert [row["statuses"] for row in client.get("/api/groups").json()["rows"]] == [{"completed": 1, "running": 1}]
    store.write([end("b", "2")])
    assert client.get("/api/groups").json()["num_rows"] == 2


@pytest.mark.browser
@pytest.mark.slow
def test_selected_groups_are_drawn_and_compared(site, page, shoot):
    page.goto(f"{site}/#/")
    rows = page.locator("tr[data-group]")
    expect(rows).to_have_count(16)
    expect(rows.first.locator(".metric").first).to_have_text("75.5 ± 0.7 (2 of 3)")
    for index in (2, 3):
        rows.nth(index).get_by_role("checkbox").check()
    for title in ("Convergence", "Variance"):
        expect(page.locator(f"section[aria-label='{title}'] .scatterlayer .trace")).to_have_count(4)
    expect(page.locator(".heatmaplayer image")).to_have_count(1)
    # The table is drawn again when the curves' colors arrive, which is before the charts.
    # A row wraps only if the status would otherwise be cut off. On a phone, each number has a line.
    table = page.locator(".runs")
    table.evaluate("table => table.style.width = 'max-content'")
    assert (rows.first.bounding_box()["height"] < 40) == (page.viewport_size["width"] > 720)
    table.evaluate("table => table.style.width = ''")
    assert page.locator("main img").count() == 0
    shoot("study")
    page.get_by_role("button", name="Compare 6 runs").click()
    expect(page.locator("#differences tbody tr").last).to_contain_text("3.0 (no spread)")


@pytest.mark.browser
@pytest.mark.slow
def test_a_view_made_with_the_keyboard_survives_a_reload(site, page):
    def use_menu(title, text, *keys):
        page.get_by_role("button", name=title, exact=True).press("Enter")
        page.keyboard.type(text)
        for key in keys:
            page.keyboard.press(key)

    page.goto(f"{site}/#/?charts=off")
    rows = page.locator("tr[data-group]")
    expect(rows).to_have_count(16)
    use_menu("Filter", "data.path", "Tab", "Tab")
    page.keyboard.insert_text(MARKUP)
    page.keyboard.press("Enter")
    expect(rows).to_have_count(8)
    use_menu("Group by", "client.lr", "Tab", "Space", "Escape")
    expect(rows).to_have_count(2)
    expect(page.get_by_role("button", name="Group by")).to_be_focused()
    use_menu("Columns", "data.path", "Tab", "Space")
    expect(rows.locator(".setting")).to_have_text(["2", MARKUP, "0.1", MARKUP])
    assert find_accessibility_problems(page) == []
    page.keyboard.press("Escape")
    heading = page.get_by_role("button", name="spread of client updates")
    heading.press("Enter")
    expect(rows.locator(".setting").first).to_have_text("0.1")
    expect(heading).to_be_focused()
    rows.first.get_by_role("checkbox").press("Space")
    page.evaluate("sessionStorage.clear()")
    page.reload()
    expect(rows.locator(".setting")).to_have_text(["0.1", MARKUP, "2", MARKUP])
    expect(page.get_by_role("button", name="Compare 12 runs")).to_be_enabled()
    rows.first.get_by_role("button").press("Enter")
    expect(page.locator("tr[data-run]")).to_have_count(12)
    assert page.locator("main img").count() == 0
    page.go_back()
    expect(rows.locator(".setting").first).to_have_text("2")
    page.get_by_role("button", name="Remove data.path").press("Enter")
    expect(page.locator("#counts")).to_contain_text("48 runs in 2 rows")
