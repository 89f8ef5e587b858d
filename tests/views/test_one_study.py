"""One tuned study of five methods reads the same in every view."""

import io
import json
import re
import subprocess
from contextlib import chdir, redirect_stdout
from pathlib import Path

import pandas as pd
import pytest
from matplotlib.colors import to_hex
from playwright.sync_api import expect

import fedsim
from fedsim.cli import main
from fedsim.store.database import Store
from tests.service.conftest import listening
from tests.service.test_page import BUSY_MS, browser, tab  # noqa: F401
from tests.views.studies import call

pytestmark = pytest.mark.slow

LABEL = "=<script>$^$ 5%"
IN_LATEX = r"=\textless{}script\textgreater{}\$\textasciicircum{}\$ 5\%"
IN_MARKDOWN = r"=\<script\>\$^\$ 5%"
GOSSIP = "Gossip (preset = corrected, topology = regular, degree = 6)"
NAMES = ["FedAvg", "FedVARP", "FedStale-recent (β = 0.3)", LABEL, GOSSIP]
STUDY = {
    "name": "five",
    "rounds": 3,
    "data": {"dataset": "digits", "clients": 10},
    "model": {"name": "linear"},
    "client": {"local_steps": 2},
    "participation": {"kind": "bernoulli", "probabilities": 0.6},
    "compare": [
        "fedavg",
        "fedvarp",
        {"name": "fedstale_recent", "beta": 0.3},
        {"name": "fedau", "label": LABEL},
        {"name": "gossip", "preset": "corrected", "topology": {"kind": "regular", "degree": 6}},
    ],
}


def compare(folder):
    with chdir(folder), redirect_stdout(io.StringIO()) as printed:
        Path("s.yaml").write_text(json.dumps(STUDY))
        tuning = ["--tune=client.lr=0.1,0.5", "--tune-seeds=1"]
        assert main(["compare", "s.yaml", "--seeds=2", "--parallel=1", "--out=out", *tuning]) == 0
    return printed.getvalue()


@pytest.fixture(scope="module")
def study(tmp_path_factory):
    """The study's folder, and what the command printed."""
    folder = tmp_path_factory.mktemp("study")
    return folder / "out", compare(folder)


def read_strokes(lines):
    strokes = lines.evaluate_all("lines => lines.map(line => getComputedStyle(line).stroke)")
    return ["#" + bytes(map(int, re.findall(r"\d+", stroke))).hex() for stroke in strokes]


