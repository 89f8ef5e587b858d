"""Publication tables in LaTeX, Markdown and CSV, with one row per strategy and one column per metric.

The best mean is bold only if the paired t-test over seeds finds it significantly better than every other strategy.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from dataclasses import dataclass
from math import isfinite
from textwrap import wrap
from typing import TYPE_CHECKING, Any

from fedsim.analysis.comparison import list_preparations
from fedsim.analysis.results.paired_statistics import (
    CONFIDENCE_LEVEL,
    ConfidenceInterval,
    compute_median_rounds_to_target,
    paired_difference,
)
from fedsim.analysis.results.preparation import Preparations
from fedsim.analysis.views.table import choose_digits
from fedsim.metrics.csv_escaping import escape_text_cells
from fedsim.metrics.registry import format_unit, get_display_name
from fedsim.metrics.validity import NOT_MEASURED
from fedsim.privacy.description import describe_units_of_epsilon

if TYPE_CHECKING:
    from fedsim.analysis.comparison import Comparison, ComparisonMetric

TITLE_WRAP_LENGTH = 20
"""Column titles in LaTeX are wrapped at this many characters."""
_GREEK = (
    "alpha beta gamma delta varepsilon zeta eta theta iota kappa lambda mu nu xi pi rho sigma tau phi chi psi omega"
)
_CAPITALS = "Gamma Delta Theta Lambda Xi Pi Sigma Phi Psi Omega"
_SIGNS = "mu pm times leq geq approx infty rightarrow dagger ell bigtriangledown"
_MATH_SYMBOLS = dict(
    zip("αβγδεζηθικλμνξπρστφχψωΓΔΘΛΞΠΣΦΨΩµ±×≤≥≈∞→†ℓ▽", f"{_GREEK} {_CAPITALS} {_SIGNS}".split(), strict=True)
)
"""The LaTeX commands of characters that pdflatex cannot read."""
TEX_FILE, MARKDOWN_FILE, TABLE_CSV_FILE = "table.tex", "table.md", "table.csv"


@dataclass(frozen=True)
class TableMarkupSyntax:
    """How LaTeX or Markdown writes the parts of a results table: text, powers of ten, plus-minus, bold and arrows."""

    escape: Callable[[str], str]
    scientific_format: str
    number_format: str
    interval_format: str
    bold_format: str
    up_arrow: str
    down_arrow: str


def escape_latex(text: str) -> str:
    r"""Escape text for a LaTeX table cell.

    >>> print(escape_latex("fedavg:normalise=inverse_probability & 95 %"))
    fedavg:normalise=inverse\_probability \& 95 \%
    """
    replacements = {"\\": r"\textbackslash{}", "~": r"\textasciitilde{}", "^": r"\textasciicircum{}"}
    replacements |= {"<": r"\textless{}", ">": r"\textgreater{}", "|": r"\textbar{}", '"': r'\texttt{"}'}
    replacements |= {"²": r"\textsuperscript{2}", "–": "--", "°": r"$^\circ$"}
    replacements |= {letter: rf"$\{name}$" for letter, name in _MATH_SYMBOLS.items()}
    replacements |= {letter: f"\\{letter}" for letter in "&%$#_{}"}
    escaped = "".join(replacements.get(letter, letter) for letter in " ".join(text.split()))
    # A leading [ or * would be read as an argument of the preceding line break or rule.
    return "{}" + escaped if escaped.startswith(("[", "*")) else escaped


def escape_markdown(text: str) -> str:
    r"""Escape text for a Markdown table cell.

    >>> print(escape_markdown("a_b | <i>"))
    a\_b \| \<i\>
    """
    # An ampersand is markup only at the start of an entity such as &amp;.
    return re.sub(r"[\\`*_{}\[\]<>#|~$]|&(?=#?\w+;)", r"\\\g<0>", " ".join(text.split()))


_TEX = TableMarkupSyntax(
    escape_latex, r"{} \times 10^{{{}}}", "${}$", r"{} \pm {}", r"\mathbf{{{}}}", r"$\uparrow$", r"$\downarrow$"
)
_MARKDOWN = TableMarkupSyntax(escape_markdown, "{}e{}", "{}", "{} ± {}", "**{}**", "↑", "↓")


def format_comparison_as_latex(comparison: Comparison) -> str:
    r"""Return the results of a strategy comparison as a LaTeX table. It needs `\usepackage{booktabs}`."""
    header, rows = _format_header(comparison, _TEX), _build_strategy_rows(comparison, _TEX)
    prepared = (" ".join(line.split()) for line in list_preparations({"": comparison}).as_lines())
    comments = (*_format_caption(comparison).splitlines(), *prepared, r"Needs \usepackage{booktabs} in the preamble.")
    lines = [f"% {line}" for line in comments]
    lines += [rf"\begin{{tabular}}{{l{'r' * (len(header) - 1)}}}", r"\toprule", _format_tex_row(header), r"\midrule"]
    lines += [*map(_format_tex_row, rows), r"\bottomrule", r"\end{tabular}"]
    return "\n".join(lines) + "\n"


def format_comparison_as_markdown(comparison: Comparison) -> str:
    """Return the results of a strategy comparison as a Markdown table, followed by its caption."""
    header, rows = _format_header(comparison, _MARKDOWN), _build_strategy_rows(comparison, _MARKDOWN)
    rule = ["---", *("---:" for _ in header[1:])]
    lines = ["| " + " | ".join(cells) + " |" for cells in (header, rule, *rows)]
    prepared = list_preparations({"": comparison})
    caption = map(escape_markdown, (*_format_caption(comparison).splitlines(), *prepared.notes))
    return "\n".join([*lines, "", *caption, *format_choices_as_markdown(prepared)]) + "\n"


def format_choices_as_markdown(prepared: Preparations) -> list[str]:
    """Return the lines of the table of what tuning chose, which follows a table of results."""
    if (table := prepared.table) is None:
        return []
    header, *rows = (map(escape_markdown, row) for row in (table.header, *table.rows))
    lines = [f"| {' | '.join(cells)} |" for cells in (header, ["---"] * len(table.header), *rows)]
    return ["", f"{escape_markdown(table.title)}:", "", *lines]


def format_comparison_as_csv(comparison: Comparison) -> str:
    """Return the results of a strategy comparison as CSV, with unrounded means, intervals and a flag for the best."""
    import pandas as pd

    rows = []
    for label in comparison.labels:
        row: dict[str, Any] = {"strategy": label, "seeds": len(comparison.seeds)}
        for measure in comparison.measures:
            interval = comparison.summaries[measure.name][label].interval
            row |= {
                measure.name: interval.mean,
                f"{measure.name}_low": interval.low,
                f"{measure.name}_high": interval.high,
            }
            row[f"{measure.name}_seeds"] = interval.count
            row[f"{measure.name}_best"] = label == find_significantly_best_strategy(comparison, measure)
        if comparison.target is not None:
            row["rounds_to_target"] = "".join(_format_rounds_to_target(comparison, label))
        rows.append(row)
    frame = pd.DataFrame(rows)
    columns = sorted(map(str, frame.columns), key=comparison._comes_last)
    return escape_text_cells(frame[columns]).to_csv(index=False)


def find_significantly_best_strategy(comparison: Comparison, measure: ComparisonMetric) -> str | None:
    """Return the strategy that is significantly better than all others by the paired t-test, or None.

    Strategies without a finished run are ignored. The result is None if neither high nor low values are better,
    and for epsilons with different neighbors or deltas.
    """
    if measure.name.startswith("dp_epsilon"):
        sections = [run.get_summary_section("privacy") for run in comparison._results.runs.runs]
        if len({(privacy.get("neighbors"), privacy.get("delta")) for privacy in sections if privacy}) > 1:
            return None
    values = {label: comparison.values(measure, label) for label in comparison.labels}
    means = {label: comparison.summaries[measure.name][label].interval.mean for label in comparison.labels}
    means = {label: mean for label, mean in means.items() if isfinite(mean)}
    if len(means) < 2 or measure.better_direction is None:
        return None
    higher = measure.better_direction == "higher"
    best = (max if higher else min)(means, key=means.__getitem__)
    sides = {paired_difference(values[best], values[label]).sign_if_significant for label in means if label != best}
    return best if sides == {"above" if higher else "below"} else None


def _format_mean_and_interval_cell(
    interval: ConfidenceInterval, metric: str, bold: bool, syntax: TableMarkupSyntax
) -> str:
    if not isfinite(interval.mean):
        return "–" if syntax is _MARKDOWN else "--"
    digits = choose_digits(interval.mean, metric)
    mean = digits.format_mantissa(interval.mean)
    half = digits.format_mantissa(interval.half_width) if isfinite(interval.half_width) else ""
    mean = syntax.bold_format.format(mean) if bold else mean
    text = syntax.interval_format.format(mean, half) if half else mean
    if digits.power:
        text = syntax.scientific_format.format(f"({text})" if half else text, digits.power)
    return syntax.number_format.format(text)


def _format_header(comparison: Comparison, syntax: TableMarkupSyntax) -> list[str]:
    cells = ["strategy"]
    for measure in comparison.measures:
        unit = format_unit(measure.metric)
        title = f"{measure.title} ({unit})" if unit else measure.title
        arrow = {"higher": syntax.up_arrow, "lower": syntax.down_arrow, None: ""}[measure.better_direction]
        cells.append(_format_column_title(title, arrow, syntax))
    if comparison.target is not None:
        cells.append(
            _format_column_title(
                f"rounds to {get_display_name(comparison.target.metric)} {comparison.target.value:.10g}",
                syntax.down_arrow,
                syntax,
            )
        )
    return _order_cells(comparison, cells)


def _order_cells(comparison: Comparison, cells: list[str]) -> list[str]:
    names = ["strategy", *(measure.name for measure in comparison.measures), "rounds_to_target"]
    # For a reader, the sampling variance stays beside the bias.
    return [cells[k] for k in sorted(range(len(cells)), key=lambda k: comparison._comes_last(names[k]) == 1)]


def _format_column_title(title: str, arrow: str, syntax: TableMarkupSyntax) -> str:
    """Return the title of a table column with its direction arrow. In LaTeX, long titles are wrapped."""
    lines = [syntax.escape(line) for line in (wrap(title, TITLE_WRAP_LENGTH) if syntax is _TEX else [title])]
    lines[-1] = f"{lines[-1]} {arrow}".rstrip()
    return lines[0] if len(lines) == 1 else "\\shortstack[r]{" + r"\\".join(lines) + "}"


def _build_strategy_rows(comparison: Comparison, syntax: TableMarkupSyntax) -> list[list[str]]:
    winners = {measure.name: find_significantly_best_strategy(comparison, measure) for measure in comparison.measures}
    rows = []
    for label in comparison.labels:
        row = [syntax.escape(comparison.format_strategy_label(label))]
        for measure in comparison.measures:
            interval = comparison.summaries[measure.name][label].interval
            row.append(_format_mean_and_interval_cell(interval, measure.metric, label == winners[measure.name], syntax))
        if comparison.target is not None:
            median, note = _format_rounds_to_target(comparison, label)
            row.append(syntax.number_format.format(median) + note if median else note)
        rows.append(_order_cells(comparison, row))
    return rows


def _format_rounds_to_target(comparison: Comparison, label: str) -> tuple[str, str]:
    """Return the median rounds to the target, and a note if only some of the seeds reached it."""
    if not comparison._is_target_measured(label):
        return "", NOT_MEASURED
    runs = comparison.rounds_to_target[label]
    reached = sum(not run.censored for run in runs)
    note = f" ({reached}/{len(runs)} reached)" if 0 < reached < len(runs) else ""
    return str(compute_median_rounds_to_target(runs)), note


def _format_caption(comparison: Comparison) -> str:
    name, count = " ".join(comparison.name.split()), len(comparison.seeds)
    failed = f"; {len(comparison.failed)} failed runs are excluded" if comparison.failed else ""
    final = [measure for measure in comparison.measures if measure.reduction == "final"]
    last = min(map(comparison.count_evaluations_in_final_mean, final), default=1)
    averaged = f"; a run's final value is the mean of its last {last} evaluations" if last > 1 else ""
    units = describe_units_of_epsilon(run.get_summary_section("privacy") for run in comparison._results.runs.runs)
    caption = (
        f"{name}: mean ± half the {CONFIDENCE_LEVEL:.0%} confidence interval over {count} seed{'s' * (count > 1)}"
        f"{averaged}{failed}.\n"
        f"Bold: better than every other strategy by the paired t-test over seeds at {1 - CONFIDENCE_LEVEL:.0%}."
    )
    results, variance = comparison._results, []
    for measure in comparison.measures:
        if results.describe_averaging(measure.metric):
            notes = [results.describe_mean(measure.metric), *results.list_notes(measure.metric)]
            variance.append(" ".join(f"{measure.title.capitalize()}: {'; '.join(notes)}.".split()))
    return "\n".join([caption, *variance, *units])


def _format_tex_row(cells: list[str]) -> str:
    return " & ".join(cells) + r" \\"


def fit_tabular_to_line(tabular: list[str]) -> str:
    """Wrap the lines of a LaTeX `tabular`, so that it takes a smaller font if it is wider than the line."""
    lines = [
        r"% Needs \usepackage{booktabs} in the preamble.",
        r"\begingroup",
        r"\def\results{%",
        "\n".join(tabular) + "}%",
        r"\def\iftoowide#1{\sbox0{\results}\ifdim\wd0>\linewidth#1\fi}%",
        r"\iftoowide{\setlength{\tabcolsep}{4pt}}\iftoowide{\small}\iftoowide{\footnotesize}%",
        r"\iftoowide{\scriptsize}\iftoowide{\setlength{\tabcolsep}{2.5pt}}\iftoowide{\tiny}%",
        r"\results\endgroup",
    ]
    return "\n".join(lines) + "\n"
