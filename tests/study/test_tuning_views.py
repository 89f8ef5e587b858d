"""Every table says how its methods were tuned, and which were told the true probabilities."""

import io
import json
import re
import shutil
import subprocess
from contextlib import redirect_stdout

import pytest
from matplotlib.image import imread

import fedsim
from fedsim.analysis.comparison_files import draw_tuning
from fedsim.analysis.tuning import GridSearchResults, TuningCandidateResult
from fedsim.cli import main
from fedsim.run_folder.discovery import PLAN_FILE
from fedsim.service.app import create_app
from fedsim.store.database import Store
from tests.service.conftest import Client

pytestmark = pytest.mark.slow

STUDY = """\
name: toy
rounds: 2
data: {dataset: quadratic, centers: [[0.0], [2.0]]}
model: {name: point, init: [4.0]}
client: {local_steps: 1}
compare: [{name: plain, strategy: fedavg}, {name: "told & <b>", strategy: fedstale}]
"""
VIEWS = ["terminal", "table.tex", "table.md", "comparison.html", "text", "latex", "markdown"]


def compare(folder, *options):
    """Return the text of each view."""
    (folder / "s.yaml").write_text(STUDY)
    out = folder / "out"
    with pytest.MonkeyPatch.context() as patch, redirect_stdout(io.StringIO()) as printed:
        patch.setattr("fedsim.analysis.comparison_files.render_panels_png", lambda *_: b"")
        patch.setattr("fedsim.analysis.render.figures.render_vector_figure", lambda *_: b"")
        patch.setattr("fedsim.analysis.render.figures.render_inline_svg", lambda *_: "")
        assert main(["compare", str(folder / "s.yaml"), "--seeds=1", "--parallel=1", f"--out={out}", *options]) == 0
    files = {name: (out / name).read_text() for name in VIEWS[1:4] if (out / name).exists()}
    return {"terminal": printed.getvalue(), **files, **{name: fedsim.table(out, format=name) for name in VIEWS[4:]}}


@pytest.fixture(scope="module")
def tuned(tmp_path_factory):
    folder = tmp_path_factory.mktemp("tuned")
    return folder, compare(folder, "--tune=client.lr=0.001,0.01", "--tune-seeds=1", "--details")


@pytest.fixture(scope="module")
def untuned(tmp_path_factory):
    return compare(tmp_path_factory.mktemp("untuned"))


def find_told(text):
    return text.partition("true probabilities")[2].partition(".")[0]


@pytest.mark.parametrize("view", VIEWS)
def test_tuned_table_has_the_chosen_values_and_verdicts(tuned, view):
    text = tuned[1][view]
    assert text.count(" open, at the edge of client.lr") == (4 if view == "table.tex" else 2)
    assert "client.lr=0.01" in text
    assert "told" in find_told(text)
    assert "plain" not in find_told(text)
    assert "tune: " not in text


@pytest.mark.parametrize("view", VIEWS)
def test_untuned_table_gives_the_line_to_add(untuned, view):
    assert untuned[view].replace("\\", "").count("tune: auto") == 1
    assert "told" in find_told(untuned[view])


def test_report_says_how_the_methods_were_tuned(tuned, tmp_path):
    compare(tmp_path)
    pages = []
    for folder in (tuned[0], tmp_path):
        assert main(["report", str(folder / "out"), f"--out={tmp_path / 'report.html'}"]) == 0
        pages.append((tmp_path / "report.html").read_text())
    assert [page.count(" open, at the edge of client.lr") for page in pages] == [2, 0]
    assert [page.count("tune: auto") for page in pages] == [0, 1]
    assert all("told &amp; &lt;b&gt;" in find_told(page) for page in pages)


def test_trials_have_the_digits_and_the_heading_of_other_tables():
    trial = TuningCandidateResult("a", {"client.lr": 0.1}, (0.0739,))
    table = GridSearchResults("test_accuracy", 0.2, {"client.lr": (0.1,)}, (1,), (trial,)).as_table()
    assert (table.header[2], table.rows[0][2]) == ("mean ± 95 % CI", "0.074")


def test_page_has_the_picture_and_keeps_names_as_text(tuned):
    assert imread(tuned[0] / "out/tuning.png").std() > 0
    assert "data:image/png" in tuned[1]["comparison.html"]
    assert "& <b>" not in tuned[1]["comparison.html"]


@pytest.mark.needs("pdflatex")
def test_latex_tables_compile(tuned, tmp_path):
    tables = tuned[1]["table.tex"] + tuned[1]["latex"]
    page = rf"\documentclass{{article}}\usepackage{{booktabs}}\begin{{document}}{tables}\end{{document}}"
    (tmp_path / "paper.tex").write_text(page)
    subprocess.check_output(["pdflatex", "-interaction=nonstopmode", "-halt-on-error", "paper.tex"], cwd=tmp_path)


def test_dashboard_lists_the_trials_and_serves_their_curves(tuned):
    with Store(tuned[0] / "fedsim.db") as store:
        client = Client(create_app(store), "localhost")
        compared = [row.run for row in store.runs() if row.seed == 0]
        table = client.get("/api/table", params={"run": compared, "metric": "test_loss"}).json()
        trials = table["tuning"]["methods"][0]["trials"]
        assert [trial["values"] for trial in trials] == ["client.lr=0.01", "client.lr=0.001"]
        assert table["tuning"]["commands"] == []
        assert "client.lr=0.001" in client.get(f"/api/runs/{trials[1]['runs'][0]}").json()["name"]


def test_study_of_an_earlier_release_is_not_called_untuned(tuned, tmp_path):
    plan = shutil.copytree(tuned[0] / "out", tmp_path / "out") / PLAN_FILE
    plan.write_text(json.dumps({k: v for k, v in json.loads(plan.read_text()).items() if k != "preparations"}))
    assert "tune" not in fedsim.table(tmp_path / "out", format="text").lower()


@pytest.mark.full
def test_each_setting_has_its_own_choices(tmp_path):
    views = compare(tmp_path, "--set=tune.budget=3", "--across=client.local_steps=1,2")
    choice = r"client.lr=0.4, strategy.server\\?_lr=1[ ;|]+(\d+\.\d+)"
    for view in VIEWS[:3]:
        margins = [float(margin) for margin in re.findall(choice, views[view])]
        assert sorted(margins) == pytest.approx([1.87, 1.87, 2.38, 2.38], abs=0.01), view


def test_picture_takes_choices_zeros_and_diverged_trials():
    values = [{"strategy.output": "$mean^", "client.lr": 0}, {"strategy.output": {"kind": "a"}, "client.lr": 1}]
    trials = tuple(TuningCandidateResult("a", one, (float("nan"),)) for one in values)
    assert draw_tuning({"$a^": (GridSearchResults("test_loss", None, {}, (1,), trials), "a")}).startswith(b"\x89PNG")