@pytest.mark.browser
def test_every_view_has_the_same_names_colors_and_means(study, tab):  # noqa: F811
    (out, terminal), (page, problems) = study, tab
    runs = [entry["runs"] for entry in json.loads((out / "comparison.json").read_text())["strategies"]]
    summaries = [[json.loads((out.parent / run["folder"] / "summary.json").read_text()) for run in own] for own in runs]
    means = [sum(summary["final"]["test_accuracy"] for summary in own) / 2 for own in summaries]

    latex, markdown = ((out / name).read_text() for name in ("table.tex", "table.md"))
    for name, mean in zip(NAMES, means, strict=True):
        in_latex = name.replace(LABEL, IN_LATEX).replace("β", r"$\beta$")
        assert re.search(rf"(?m)^{re.escape(in_latex)} & \D*{mean:.3f}", latex)
        assert re.search(rf"(?m)^\| {re.escape(name.replace(LABEL, IN_MARKDOWN))} \| \**{mean:.3f}", markdown)
        assert re.search(rf"(?m)^  {re.escape(name)} +{mean:.3f} ", terminal)
    assert all("confidence interval" in text for text in (latex, markdown))
    assert "simultaneous 95 %" in terminal

    figure = fedsim.figure(out, out=out.parent / "figure.svg")
    colors = [to_hex(line.get_color()) for line in figure.axes[0].lines]
    assert len({*colors}) == 5
    assert [text.get_text() for text in figure.legends[0].texts] == NAMES
    assert [line.get_ydata()[-1] for line in figure.axes[0].lines] == pytest.approx(means)
    assert "band: range" in (out.parent / "figure.caption.txt").read_text()

    page.set_content((out / "comparison.html").read_text())
    answer = page.locator("section").first
    assert page.locator(".legend button").all_inner_texts() == answer.locator("tbody th").all_inner_texts() == NAMES
    assert [text[:5] for text in answer.locator("th + td").all_inner_texts()] == [f"{mean:.3f}" for mean in means]
    assert read_strokes(page.locator(".plot").first.locator("[class^=s] > path[style*='fill: none']")) == colors
    assert all(spread in page.inner_text("main") for spread in ("simultaneous 95 %", "band: range"))

    with Store(out.parent / "fedsim.db") as store, listening(store) as address:
        page.goto(address)
        verdict = "No method is clearly better or worse than FedAvg."
        assert verdict in terminal
        expect(page.locator("#verdicts")).to_contain_text(verdict, timeout=BUSY_MS)
        convergence, variance = (page.get_by_label(f"Chart: {title}") for title in ("Convergence", "Variance"))
        expect(convergence.locator(".points:has(.point)")).to_have_count(5, timeout=BUSY_MS)
        assert read_strokes(convergence.locator(".js-line"))[-5:] == colors
        variance.locator(".js-line").first.wait_for(state="attached")
        assert variance.evaluate("plot => plot.data.filter(t => t.name).map(t => t.y.length > 0)") == [1, 1, 1, 1, 0]

        query = "&".join(f"run={run['run']}" for own in runs for run in own)
        page.goto(f"{address}/#/compare?metric=test_accuracy&{query}")
        expect(page.locator("#results tbody th")).to_have_text(NAMES, timeout=BUSY_MS)
        expect(page.locator(".chips a")).to_have_text(NAMES, timeout=BUSY_MS)
        expect(page.locator(".points:has(.point)")).to_have_count(5, timeout=BUSY_MS)
        assert read_strokes(page.locator(".js-line"))[-5:] == colors
        expect(page.locator(".legendtext")).to_have_count(0)
        cells = page.locator("#results tbody td").all_inner_texts()
        assert [text.split()[0] for text in cells] == [f"{100 * mean:.1f}" for mean in means]
        assert all(text in page.inner_text("main") for text in ("deviation over 2 seeds", "band: range", "mean model"))

        page.locator("#tuning summary").first.click()
        page.get_by_role("link", name="Compare these trials").click()
        expect(page.locator(".chips a")).to_have_count(2)
        expect(page.locator(".hint")).to_contain_text("held-out training data")
        page.get_by_role("link", name="Runs", exact=True).click()
        page.get_by_label("Runs or trials").select_option("out")
        expect(page.locator("tr[data-run]")).to_have_count(10)
        page.locator("tr[data-run] a").first.click()
        expect(page.locator("#round")).to_have_text("3")
        page.goto("about:blank")
    assert problems == []


def test_the_answer_fits_on_a_screen(study):
    assert len(study[1].splitlines()) <= 30
    parts = ("difference to FedAvg", "tuning", "FedVARP", "No method", "table.tex")
    positions = [" ".join(study[1].split()).index(part) for part in parts]
    assert positions == sorted(positions)


def test_the_answer_has_the_late_variance_and_the_traffic(study):
    with chdir(study[0].parent):
        tuning = ["--tune=client.lr=0.1,0.5", "--tune-seeds=1"]
        printed = call("compare", "s.yaml", "--seeds=2", "--parallel=1", "--out=out", "--details", *tuning)
    lines = printed.partition("Result of")[2].splitlines()
    rounds = pd.concat(map(pd.read_csv, study[0].glob("fedavg-*/rounds.csv")))
    (row,) = (line.split() for line in lines if "baseline" in line)
    late = rounds[rounds["round"] > rounds["round"].max() // 2]
    expected = late.sampling_variance.mean(), (rounds.bytes_up + rounds.bytes_down).sum() / 2e6
    assert [float(cell) for cell in row[3:5]] == pytest.approx(expected, rel=0.006)


def test_a_label_is_no_formula_and_programs_keep_their_labels(study):
    assert pd.read_csv(io.StringIO(fedsim.table(study[0], format="csv"))).strategy[3] == f"'{LABEL}"
    for name in ("comparison.csv", "table.csv"):
        assert pd.read_csv(study[0] / name).strategy[2:4].tolist() == ["fedstale_recent:beta=0.3", "fedau"]


@pytest.mark.needs("pdflatex")
def test_the_table_compiles(study, tmp_path):
    table = (study[0] / "table.tex").read_text()
    (tmp_path / "a.tex").write_text(
        rf"\documentclass{{article}}\usepackage{{booktabs}}\begin{{document}}{table}\end{{document}}"
    )
    subprocess.check_output(["pdflatex", "-interaction=nonstopmode", "-halt-on-error", "a.tex"], cwd=tmp_path)


@pytest.mark.usefixtures("quick_studies")
def test_a_long_label_keeps_its_seed(tmp_path):
    scenario = STUDY | {"compare": STUDY["compare"][-1:]}
    (first,) = fedsim.compare(scenario, seeds=[7], parallel=1, out=tmp_path / "out").entries
    assert "-seed7-" in first.outcome.folder.name
