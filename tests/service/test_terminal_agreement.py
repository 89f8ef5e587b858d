"""The dashboard and a study's page tell what the terminal does, on a small study that really trains."""

import csv
import re
import shutil
from dataclasses import replace
from pathlib import Path

import pytest
from playwright.sync_api import expect

import fedsim
from fedsim.analysis.views.comparison import build_answer
from fedsim.cli import main
from fedsim.core import FedsimError
from fedsim.metrics.class_scores import list_never_predicted
from fedsim.run_folder.formats.summary import read_summary
from fedsim.service.app import create_app
from fedsim.store import tags
from fedsim.store.database import Store
from tests.service.conftest import Client, listening
from tests.service.test_page import PHONE, browser, page, shoot, tab

__all__ = ["browser", "page", "shoot", "tab"]

pytestmark = pytest.mark.slow

SCENARIO = {
    "name": "small",
    "rounds": 8,
    "data_seed": 1,
    "data": {"dataset": "synthetic", "clients": 8, "dimension": 5, "classes": 3, "examples": 24, "test_examples": 60},
    "model": "linear",
    "participation": {"kind": "bernoulli", "probabilities": 0.6},
    "engine": {"kind": "serial", "nodes": 1},
}
METHODS = [{"name": "fedavg", "weights": "uniform"}, {"name": "fedstale_recent", "server_lr": 2}]
RIVAL = "FedStale-recent"
VARIANCE = "sampling_variance"
CUT_CELLS = """[...document.querySelectorAll('td.num, .method, tbody th')].filter((cell) => cell.checkVisibility())
    .filter((cell) => cell.getBoundingClientRect().right > innerWidth || cell.scrollWidth > cell.clientWidth + 1)
    .map((cell) => cell.textContent)"""


@pytest.fixture(scope="module")
def study(tmp_path_factory):
    out = tmp_path_factory.mktemp("agreement") / "study"
    scenario = SCENARIO | {"compare": METHODS, "tune": {"grid": {"client.lr": [0.1, 0.3]}}}
    with pytest.MonkeyPatch.context() as patch:
        for name in ("comparison_files.render_panels_png", "render.figures.render_vector_figure"):
            patch.setattr(f"fedsim.analysis.{name}", lambda *_: b"")
        patch.setattr("fedsim.analysis.comparison_files.draw_tuning", lambda *_: b"")
        return fedsim.compare(scenario, seeds=4, out=out, parallel=1)


@pytest.fixture(scope="module")
def database(study):
    with Store(study.folder.with_name("fedsim.db"), busy_s=10.0) as store:
        yield store


@pytest.fixture(scope="module")
def ask(database):
    client = Client(create_app(database), "localhost")
    return lambda path, **query: client.get(f"/api/{path}", params=query).json()


@pytest.fixture(scope="module")
def site(database):
    with listening(database) as address:
        yield address


def list_ids(study):
    return [entry.outcome.summary["run"] for entry in study.entries]


def open_comparison(page, site, study, metric):
    page.goto(f"{site}/#/compare?metric={metric}&{'&'.join(f'run={run}' for run in list_ids(study))}")
    expect(page.locator(".scatterlayer .trace")).to_have_count(4)


def test_the_verdict_names_a_deleted_run_and_waits_for_one_that_is_to_come(study, tmp_path):
    shutil.copytree(study.folder.parent, tmp_path / "copy")
    with Store(tmp_path / "copy/fedsim.db") as store:
        client = Client(create_app(store), "localhost")
        assert main(["delete", list_ids(study)[-1], "--folders", "--yes", "--store", str(tmp_path / "copy")]) == 0
        (verdict,) = client.get("/api/verdicts").json()
        assert re.search(rf"{RIVAL}.*seed 3", verdict["notes"][0])
        assert verdict["settings"][0]["verdict"]
        # A repeated study writes its plan before it trains.
        (study.folder / ".plan.json").touch()
        (verdict,) = client.get("/api/verdicts").json()
        assert verdict["settings"] == []


