"""A user's text stays text wherever a table or a chart can hold it, and charts hold the right numbers."""

import subprocess
from html.parser import HTMLParser

import numpy as np
import pytest
from markdown_it import MarkdownIt
from matplotlib.text import Text

from fedsim.analysis.render.html import HtmlReportSection, page
from fedsim.analysis.render.latex import render_latex
from fedsim.analysis.render.layout import draw_paper_figure, draw_screen_figure, save_figure
from fedsim.analysis.render.markdown import render_markdown
from fedsim.analysis.render.text import render_text
from fedsim.analysis.results.confidence_bands import compute_confidence_band
from fedsim.analysis.results.paired_statistics import paired_difference
from fedsim.analysis.views.cells import CellText
from fedsim.analysis.views.chart import Boxes, ForestPlot, HeatMap, MetricSubplot, Plot, Tile, TileMap, label_positions
from fedsim.analysis.views.schedule import _plot_histogram, chart_fit
from fedsim.analysis.views.table import Table, split_columns

TEXT = '="><script>$^$5%|'
TABLE = Table(TEXT, (TEXT,) * 3, ((TEXT, CellText("1", note=TEXT), TEXT),), (TEXT,), prose=1)
AXIS = label_positions(TEXT, [TEXT])
CURVES = {TEXT: compute_confidence_band([(np.arange(2), np.ones(2))])}
CHARTS = [
    MetricSubplot(TEXT, CURVES, "test_loss", x=AXIS, notes=(TEXT,)),
    ForestPlot(TEXT, {TEXT: paired_difference([1, 2], [0, 0])}),
]
PICTURES = [
    TileMap(TEXT, AXIS, AXIS, {(0, 0): Tile(0, text=TEXT)}, (), {(0, 0): TEXT}),
    HeatMap(TEXT, np.ones((1, 1)), [1, 2], [0, 1], AXIS, scale=AXIS),
    Plot(TEXT, AXIS, AXIS, [Boxes(0, 1, 0, 1, TEXT, texts=[TEXT])]),
]


def read_visible_text(html):
    parser, parts = HTMLParser(), []
    parser.handle_data = parts.append
    parser.feed(html)
    return " ".join(parts)


def test_a_table_shows_text_as_it_is():
    markdown = MarkdownIt().enable("table").render(render_markdown(TABLE))
    for shown in (render_text(TABLE), read_visible_text(markdown), read_visible_text(TABLE.as_html())):
        assert shown.count(TEXT) == 8


def test_a_page_has_only_its_own_script():
    assert page(TEXT, CHARTS, [HtmlReportSection.from_table(TABLE)] * 3).count("<script") == 1


@pytest.mark.slow
@pytest.mark.needs("pdflatex")
def test_latex_compiles(tmp_path):
    source = rf"\documentclass{{article}}\usepackage{{booktabs}}\begin{{document}}{render_latex(TABLE)}\end{{document}}"
    (tmp_path / "a.tex").write_text(source)
    subprocess.check_output(["pdflatex", "-interaction=nonstopmode", "-halt-on-error", "a.tex"], cwd=tmp_path)


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["png", "pdf", "svg"])
def test_a_figure_reads_no_formula(kind):
    figure = draw_screen_figure(TEXT, CHARTS + PICTURES) if kind == "png" else draw_paper_figure(CHARTS, heading=TEXT)
    assert b"<script" not in save_figure(figure, kind)
    assert {text.get_parse_math() for text in figure.findobj(Text) if TEXT in text.get_text()} == {False}
    assert figure.get_layout_engine() is not None


def test_prose_is_on_the_left_and_wraps_first():
    rows = (("a", "1", "short"), ("b", "100", "a remark that is too long for one line"))
    lines = render_text(Table("", ("", "", ""), rows, prose=1), 36).splitlines()
    assert lines == ["a    1  short", "b  100  a remark that is too long", "        for one line"]


def test_a_long_histogram_keeps_its_total_and_its_mean():
    bars, mean = _plot_histogram("", "", "", np.bincount([1, 2, 3, 120], minlength=200), first=1).marks
    assert bars.height[[0, 1, -1]].tolist() == [0.5, 0.25, 0.25]
    assert (bars.left + bars.width / 2)[[0, -1]] == pytest.approx([1.5, 119.5])
    assert mean.value == 31.5


def test_a_long_line_keeps_its_spike_in_the_band():
    present = np.zeros((4000, 5), bool)
    present[1234] = True
    (line,) = [*chart_fit({"trace": present})][-1].marks
    assert (line.y[123], line.band[1][123], line.x[123]) == (0.5, 5, 1235.5)


def test_a_wide_table_is_split_without_losing_a_column():
    parts = split_columns(Table("title", tuple("-abcdefghi"), (tuple("m123456789"),)))
    assert [(part.title, "".join(part.header + part.rows[0])) for part in parts] == [
        ("title", "-abcdem12345"),
        ("", "-fghim6789"),
    ]
