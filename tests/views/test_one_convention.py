"""A study's own files agree on what bold, ± and a band mean, and LaTeX typesets what limits them."""

import re
import subprocess
from pathlib import Path

import pandas as pd
import pytest

import fedsim
from fedsim.analysis.results.decisions import Paired
from fedsim.cli import main
from fedsim.core import ScenarioError

SCENARIO = {
    "name": "study Ж",
    "rounds": 4,
    "data": {"dataset": "digits", "clients": 6},
    "model": "linear",
    "participation": {"kind": "uniform", "size": 4},
    "engine": {"nodes": 1},
}
METHODS = ["fedavg", "fedstale:beta=0.3", {"name": "slow", "client": {"lr": 1e-4}}]


def find_unbeaten(values, **options):
    by_seed = {label: dict(enumerate(own)) for label, own in values.items()}
    return Paired(by_seed, "a", better="higher", **options).find_unbeaten()


def test_a_method_is_unbeaten_unless_it_trails_by_more_than_its_margin():
    values = {"a": [0.70, 0.72, 0.74], "b": [0.60, 0.621, 0.639], "c": [0.65, 0.78, 0.72]}
    assert find_unbeaten(values) == {"a", "c"}
    assert find_unbeaten(values, margins={"b": 0.1}) == {"a", "b", "c"}
    assert find_unbeaten(values, margins={"a": 0.1}) == {"a", "c"}
    assert find_unbeaten(values | {"a": [0.70, 0.72, float("nan")]}) == {"b", "c"}
    assert find_unbeaten(values, collapsed={"b": "client.lr=0.1"}) == {"a", "b", "c"}


def test_the_winner_is_bold_and_any_lost_seed_of_a_rival_blocks_it():
    def pair(**others):
        values = {"a": [0.90, 0.921, 0.939], "b": [0.60, 0.62, 0.64, 0.66]} | others
        return Paired({label: dict(enumerate(own)) for label, own in values.items()}, "a", better="higher")

    assert (pair().find_winner(), pair().find_unbeaten()) == ("a", {"a"})
    nan = float("nan")
    for lost in ([0.1, 0.11, nan], [nan] * 3):
        assert (pair(c=lost).find_winner(), pair(c=lost).find_unbeaten()) == (None, {"a"})


@pytest.fixture(scope="module")
def grid(tmp_path_factory):
    out = tmp_path_factory.mktemp("convention") / "study"
    return fedsim.compare(SCENARIO, METHODS, seeds=3, across={"client.local_steps": [5]}, parallel=1, out=out)


def list_bold(markdown):
    return re.findall(r"^\| (\w+)[^|]*\| \*\*", markdown, re.MULTILINE)


@pytest.mark.slow
def test_bold_means_unbeaten_in_a_studys_files_and_on_request(grid, capsys):
    (setting,) = grid.comparisons.values()
    unbeaten = list_bold((setting.folder / "table.md").read_text())
    assert unbeaten == list_bold((grid.folder / "table.md").read_text()) == ["FedAvg", "FedStale"]
    assert pd.read_csv(setting.folder / "table.csv")["test_accuracy_unbeaten"].tolist() == [True, True, False]
    assert len(list_bold(fedsim.table(grid, format="markdown"))) == 1
    assert main(["table", str(grid.folder), "--unbeaten", "--format=markdown"]) == 0
    assert list_bold(capsys.readouterr().out) == unbeaten
    with pytest.raises(ScenarioError, match="bold"):
        fedsim.table(grid, bold="best")


@pytest.mark.slow
def test_a_table_and_its_figure_show_the_same_spread(grid):
    (setting,) = grid.comparisons.values()
    for folder, figure, spread in (
        (grid.folder, "figure", "standard deviation"),
        (setting.folder, "comparison", "confidence interval"),
    ):
        assert spread in (folder / "table.md").read_text()
        assert spread in (folder / f"{figure}.caption.txt").read_text()
    assert setting.plot().axes[0].get_ylabel() == "test accuracy"


@pytest.mark.slow
def test_the_tables_have_the_rounds_to_a_target_that_fedsim_chose_and_say_so(grid):
    (setting,) = grid.comparisons.values()
    assert setting.target.chosen
    markdown = (setting.folder / "table.md").read_text()
    header, _, *rows = ([cell.strip() for cell in line.split("|")] for line in markdown.splitlines()[:5])
    column = header.index(f"rounds to test accuracy {setting.target.value} ↓")
    stored = pd.read_csv(setting.folder / "table.csv", dtype=str)["rounds_to_target"]
    assert [row[column].lstrip("\\") for row in rows] == stored.tolist()
    latex = (setting.folder / "table.tex").read_text()
    assert "rounds to" in latex
    assert "fedsim chose" in latex
    assert "fedsim chose" in markdown


@pytest.mark.slow
def test_latex_typesets_the_limits(grid):
    (setting,) = grid.comparisons.values()

    def typeset(latex):
        return re.sub(r"(?m)^%.*", "", latex)

    assert "Not tuned" in typeset((grid.folder / "table.tex").read_text())
    assert "for the given settings" in typeset((setting.folder / "table.tex").read_text())
    assert "Not tuned" in typeset(fedsim.table(grid, format="latex", caption=True))
    assert "Not tuned" not in typeset(fedsim.table(grid, format="latex"))


@pytest.mark.slow
@pytest.mark.needs("pdflatex")
def test_the_notes_compile_inside_and_outside_a_float(grid, tmp_path):
    (setting,) = grid.comparisons.values()
    first, second = ((one.folder / "table.tex").read_text() for one in (grid, setting))
    body = f"\\begin{{table}}\\centering\\caption{{Mine}}\n{first}\\end{{table}}\n{second}"
    Path(tmp_path, "a.tex").write_text(
        f"\\documentclass{{article}}\\usepackage{{booktabs}}\\begin{{document}}\n{body}\\end{{document}}"
    )
    command = ["pdflatex", "-interaction=nonstopmode", "-halt-on-error", "a.tex"]
    assert "Overfull" not in subprocess.check_output(command, cwd=tmp_path, text=True, errors="replace")
