"""Output for papers: tables in LaTeX, Markdown and CSV, and figures in PDF and SVG."""

from __future__ import annotations

import io
import re
import subprocess
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path

import numpy as np
import pandas as pd
import pytest

from fedsim.analysis.comparison import Comparison
from fedsim.analysis.render.figures import render_vector_figure
from fedsim.analysis.render.latex import render_latex
from fedsim.analysis.render.layout import COLUMN_WIDTH, TEXT_WIDTH
from fedsim.analysis.render.markdown import render_markdown
from fedsim.analysis.render.text import render_csv
from fedsim.analysis.results.compared import ComparedRun
from fedsim.analysis.results.confidence_bands import compute_confidence_band
from fedsim.analysis.results.paired_statistics import paired_difference
from fedsim.analysis.run_result import RunResult
from fedsim.analysis.views.chart import ForestPlot, MetricSubplot
from fedsim.analysis.views.comparison import (
    build_comparison_tables,
    build_paper_frame,
    build_paper_table,
)
from fedsim.metrics import Evaluated, RunEnded
from fedsim.store.database import Store
from tests.metrics.conftest import started

pytestmark = pytest.mark.slow

Levels = Mapping[str, Sequence[float]]


def compared(folder: Path, levels: Levels, metric: str = "test_accuracy", failed: Sequence[str] = ()) -> Comparison:
    """Return a comparison of strategies whose runs end at these levels, seed by seed."""
    entries = []
    store = folder / "fedsim.db"
    with Store(store) as opened:
        for label, values in levels.items():
            for seed, value in enumerate(values):
                run = f"{label}-{seed}"
                opened.write([started(run, name="toy", seed=seed, rounds=2)])
                opened.write([Evaluated(run=run, round=r, values={metric: v}) for r, v in ((0, 0.1), (2, value))])
                opened.write([RunEnded(run=run, status="completed", summary={})])
                about = {"run": run, "store": str(store)}
                entries.append(ComparedRun(label, seed, RunResult(folder, "completed", about, int(label in failed))))
    seeds = tuple(range(len(next(iter(levels.values())))))
    return Comparison("to_y", folder, dict.fromkeys(levels), next(iter(levels)), seeds, tuple(entries))


def find_best(comparison):
    flags = build_paper_frame(comparison).set_index("strategy")[f"{comparison.measures[0].name}_best"]
    return next(iter(flags.index[flags]), None)


def as_latex(comparison):
    return render_latex(build_paper_table(comparison))


def as_markdown(comparison):
    return render_markdown(build_paper_table(comparison))


def as_csv(comparison):
    return render_csv(build_paper_frame(comparison))


CLEAR = {"fed_avg": [0.60, 0.62, 0.64], "b&c": [0.70, 0.725, 0.74], "mifa": [0.65, 0.66, 0.70]}
CLOSE = {**CLEAR, "mifa": [0.60, 0.75, 0.80]}


def test_winner_is_bold_if_it_beats_all_others_significantly(tmp_path: Path) -> None:
    found = compared(tmp_path, CLEAR)
    assert find_best(found) == "b&c"
    assert as_latex(found).count(r"\mathbf{") == 1
    assert r"b\&c & $\mathbf{0.722}{\scriptstyle\,\pm\,0.050}$" in as_latex(found)
    assert "| b&c | **0.722** ± 0.050 |" in as_markdown(found)


def test_all_that_no_other_beats_are_bold(tmp_path: Path) -> None:
    found = compared(tmp_path, CLOSE)
    assert paired_difference(CLOSE["b&c"], CLOSE["fed_avg"]).p_value < 0.05  # the baseline alone is beaten
    assert paired_difference(CLOSE["b&c"], CLOSE["mifa"]).p_value > 0.05
    assert find_best(found) is None
    assert re.findall(r"^(\S+) & \$\\mathbf", as_latex(found), re.MULTILINE) == [r"b\&c", "mifa"]
    assert re.findall(r"^\| (\S+) \| \*\*", as_markdown(found), re.MULTILINE) == ["b&c", "mifa"]


def test_the_lowest_loss_is_the_best(tmp_path: Path) -> None:
    found = compared(tmp_path, CLEAR, metric="test_loss")
    assert find_best(found) == "fed_avg"
    assert r"test loss $\downarrow$" in as_latex(found)


def test_rounding_error_gives_no_interval(tmp_path: Path) -> None:
    found = compared(tmp_path, {"a": [4 / 3, 4 / 3, 4 / 3 + 4e-16]}, metric="test_loss")
    assert "| a | 1.33 ± 0.00 |" in as_markdown(found)


