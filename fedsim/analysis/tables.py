"""Small tables of text, for the terminal, Markdown and HTML."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from html import escape
from math import isfinite
from typing import Any

from fedsim.analysis.paired_statistics import ConfidenceInterval, PairedDifference


@dataclass(frozen=True)
class TextTable:
    """A table of text cells with a title and a header. The first column holds row labels, usually the strategy."""

    title: str
    header: tuple[str, ...]
    rows: tuple[tuple[str, ...], ...]

    def as_text(self) -> str:
        """Return the table as plain text with aligned columns, for a terminal."""
        widths = [max(len(row[k]) for row in (self.header, *self.rows)) for k in range(len(self.header))]

        def line(row: Sequence[str]) -> str:
            cells = [f"{cell:>{width}}" for cell, width in zip(row[1:], widths[1:], strict=True)]
            return "  ".join([f"  {row[0]:<{widths[0]}}", *cells]).rstrip()

        return "\n".join([self.title, line(self.header), *map(line, self.rows)])

    def as_html(self) -> str:
        """Return the table as HTML. The text of every cell is escaped."""
        head = "".join(f"<th scope='col'>{escape(cell)}</th>" for cell in self.header)
        body = "".join("<tr>" + "".join(f"<td>{escape(cell)}</td>" for cell in row) + "</tr>" for row in self.rows)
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


def format_mean_with_interval(interval: ConfidenceInterval) -> str:
    """Format a mean and its confidence interval as "mean ± half-width".

    >>> nan = float("nan")
    >>> format_mean_with_interval(ConfidenceInterval(0.5, 0.4, 0.6, 5))
    '0.5 ± 0.1'
    >>> format_mean_with_interval(ConfidenceInterval(0.5, nan, nan, 1))
    '0.5'
    """
    if not isfinite(interval.mean):
        return "–"
    return (
        f"{interval.mean:.4g} ± {interval.half_width:.2g}" if isfinite(interval.half_width) else f"{interval.mean:.4g}"
    )


def format_difference_with_interval(difference: PairedDifference, form: str = ".3g") -> str:
    """Format a mean difference and its confidence interval as "+mean [low, high]"."""
    if not isfinite(difference.mean):
        return "–"
    if not isfinite(difference.low):
        return f"{difference.mean:+{form}}"
    middle = (
        0.0 if abs(difference.mean) < 1e-9 * difference.half_width else difference.mean
    )  # Show a rounding error as zero.
    return f"{middle:+{form}} [{difference.low:+{form}}, {difference.high:+{form}}]"
