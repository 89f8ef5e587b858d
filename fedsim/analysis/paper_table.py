"""Publication tables in LaTeX, Markdown and CSV, with one row per strategy and one column per measure.

Each mean is rounded to the precision of its confidence interval. The best mean is bold only if the paired t-test over
seeds finds it significantly better than every other strategy.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from math import floor, isfinite, log10
from textwrap import wrap
from typing import TYPE_CHECKING, Any

from fedsim.analysis.paired import LEVEL, ConfidenceInterval, compute_median_rounds, paired_difference
from fedsim.metrics.csv_text import escape_text_cells
from fedsim.metrics.registry import format_unit, get_display_name

if TYPE_CHECKING:
    from fedsim.analysis.comparison import Comparison, Measure

WIDE = 20
"""Column titles in LaTeX are wrapped at this many characters."""
TEX, MARKDOWN, CSV = "table.tex", "table.md", "table.csv"


@dataclass(frozen=True)
class TableSyntax:
    """The syntax of an output format: text escaping, scientific notation, plus-minus, bold, and direction arrows."""

    text: Callable[[str], str]
    power: str
    value: str
    interval: str
    bold: str
    up: str
    down: str


def escape_latex(text: str) -> str:
    r"""Escape text for a LaTeX table cell.

    >>> print(escape_latex("fedavg:normalise=inverse_probability & 95 %"))
    fedavg:normalise=inverse\_probability \& 95 \%
    """
    found = {"\\": r"\textbackslash{}", "~": r"\textasciitilde{}", "^": r"\textasciicircum{}"}
    found |= {"<": r"\textless{}", ">": r"\textgreater{}", "|": r"\textbar{}", '"': r"\textquotedbl{}"}
    found |= {"²": r"\textsuperscript{2}"}
    found |= {letter: f"\\{letter}" for letter in "&%$#_{}"}
    escaped = "".join(found.get(letter, letter) for letter in " ".join(text.split()))
    # A leading [ or * would be read as an argument of the preceding line break or rule.
    return "{}" + escaped if escaped.startswith(("[", "*")) else escaped


def escape_markdown(text: str) -> str:
    r"""Escape text for a Markdown table cell.

    >>> print(escape_markdown("a_b | <i>"))
    a\_b \| \<i\>
    """
    return "".join(f"\\{letter}" if letter in r"\`*_{}[]<>#|~" else letter for letter in " ".join(text.split()))


_TEX = TableSyntax(
    escape_latex, r"{} \times 10^{{{}}}", "${}$", r"{} \pm {}", r"\mathbf{{{}}}", r"$\uparrow$", r"$\downarrow$"
)
_MARKDOWN = TableSyntax(escape_markdown, "{}e{}", "{}", "{} ± {}", "**{}**", "↑", "↓")


def as_tex(found: Comparison) -> str:
    r"""Return the table in LaTeX; a paper needs `\usepackage{booktabs}` for it."""
    header, rows = _format_header(found, _TEX), _build_rows(found, _TEX)
    lines = [
        f"% {line}" for line in (*_format_caption(found).splitlines(), r"Needs \usepackage{booktabs} in the preamble.")
    ]
    lines += [rf"\begin{{tabular}}{{l{'r' * (len(header) - 1)}}}", r"\toprule", _tex_row(header), r"\midrule"]
    lines += [*map(_tex_row, rows), r"\bottomrule", r"\end{tabular}"]
    return "\n".join(lines) + "\n"


def as_markdown(found: Comparison) -> str:
    """Return the table in Markdown, followed by its caption."""
    header, rows = _format_header(found, _MARKDOWN), _build_rows(found, _MARKDOWN)
    rule = ["---", *("---:" for _ in header[1:])]
    lines = ["| " + " | ".join(cells) + " |" for cells in (header, rule, *rows)]
    return "\n".join([*lines, "", *(escape_markdown(line) for line in _format_caption(found).splitlines())]) + "\n"


def as_csv(found: Comparison) -> str:
    """Return the table as CSV with unrounded numbers: the mean, the interval's limits, and whether the mean is best."""
    import pandas as pd

    rows = []
    for label in found.labels:
        row: dict[str, Any] = {"strategy": label, "seeds": len(found.seeds)}
        for measure in found.measures:
            one = found.summaries[measure.name][label].interval
            row |= {measure.name: one.mean, f"{measure.name}_low": one.low, f"{measure.name}_high": one.high}
            row[f"{measure.name}_seeds"] = one.count
            row[f"{measure.name}_best"] = label == find_significant_winner(found, measure)
        if found.target is not None:
            row["rounds_to_target"] = str(compute_median_rounds(found.reached[label]))
        rows.append(row)
    return escape_text_cells(pd.DataFrame(rows)).to_csv(index=False)


