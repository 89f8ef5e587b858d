"""The value `Table`, which every format renders, and the text of its cells."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from math import ceil, isfinite
from operator import itemgetter
from textwrap import wrap
from typing import Any

from fedsim.analysis.results.decisions import Paired
from fedsim.analysis.results.digits import choose_digits, format_number
from fedsim.analysis.results.paired_statistics import CONFIDENCE_LEVEL, ConfidenceInterval
from fedsim.analysis.views.cells import CellText, TableContent, format_difference_with_interval
from fedsim.core.addresses import hide_option, hide_passwords
from fedsim.core.wording import count_noun
from fedsim.metrics.metric import Metric

MEAN_HEADING = "mean ± 95 % CI"
NOTE_LINES = 3


@dataclass(frozen=True)
class Table(TableContent):
    """A table that can show itself."""

    def as_text(self) -> str:
        """Return the table as plain text with aligned columns, for a terminal."""
        from fedsim.analysis.render.text import render_text

        return render_text(self)

    def as_html(self) -> str:
        """Return the table as HTML. The text of every cell is escaped."""
        from fedsim.analysis.render.html import render_html

        return render_html(self)


def format_hyperparameter_value(value: Any) -> str:
    """Format a hyperparameter value for a table or label. Each scalar in it is cut to 40 characters."""
    if isinstance(value, Mapping):
        return " ".join(format_hyperparameter_value(hide_option(str(key), inner)) for key, inner in value.items())
    text = f"{value:g}" if isinstance(value, float) else hide_passwords(str(value))
    return text if len(text) <= 40 else f"{text[:37]}..."


def format_settings(values: Mapping[str, Any]) -> str:
    """Format scenario keys and their values as one line of text.

    >>> format_settings({"client.lr": 0.1, "seed": 2})
    'client.lr=0.1, seed=2'
    """
    return ", ".join(f"{key}={format_hyperparameter_value(hide_option(key, value))}" for key, value in values.items())


def build_final_values_caption(last: int, averaged: int) -> str:
    """Say what a run's final value is. Fewer than the `last` evaluations are `averaged` if a run has no more."""
    if last == 1:
        return "last round"
    caption = "last evaluation" if averaged == 1 else f"mean of the last {averaged} evaluations"
    if averaged < last:
        caption += f", although {last} were requested"
    return caption


def format_mean_with_interval(interval: ConfidenceInterval, metric: Metric | str = "") -> str:
    """Format a mean and its confidence interval as "mean ± half-width".

    >>> format_mean_with_interval(ConfidenceInterval(0.5, 0.4, 0.6, 5))
    '0.500 ± 0.100'
    """
    return str(format_cell(interval, metric))


def format_cell(interval: ConfidenceInterval, metric: Metric | str) -> CellText:
    """Return a mean with half the width of its interval, or a dash."""
    digits = choose_digits(interval.mean, metric)
    spread = digits.format(interval.half_width) if isfinite(interval.half_width) else ""
    return CellText(digits.format(interval.mean), spread) if isfinite(interval.mean) else CellText(note="–")


def build_paired_table(
    title: str,
    paired: Paired,
    names: Mapping[str, str],
    shown: Collection[str],
    metric: Metric | str = "",
    seeds: int = 0,
    *,
    decides: bool = False,
) -> Table:
    """Tabulate each method's mean, with those of the columns seeds, difference, pairs, p and p (Holm) that are `shown`.

    `names` are by label. A count of seeds is given out of `seeds`, unless that is 0. With `decides`, the only
    intervals are the simultaneous ones of the decisions.
    """
    keys = [key for key in ("seeds", "difference", "pairs", "p", "p (Holm)") if key in shown]
    rows = []
    for label, mean in paired.intervals.items():
        cells = {"seeds": f"{mean.count}/{seeds}" if seeds else str(mean.count), "difference": "baseline"}
        if difference := paired.differences.get(label):
            interval = paired.decisions[label].shown_interval if decides else difference
            cells["difference"] = format_difference_with_interval(interval, metric)
            cells["pairs"] = str(difference.count)
            cells["p"] = "<1e-16" if difference.p_value < 1e-16 else format_number(difference.p_value, ".2g")
            cells["p (Holm)"] = format_number(paired.p_holm[label], ".2g")
        text = (
            str(replace(format_cell(mean, metric), spread="")) if decides else format_mean_with_interval(mean, metric)
        )
        rows.append((names.get(label, label), text, *(cells.get(key, "") for key in keys)))
    versus = name_difference(
        names.get(paired.baseline, paired.baseline), paired.simultaneous_level if decides else paired.level
    )
    header = ("", "mean" if decides else MEAN_HEADING, *(versus if key == "difference" else key for key in keys))
    return Table(title, header, tuple(rows))


def name_difference(baseline: str, level: float) -> str:
    """Return the heading of a column of paired differences whose intervals have the confidence `level`."""
    if level > CONFIDENCE_LEVEL:
        return f"difference to {baseline} (simultaneous)"
    return f"difference to {baseline}"


def add_columns(table: Table, columns: Mapping[str, Iterable[str]]) -> Table:
    """Return a table with further columns on its right."""
    rows = tuple((*row, *cells) for row, *cells in zip(table.rows, *columns.values(), strict=True))
    return replace(table, header=(*table.header, *columns), rows=rows)


def fit_notes(major: Sequence[str], minor: Sequence[str], width: int, free: int = NOTE_LINES) -> list[str]:
    """Return notes for at most `free` lines. The `major` ones come first, and those left out are counted.

    Notes stay whole, but a major one that is longer than all lines leaves its last clause to the report.
    """

    def fits(notes: Iterable[str]) -> bool:
        return sum(len(wrap(note, width - 4, break_on_hyphens=False)) for note in notes) <= free

    def shorten(note: str) -> str:
        fact = note.rpartition("; ")[0]
        if fact and not fits([note]):
            return f"{fact}; see the report."
        return note

    major = [*map(shorten, major)]
    fitted: list[str] = []
    if fits(major):
        fitted += major
        for note in minor:
            if fits([*fitted, note]):
                fitted.append(note)
        return fitted
    for note in major:
        if fits(_count_omitted([*fitted, note], len(major))):
            fitted.append(note)
    return _count_omitted(fitted, len(major))


def _count_omitted(shown: Sequence[str], total: int) -> list[str]:
    if not shown:
        return [f"The report has {count_noun(total, 'note')} that could change this conclusion."]
    return [*shown[:-1], f"{shown[-1]} (+{total - len(shown)} in the report)"]


def split_columns(table: Table, most: int = 5) -> list[Table]:
    """Divide a table that is too wide for a page into even parts with the same rows. The first has the caption."""
    count = len(table.header) - 1
    if count <= most:
        return [table]
    size = ceil(count / ceil(count / most))
    picks = (itemgetter(0, *range(start, count + 1)[:size]) for start in range(1, count + 1, size))
    first, *others = (Table("", pick(table.header), tuple(map(pick, table.rows))) for pick in picks)
    return [replace(table, header=first.header, rows=first.rows), *others]