def test_the_variance_is_one_number_in_every_view(study, ask):
    answer = build_answer(study)
    terminal = [row[answer.header.index("variance")] for row in answer.rows]
    assert [float(text) for text in terminal] != pytest.approx([*study.table[VARIANCE]], rel=0.01)
    rows = ask("groups", column=f"metric:{VARIANCE}")["rows"]
    assert [row["cells"][0]["text"][0] for row in rows] == terminal
    table = ask("table", run=list_ids(study), metric=VARIANCE)
    assert [row["cells"][0]["mean"] for row in table["rows"]] == terminal
    compared = ask("compare", run=list_ids(study), metric=VARIANCE)
    assert [text["value"].split()[0] for text in compared["text"]] == terminal
    html = (study.folder / "comparison.html").read_text()
    assert all(html.count(f"<td>{text}</td>") == 2 for text in terminal)
    assert all(text in (study.folder / "table.md").read_text() for text in terminal)
    run = rows[1]["runs"][0]
    tiles = ask(f"runs/{run['id']}/charts")["latest"]["rows"]
    (tile,) = (row for row in tiles if "variance" in row["names"][0])
    assert tile["cells"][0]["mean"] == run["scores"][f"metric:{VARIANCE}"]


def test_the_studys_page_has_one_kind_of_interval_and_no_backticks(study):
    answer = build_answer(study)
    html = (study.folder / "comparison.html").read_text().partition("<body>")[2]
    assert html.count(answer.rows[1][2]) >= 2
    assert not re.search("±|confidence interval|`", html)
    assert "<code>a &lt; b</code>" in replace(answer, notes=("Set `a < b`.",)).as_html()


@pytest.mark.parametrize(
    ("text", "count"), [(RIVAL, 4), ("seed 3", 2), ("SEED=3", 2), (f"{RIVAL}, seed 1", 1), ("seed 13", 0)]
)
def test_a_search_knows_labels_and_seeds(text, count, ask):
    assert ask("groups", text=text)["num_runs"] == count


def test_the_verdict_has_the_leaders_interval_in_points(study, ask):
    (verdict,) = ask("verdicts")
    (setting,) = verdict["settings"]
    (decision,) = setting["decisions"].values()
    ends = [float(end) for end in re.search(r"\[(.+), (.+)\]", setting["leader"]).groups()]
    sign = 1 if decision["mean"] > 0 else -1
    assert ends == pytest.approx(sorted(100 * sign * decision[end] for end in ("low", "high")), abs=0.051)
    assert f"{100 * study.table.test_accuracy.max():.1f} %" in setting["leader"]


def test_a_trial_shows_validation_scores(ask):
    listed = ask("groups", trials="study")
    trial = listed["rows"][0]["runs"][0]["id"]
    shown = ask(f"runs/{trial}/charts")
    table = ask("table", run=trial)
    titles = [row["names"][0] for row in shown["latest"]["rows"]], [chart["title"] for chart in shown["charts"]]
    for part in (*titles, listed["columns"], table["header"], shown["metrics"]):
        assert "validation accuracy" in str(part)
        assert "test accuracy" not in str(part)


@pytest.mark.browser
def test_a_diverged_run_shows_its_reason_and_the_classes_that_it_misses(store, address, page, shoot, tmp_path):
    model = {"name": "mlp", "hidden": [4]}
    with pytest.raises(FedsimError):
        fedsim.run(SCENARIO, model=model, client={"lr": 1e30}, evaluate={"every": 1}, out=tmp_path / "runs/a")
    frozen = fedsim.run(SCENARIO, model=model, client={"lr": 30}, out=tmp_path / "runs/b").summary
    diverged = read_summary(tmp_path / "runs/a")
    page.goto(f"{address}/#/runs/{diverged['run']}")
    expect(page.locator(".ending").first).to_contain_text(diverged["reason"].replace("`", ""))
    shoot("diverged")
    page.goto(f"{address}/#/runs/{frozen['run']}")
    missed = re.compile(f"never predicts .* {list_never_predicted(frozen)[0]}")
    expect(page.locator(".ending")).to_contain_text(["Exploding", missed])


