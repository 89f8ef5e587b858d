"""Figures and LaTeX tables tell apart names that are long, or in another script."""

import random
import subprocess

import numpy as np
import pytest
from matplotlib.text import Text

from fedsim.analysis.render import fonts
from fedsim.analysis.render.figures import render_panels_png
from fedsim.analysis.render.latex import render_latex
from fedsim.analysis.render.layout import draw_screen_figure
from fedsim.analysis.render.text import render_text
from fedsim.analysis.views.chart import AxisOptions, Line, Plot, label_positions, shorten_names
from fedsim.analysis.views.table import Table


def plot(names):
    return Plot("classes", AxisOptions(), label_positions("", names), [Line(np.arange(3), np.arange(3), names[0])])


@pytest.mark.slow
@pytest.mark.filterwarnings("error")
def test_chinese_classes_give_different_pictures_and_no_warning_of_matplotlib():
    first, second = (
        render_panels_png("", [plot(names)]) for names in (["步行", "跑步", "骑车"], ["吃饭", "工作", "睡觉"])
    )
    assert first != second


def test_an_installed_font_draws_what_the_default_lacks_and_other_letters_are_spelled():
    # Matplotlib's STIX fonts have the first letter. No font has the second, which Unicode will never assign.
    figure = draw_screen_figure("", [plot(["\U0001d49c", "\ufdd0", "c"])])
    texts = {text.get_text(): text.get_fontfamily() for text in figure.findobj(Text)}
    assert texts["\U0001d49c"][1:] == fonts.list_families("\U0001d49c") != []
    assert "[FDD0]" in texts


def test_different_names_are_never_cut_to_one_text():
    generator = random.Random(0)
    for _ in range(200):
        names = [*{"".join(generator.choices(["a" * 9, "b", "c"], k=generator.randint(1, 8))) for _ in range(12)}]
        short = shorten_names(names, 14)
        assert len({*short}) == len(names)
        assert max(map(len, short)) <= 14 + len(" #12")
        assert all(text == name for text, name in zip(short, names, strict=True) if len(name) < 14)


@pytest.mark.slow
@pytest.mark.needs("pdflatex")
def test_pdflatex_prints_a_table_with_any_names(tmp_path):
    table = Table("步 in the caption", ("", "точность"), (("步行", "1"), ("Žižkov", "2")))
    (tmp_path / "table.tex").write_text(render_latex(table, caption=True), "utf-8")
    preamble = r"\documentclass{article}\usepackage{booktabs}\showoutput"
    (tmp_path / "paper.tex").write_text(preamble + r"\begin{document}\input{table}\end{document}")
    command = ["pdflatex", "-halt-on-error", "-interaction=batchmode", "paper.tex"]
    assert subprocess.run(command, cwd=tmp_path, capture_output=True, check=False).returncode == 0
    printed = (tmp_path / "paper.log").read_text("latin-1").splitlines()
    assert "[6B65][884C]" in "".join(line[-1] for line in printed if "\\OT1/cmr" in line)


def test_columns_in_a_terminal_align_beside_wide_letters():
    table = Table("", ("", "mean"), (("联邦平均", "0.5"), ("FedAvg", "0.25")))
    assert render_text(table).splitlines()[1:] == ["联邦平均   0.5", "FedAvg    0.25"]