def test_table_shows_seed_counts_if_values_are_missing(tmp_path: Path) -> None:
    found = compared(tmp_path, {"a": [0.5, 0.6, np.nan], "b": [0.5, 0.6, 0.7]})
    table = build_comparison_tables(found)[0]
    assert (table.header[2], [row[2] for row in table.rows]) == ("seeds", ["2/3", "3/3"])
    assert pd.read_csv(io.StringIO(as_csv(found)))["test_accuracy_seeds"].tolist() == [2, 3]
    assert found.table["test_accuracy_seeds"].tolist() == [2, 3]
    assert "seeds" not in build_comparison_tables(compared(tmp_path / "all", CLEAR))[0].header


def test_initial_model_is_excluded_from_the_last_evaluations(tmp_path: Path) -> None:
    found = replace(compared(tmp_path, CLEAR), last=3)
    assert found.table.loc["fed_avg", "test_accuracy"] == pytest.approx(0.62)
    # One evaluation is used, and three were requested.
    assert re.search(r"last evaluation\b.*\b3\b", build_comparison_tables(found)[0].title)


@pytest.mark.parametrize("metric", ["update_variance", "probe_variance.fedvarp", "probe_bias2.mifa"])
def test_variances_and_biases_are_means_over_rounds_whatever_their_tag(metric: str, tmp_path: Path) -> None:
    found = replace(compared(tmp_path, CLEAR, metric=metric), extra_metrics=(metric,))
    assert [measure.is_mean_over_rounds for measure in found.measures] == [True]


def test_one_seed_makes_nothing_bold(tmp_path: Path) -> None:
    found = compared(tmp_path, {label: values[:1] for label, values in CLEAR.items()})
    assert find_best(found) is None
    assert "$0.700$" in as_latex(found)


def test_failed_strategy_gets_a_dash_and_is_not_compared(tmp_path: Path) -> None:
    found = compared(tmp_path, CLOSE, failed=["mifa"])
    assert find_best(found) is None
    assert re.search(r"^b\\&c & \$\\mathbf", as_latex(found), re.MULTILINE)
    assert re.search(r"^mifa & -- ", as_latex(found), re.MULTILINE)
    assert "3 failed runs" in as_markdown(found)


def test_latex_table_uses_booktabs_with_complete_rows(tmp_path: Path) -> None:
    lines = re.search(r"\\begin{tabular}.*\\end{tabular}", as_latex(compared(tmp_path, CLEAR)), re.S)[0].splitlines()
    assert lines[0] == r"\begin{tabular}{@{}lcc}"
    assert [lines[k] for k in (1, 3, -2, -1)] == [r"\toprule", r"\midrule", r"\bottomrule", r"\end{tabular}"]
    rows = [lines[2], *lines[4:-2]]
    assert len(rows) == 4
    assert all(row.endswith(r" \\") and len(re.findall(r"(?<!\\)&", row)) == 2 for row in rows)
    assert all("_" not in row.replace(r"\_", "") for row in rows)


def test_the_csv_has_the_numbers_unrounded(tmp_path: Path) -> None:
    table = pd.read_csv(io.StringIO(as_csv(compared(tmp_path, CLEAR))), index_col="strategy")
    assert table.loc["fed_avg", "test_accuracy"] == pytest.approx(0.62)
    assert table.loc["fed_avg", "test_accuracy_high"] == pytest.approx(0.62 + 4.302653 * 0.02 / 3**0.5)
    assert table["test_accuracy_best"].tolist() == [False, True, False]


@pytest.mark.needs("pdflatex")
def test_the_latex_table_compiles_with_pdflatex(tmp_path: Path) -> None:
    found = compared(
        tmp_path, {**CLEAR, r"a\b^~<%>#{}$|": [1e-7, 2e-7, 3e-7], "[12] tuned": [0.1] * 3, "*tuned": [0.2] * 3}
    )
    assert not re.search(r"\\\\\s*[\[*]", as_latex(found))  # LaTeX would swallow a * without an error
    preamble, end = r"\documentclass{article}\usepackage{booktabs}\begin{document}", r"\end{document}"
    text = f"{preamble}\n{as_latex(found)}{end}\n"
    (tmp_path / "paper.tex").write_text(text)
    command = ["pdflatex", "-interaction=nonstopmode", "-halt-on-error", "paper.tex"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=120, check=False)
    assert done.returncode == 0, done.stdout[-2000:]


