"""A card's tables. The main one of a setting has a row per entry, and a column for each of `card.columns`."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterator, Sequence
from math import nan

from fedsim.analysis.cards.records import RunRecord
from fedsim.analysis.comparison import Comparison, name_difference
from fedsim.analysis.paper_table import escape_latex, fit_tabular_to_line
from fedsim.analysis.results.paired_statistics import (
    Paired,
    RoundsToTarget,
    compute_median_rounds_to_target,
    compute_t_confidence_interval,
)
from fedsim.analysis.run_result import NOT_RUN, SUCCESS_STATUSES
from fedsim.analysis.views.table import (
    TextTable,
    format_difference_with_interval,
    format_mean_with_interval,
    format_number,
)
from fedsim.metrics.measured.sampling import SAMPLING_VARIANCE
from fedsim.metrics.registry import get_display_name, get_metric_or_placeholder
from fedsim.metrics.sampling_summary import get_section
from fedsim.scenario.card import BYTES_SENT, BYTES_STORED, Card
from fedsim.scenario.paper_claim import ROUNDS_TO_TARGET, RoundSelector

_HEADERS = {
    BYTES_SENT: "MB sent",
    BYTES_STORED: "MB stored",
    "client_accuracy_p1": "rarest tenth",
    "probe_bias2": "squared bias",
    "probe_variance": "variance",
}


def read_values(comparison: Comparison, metric: str, label: str, at: RoundSelector = None) -> list[float]:
    """Return an entry's value for each seed, or NaN where it has none."""
    if metric == ROUNDS_TO_TARGET:
        return [nan if run.censored else run.round for run in comparison.rounds_to_target[label]]
    if at is not None:
        return comparison.get_metric_values_at_round(metric, label, at)
    measure = next((measure for measure in comparison.measures if metric in (measure.name, measure.metric)), None)
    return [nan] * len(comparison.seeds) if measure is None else comparison.values(measure, label)


def read_rounds_to_target(comparison: Comparison, label: str, other: str | None = None) -> list[RoundsToTarget]:
    """Return an entry's rounds to the target, for the seeds that it and `other` have run."""
    absent = {run.seed for run in comparison.entries if run.label in (label, other) and run.outcome.status == NOT_RUN}
    by_seed = zip(comparison.seeds, comparison.rounds_to_target[label], strict=True)
    return [rounds for seed, rounds in by_seed if seed not in absent]


def build_summary_table(card: Card, setting: str, comparison: Comparison, records: Sequence[RunRecord]) -> TextTable:
    """Return the table of one setting, whose title names the winner if there is one."""
    main, *others = card.shown_columns
    at = None if card.columns else card.claims[0].at
    paired = _pair(comparison, main, at)
    rows = []
    for label in comparison.labels:
        own = [run for run in records if (run.setting, run.entry, run.trial) == (setting, label, None)]
        difference = paired.differences.get(label)
        rows.append(
            (
                _name_row(card, label),
                format_mean_with_interval(paired.intervals[label]),
                "baseline" if difference is None else format_difference_with_interval(difference),
                *(_format_cell(comparison, column, label, own) for column in others),
                _count_runs(comparison, label),
            )
        )
    first = _name_column(card, main) + ("" if at is None else f" (round: {at})")
    header = (
        "",
        first,
        name_difference(comparison),
        *(_name_column(card, name) for name in others),
        "seeds",
    )
    title = f"{setting or 'Results'} (mean ± 95 %): {_name_winner(card, comparison, paired)}"
    return TextTable(title, header, tuple(rows))


def build_difference_tables(card: Card, comparisons: dict[str, Comparison]) -> Iterator[TextTable]:
    """Yield the paired differences of the columns for which the main table has only a mean and its interval."""
    baseline = next(iter(comparisons.values())).baseline
    for metric in card.columns[1:]:
        if metric not in card.metrics or metric.startswith(("probe_", SAMPLING_VARIANCE)):
            continue
        columns = {}
        for setting, comparison in comparisons.items():
            differences = _pair(comparison, metric).differences
            if any(difference.count for difference in differences.values()):
                columns[setting or "difference"] = differences
        rows = tuple(
            (_name_row(card, label), *(format_difference_with_interval(column[label]) for column in columns.values()))
            for label in next(iter(columns.values()), ())
        )
        if rows:
            yield TextTable(
                f"{_name_column(card, metric)}: difference to {baseline} {name_level(card)}", ("", *columns), rows
            )


