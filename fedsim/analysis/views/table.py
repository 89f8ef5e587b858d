"""Small tables of text, for the terminal, Markdown and HTML."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from html import escape
from math import isfinite
from typing import Any

from fedsim.analysis.results.digits import Digits
from fedsim.analysis.results.paired_statistics import ConfidenceInterval, PairedDifference
from fedsim.metrics.registry import get_metric_bounds

MEAN_HEADING = "mean ± 95 % CI"


@dataclass(frozen=True)
class TextTable:
    """A table of text cells with a title and a header. The first column holds row labels, usually the strategy."""

    title: str
    header: tuple[str, ...]
    rows: tuple[tuple[str, ...], ...]
    notes: tuple[str, ...] = ()

    def as_text(self) -> str:
        """Return the table as plain text with aligned columns, for a terminal."""
        widths = [max(len(row[k]) for row in (self.header, *self.rows)) for k in range(len(self.header))]

        def line(row: Sequence[str]) -> str:
            cells = [f"{cell:>{width}}" for cell, width in zip(row[1:], widths[1:], strict=True)]
            return "  ".join([f"  {row[0]:<{widths[0]}}", *cells]).rstrip()

        return "\n".join([self.title, line(self.header), *map(line, self.rows), *(f"  {n}" for n in self.notes)])

    def as_html(self) -> str:
        """Return the table as HTML. The text of every cell is escaped."""
        head = "".join(f"<th scope='col'>{escape(cell)}</th>" for cell in self.header)
        body = "".join("<tr>" + "".join(f"<td>{escape(cell)}</td>" for cell in row) + "</tr>" for row in self.rows)
        body += "".join(f"<tr><td colspan='{len(self.header)}'>{escape(note)}</td></tr>" for note in self.notes)
        return f"<table><caption>{escape(self.title)}</caption><tr>{head}</tr>{body}</table>"


def make_html_scrollable(html: str) -> str:
    """Wrap HTML so that wide tables scroll inside a notebook cell."""
    return f"<div style='overflow-x:auto'>{html}</div>"


def format_number(value: float, form: str) -> str:
    """Format a number, or return a dash if it is not finite."""
    return f"{value:{form}}" if isfinite(value) else "–"


def format_hyperparameter_value(value: Any) -> str:
    """Format a hyperparameter value for a table or label. Each scalar in it is cut to 40 characters."""
    if isinstance(value, Mapping):
        return " ".join(format_hyperparameter_value(inner) for inner in value.values())
    text = f"{value:g}" if isinstance(value, float) else str(value)
    return text if len(text) <= 40 else f"{text[:37]}..."


def format_settings(values: Mapping[str, Any]) -> str:
    """Format scenario keys and their values as one line of text.

    >>> format_settings({"client.lr": 0.1, "seed": 2})
    'client.lr=0.1, seed=2'
    """
    return ", ".join(f"{key}={format_hyperparameter_value(value)}" for key, value in values.items())


def build_final_values_caption(last: int, averaged: int) -> str:
    """Return a table caption that says whether a run's final metric is its last evaluation or a mean of several.

    `last` is the number of evaluations that the user asked to average. `averaged` is the number actually averaged,
    which is smaller if a run has fewer evaluations.
    """
    if last == 1:
        return "last round"
    return f"mean of the last {averaged} evaluations" + (f", although {last} were requested" if averaged < last else "")


def choose_digits(value: float, metric: str = "") -> Digits:
    """Return the digits for a value of a metric that is not shown in percent."""
    return Digits.choose(value, 1 if metric and get_metric_bounds(metric) == (0, 1) else None)


def format_mean_with_interval(interval: ConfidenceInterval, metric: str = "") -> str:
    """Format a mean and its confidence interval as "mean ± half-width".

    >>> format_mean_with_interval(ConfidenceInterval(0.5, 0.4, 0.6, 5))
    '0.500 ± 0.100'
    """
    digits = choose_digits(interval.mean, metric)
    spread = f" ± {digits.format(interval.half_width)}" if isfinite(interval.half_width) else ""
    return digits.format(interval.mean) + spread


def format_difference_with_interval(difference: PairedDifference, metric: str = "") -> str:
    """Format a mean difference and its confidence interval as "+mean [low, high]".

    >>> format_difference_with_interval(PairedDifference(0.0652, 0.0146, 0.1158, 5, 0.02))
    '+0.065 [+0.015, +0.116]'
    """
    numbers = difference.mean, difference.low, difference.high
    digits = choose_digits(max(filter(isfinite, map(abs, numbers)), default=0.0), metric)
    mean, low, high = (digits.format(number, "+") for number in numbers)
    if difference.has_no_spread and low == high:
        return f"{mean} (no spread)"
    return f"{mean} [{low}, {high}]" if isfinite(difference.low) else mean