def panels(count: int = 1) -> list[MetricSubplot | ForestPlot]:
    series = [(np.array([0, 1, 2]), np.array([0.1, level, 0.99])) for level in (0.5, 1.0)]
    return [
        MetricSubplot("test accuracy", {"fedavg": compute_confidence_band(series).clip_to_range(0, 1)}, "test_accuracy")
        for _ in range(count)
    ]


@pytest.mark.parametrize(("count", "width"), [(1, COLUMN_WIDTH), (3, COLUMN_WIDTH), (4, TEXT_WIDTH)])
def test_a_figure_is_as_wide_as_a_column_or_as_the_text(count: int, width: float) -> None:
    box = re.search(rb"/MediaBox \[ 0 0 ([0-9.]+) ", render_vector_figure("x", panels(count), "pdf"))
    assert box is not None
    assert float(box[1]) / 72 == pytest.approx(width, abs=0.01)


def test_fonts_are_in_the_pdf_as_truetype() -> None:
    made = render_vector_figure("x", panels(), "pdf")
    assert b"/FontFile2" in made
    assert b"/Type3" not in made


def test_an_svg_needs_no_font() -> None:
    made = render_vector_figure("x", panels(), "svg").decode()
    assert made.startswith("<?xml")
    assert "<text" not in made


@pytest.mark.parametrize("kind", ["pdf", "svg"])
def test_the_same_input_gives_the_same_bytes(kind: str) -> None:
    assert render_vector_figure("x", panels(), kind) == render_vector_figure("x", panels(), kind)  # type: ignore[arg-type]


def test_accuracy_band_is_clipped_to_0_and_1(tmp_path: Path) -> None:
    found = compared(tmp_path, {"fedavg": [0.5, 0.99, 0.999]})
    raw = compute_confidence_band(found.series("test_accuracy", "fedavg"))
    curve = found.curves("test_accuracy")["fedavg"]
    assert raw.high[-1] > 1
    assert (curve.high.max(), curve.mean.tolist()) == (1.0, raw.mean.tolist())
    assert curve.low.min() >= 0


def test_loss_band_is_clipped_at_0(tmp_path: Path) -> None:
    found = compared(tmp_path, {"fedavg": [0.01, 0.5, 3.0]}, metric="test_loss")
    assert compute_confidence_band(found.series("test_loss", "fedavg")).low[-1] < 0
    assert found.curves("test_loss")["fedavg"].low[-1] == 0


def test_a_negative_loss_keeps_its_band_and_a_linear_axis(tmp_path: Path) -> None:
    found = compared(tmp_path, {"fedavg": [-9.0, -8.5, -8.0]}, metric="test_loss")
    assert found.curves("test_loss")["fedavg"].low[-1] < -8.5
    for last, is_log in ((0.05, True), (-3.0, False)):
        curve = compute_confidence_band([(np.arange(3), np.array([2.0, 0.1, last]))])
        assert (MetricSubplot("", {"a": curve}, "test_loss").log_y_axis_lower_limit is not None) == is_log


def test_axes_show_whole_rounds_and_units() -> None:
    from matplotlib.figure import Figure

    from fedsim.analysis.render.axes import draw_chart

    one = compute_confidence_band([(np.array([0, 1, 2]), np.array([1.0, 2.0, 2.0]))])
    axes = Figure().add_subplot()
    draw_chart(axes, MetricSubplot("clients that came", {"a": one}, "cohort_size"), {"a": 0})
    assert axes.get_ylabel() == "cohort (clients)"
    assert all(tick == int(tick) for tick in (*axes.get_xticks(), *axes.get_yticks()))


@pytest.mark.parametrize(("low", "labels"), [(15, ["20", "50", "200", "500"]), (9, [])])
def test_a_log_axis_with_one_power_of_ten_labels_further_ticks(low: int, labels: list[str]) -> None:
    from matplotlib.figure import Figure

    from fedsim.analysis.render.axes import _set_log_scale

    axes = Figure().add_subplot()
    _set_log_scale(axes, "y")
    axes.set_ylim(low, 700)
    shown = [text.get_text() for text in axes.get_yticklabels(minor=True) if low <= text.get_position()[1] <= 700]
    assert [*filter(None, shown)] == labels
    axes.yaxis.set_major_formatter("{x:g} B")
    assert axes.yaxis.get_minor_formatter()(20) == ("20 B" if labels else "")


def test_a_long_title_has_several_lines_in_latex(tmp_path: Path) -> None:
    made = as_latex(compared(tmp_path, CLEAR, metric="consensus_distance"))
    assert r" & \shortstack{consensus distance\\(norm\textsuperscript{2}) $\downarrow$} " in made