@pytest.mark.browser
def test_an_expanded_row_has_each_seeds_score_and_a_new_tag(study, database, site, page, shoot):
    entry = study.entries[-1]
    run = entry.outcome.summary["run"]
    page.goto(f"{site}/#/")
    page.locator("tr[data-group] .name button").last.click()
    member = page.locator(f"tr[data-run='{run}']")
    expect(member.locator(".metric").first).to_have_text(f"{100 * entry.outcome.summary['final']['test_accuracy']:.1f}")
    tags.add_tag(database, [run], "best")
    try:
        expect(member.locator(".tag")).to_have_text("best")
        expect(page.locator(".tag")).to_have_count(1)
        shoot("seeds")
    finally:
        tags.remove_tag(database, [run], "best")


@pytest.mark.browser
def test_exports_say_what_they_hold(study, site, page, shoot):
    open_comparison(page, site, study, VARIANCE)
    chart = page.locator(".compared .panel").first
    with page.expect_download() as download:
        chart.get_by_role("button", name="CSV").click()
    header, *rows = csv.reader(Path(download.value.path()).read_text("utf-8").splitlines())
    assert header[:2] == ["method", "round"]
    name = header[2]
    assert "server rate²" in name
    assert "10-round mean" in name
    assert {row[0] for row in rows} == {method.name for method in study._results.methods.values()}

    page.evaluate("""() => {
        const download = Plotly.downloadImage;
        Plotly.downloadImage = async (figure, options) => {
            Plotly.downloadImage = download;
            window.picture = decodeURIComponent(await Plotly.toImage(figure, { ...options, format: "svg" }));
            return download(figure, options);
        };
    }""")
    with page.expect_download() as download:
        chart.get_by_role("button", name="PNG").click()
    assert Path(download.value.path()).read_bytes().startswith(b"\x89PNG")
    texts = dict(re.findall(r'<text class="([\w-]+)"[^>]*>(.*?)</text>', page.evaluate("window.picture")))
    assert "Sampling variance" in texts["gtitle"]
    assert "band: " in texts["gtitle-subtitle"]
    assert (texts["xtitle"], "norm²" in texts["ytitle"]) == ("round", True)


@pytest.mark.browser
def test_a_reload_keeps_the_scale_the_spread_and_the_rank(study, site, page):
    open_comparison(page, site, study, "test_accuracy")
    log = page.get_by_role("button", name="log")
    log.click()
    page.locator("#choose-spread").select_option("ci")
    page.locator("#choose-rank").check()
    page.reload()
    expect(log).to_have_attribute("aria-pressed", "true")
    expect(page.locator("#choose-spread")).to_have_value("ci")
    expect(page.locator("#results")).to_contain_text("rank")
    page.wait_for_function("() => document.querySelector('.plot').layout?.yaxis.type === 'log'")


@pytest.mark.browser
def test_a_phone_shows_each_name_and_whole_numbers(study, site, page, shoot):
    page.set_viewport_size(PHONE)
    page.goto(f"{site}/#/")
    row = page.locator("tr[data-group]").last
    expect(row.locator(".method")).to_contain_text(RIVAL)
    expect(row.locator(".metric").first).to_be_visible()
    assert page.evaluate(CUT_CELLS) == []
    open_comparison(page, site, study, "test_loss")
    expect(page.locator("#results td.num").first).to_contain_text("±")
    assert page.evaluate(CUT_CELLS) == []


@pytest.mark.browser
def test_a_phone_shows_the_whole_numbers_of_a_studys_page(study, page):
    page.goto("about:blank")
    page.set_viewport_size(PHONE)
    page.set_content((study.folder / "comparison.html").read_text())
    expect(page.locator(".part td").first).to_have_attribute("data-label", "mean")
    assert page.evaluate(CUT_CELLS.replace("td.num", "td")) == []