def name_level(card: Card) -> str:
    """Return the heading for the intervals of differences."""
    return "[95 %, simultaneous]" if card.intervals == "simultaneous" else "[95 %]"


def _pair(comparison: Comparison, metric: str, at: RoundSelector = None) -> Paired:
    values = {label: dict(enumerate(read_values(comparison, metric, label, at))) for label in comparison.labels}
    return Paired(values, comparison.baseline, level=comparison.difference_level)


def _name_row(card: Card, label: str) -> str:
    return f"{label} (oracle)" if label in card.oracles else label


def _name_column(card: Card, column: str) -> str:
    if column == ROUNDS_TO_TARGET and card.target is not None:
        return f"rounds to {card.target.value:g}"
    return _HEADERS.get(column) or get_display_name(column)


def _format_cell(comparison: Comparison, column: str, label: str, records: Sequence[RunRecord]) -> str:
    if column == ROUNDS_TO_TARGET:
        rounds = read_rounds_to_target(comparison, label)
        return str(compute_median_rounds_to_target(rounds)) if rounds else "–"
    if column in (BYTES_SENT, BYTES_STORED):
        totals = [record.totals.get(column, nan) for record in records if not record.exit_code]
        return format_number(compute_t_confidence_interval(totals).mean / 1e6, ",.1f")
    if column == SAMPLING_VARIANCE and any(get_section(record.summary) for record in records):
        return format_number(compute_t_confidence_interval([record.step_variance for record in records]).mean, ".2g")
    interval = compute_t_confidence_interval(read_values(comparison, column, label))
    return format_number(interval.mean, ".2g") if column.startswith("probe_") else format_mean_with_interval(interval)


def _count_runs(comparison: Comparison, label: str) -> str:
    statuses = (run.outcome.status for run in comparison.entries if run.label == label)
    counts = Counter("" if status in SUCCESS_STATUSES else f" {status}" for status in statuses)
    return " + ".join(f"{count}{status}" for status, count in sorted(counts.items()))


def _name_winner(card: Card, comparison: Comparison, paired: Paired) -> str:
    """Name the entry that finished every seed, and whose paired interval beats each rival that has a value."""
    if any(run.outcome.status == NOT_RUN for run in comparison.entries):
        return "incomplete"
    worse = {"higher": "below", "lower": "above", None: None}[get_metric_or_placeholder(card.shown_columns[0]).better]
    counts = {label: interval.count for label, interval in paired.intervals.items() if label not in card.oracles}
    rivals = {label: paired.values[label] for label, count in counts.items() if count}
    for label in rivals:
        differences = Paired(rivals, label, level=paired.level).differences
        sides = {difference.sign_if_significant for difference in differences.values()}
        if sides == {worse} and counts[label] == len(comparison.seeds):
            return f"{label} wins"
    return "no clear winner"


def format_as_latex(tables: Sequence[TextTable]) -> str:
    """Return summary tables as the blocks of a `tabular`. Columns that would not fit a page get further ones."""
    if not tables:
        return ""
    *values, seeds = range(1, len(tables[0].header))
    first = len(values) if len(values) <= 3 else 2
    parts = [[*values[:first], seeds], *(values[start : start + 6] for start in range(first, len(values), 6))]
    return "\\par\\medskip\n".join("\\noindent\n" + _format_tabular(tables, columns) for columns in parts)


def _format_tabular(tables: Sequence[TextTable], columns: Sequence[int]) -> str:
    def escape(text: str) -> str:
        return r"$\pm$".join(escape_latex(part) for part in text.split("±"))

    def format_row(cells: Sequence[str]) -> str:
        values = (re.sub(r"(?<!\w)-(?=\d)", "$-$", escape(cells[column])) for column in columns)
        # After a line break, LaTeX would take a leading [ or * for an option.
        return "{}" * cells[0].startswith(("[", "*")) + " & ".join([escape(cells[0]), *values]) + r" \\"

    lines = [rf"\begin{{tabular}}{{l{'r' * len(columns)}}}", r"\toprule", format_row(tables[0].header)]
    for table in tables:
        lines += [r"\midrule", rf"\multicolumn{{{1 + len(columns)}}}{{l}}{{\emph{{{escape(table.title)}}}}} \\"]
        lines += map(format_row, table.rows)
    return fit_tabular_to_line([*lines, r"\bottomrule", r"\end{tabular}"])