def find_significant_winner(found: Comparison, measure: Measure) -> str | None:
    """Return the strategy that is significantly better than all others by the paired t-test, or None.

    Strategies without a finished run are ignored. The result is None if the measure has no better direction.
    """
    values = {label: found.values(measure, label) for label in found.labels}
    means = {label: found.summaries[measure.name][label].interval.mean for label in found.labels}
    means = {label: mean for label, mean in means.items() if isfinite(mean)}
    if len(means) < 2 or measure.better is None:
        return None
    most = measure.better == "higher"
    first = (max if most else min)(means, key=means.__getitem__)
    sides = {paired_difference(values[first], values[label]).verdict for label in means if label != first}
    return first if sides == {"above" if most else "below"} else None


def format_mean_and_half_width(mean: float, half: float) -> tuple[str, str]:
    """Format a half-width with two significant digits, and the mean with the same number of decimals.

    >>> format_mean_and_half_width(0.97214, 0.00351)
    ('0.9721', '0.0035')
    >>> format_mean_and_half_width(12345.6, 234.0)
    ('12346', '234')
    >>> format_mean_and_half_width(0.5, float("nan"))
    ('0.5', '')
    """
    if not isfinite(half):
        return f"{mean:.4g}", ""
    if half == 0:
        return f"{mean:.4g}", "0"
    places = max(0, 1 - floor(log10(half)))
    return f"{mean:.{places}f}", f"{half:.{places}f}"


def _format_cell(one: ConfidenceInterval, bold: bool, form: TableSyntax) -> str:
    if not isfinite(one.mean):
        return "–" if form is _MARKDOWN else "--"
    size = floor(log10(abs(one.mean))) if one.mean else 0
    power = size if not -3 <= size <= 5 else 0
    mean, half = format_mean_and_half_width(one.mean / 10.0**power, one.half_width / 10.0**power)
    mean = form.bold.format(mean) if bold else mean
    text = form.interval.format(mean, half) if half else mean
    if power:
        text = form.power.format(f"({text})" if half else text, power)
    return form.value.format(text)


def _format_header(found: Comparison, form: TableSyntax) -> list[str]:
    cells = ["strategy"]
    for measure in found.measures:
        unit = format_unit(measure.metric)
        title = f"{measure.title} ({unit})" if unit else measure.title
        arrow = {"higher": form.up, "lower": form.down, None: ""}[measure.better]
        cells.append(_format_column_title(title, arrow, form))
    if found.target is not None:
        cells.append(
            _format_column_title(
                f"rounds to {get_display_name(found.target.metric)} {found.target.value:.10g}", form.down, form
            )
        )
    return cells


def _format_column_title(title: str, arrow: str, form: TableSyntax) -> str:
    """Return a column title. In LaTeX, long titles are wrapped."""
    lines = [form.text(line) for line in (wrap(title, WIDE) if form is _TEX else [title])]
    lines[-1] = f"{lines[-1]} {arrow}".rstrip()
    return lines[0] if len(lines) == 1 else "\\shortstack[r]{" + r"\\".join(lines) + "}"


def _build_rows(found: Comparison, form: TableSyntax) -> list[list[str]]:
    winners = {measure.name: find_significant_winner(found, measure) for measure in found.measures}
    rows = []
    for label in found.labels:
        intervals = {measure.name: found.summaries[measure.name][label].interval for measure in found.measures}
        row = [
            form.text(found.shown(label)),
            *(_format_cell(one, label == winners[name], form) for name, one in intervals.items()),
        ]
        if found.target is not None:
            row.append(form.value.format(str(compute_median_rounds(found.reached[label]))))
        rows.append(row)
    return rows


def _format_caption(found: Comparison) -> str:
    count = len(found.seeds)
    failed = f"; {len(found.failed)} failed runs are excluded" if found.failed else ""
    return (
        f"{' '.join(found.name.split())}: mean ± half the {LEVEL:.0%} interval over {count} seed{'s' * (count > 1)}"
        f"{failed}.\nBold: better than every other strategy by the paired t-test over seeds at {1 - LEVEL:.0%}."
    )


def _tex_row(cells: list[str]) -> str:
    return " & ".join(cells) + r" \\"
