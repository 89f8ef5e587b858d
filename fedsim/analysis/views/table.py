"""The value `Table`, which every format renders, and the text of its cells."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from itertools import groupby
from math import isfinite
from typing import Any

from fedsim.analysis.results.digits import Digits, choose_digits, format_number
from fedsim.analysis.results.paired_statistics import CONFIDENCE_LEVEL, ConfidenceInterval, Paired, PairedDifference

MEAN_HEADING = "mean ± 95 % CI"


@dataclass(frozen=True)
class CellText:
    """The parts of a cell that every format shows, as in `85.3 ± 1.2* (1/3 diverged)`."""

    mean: str = ""
    spread: str = ""
    mark: str = ""
    note: str = ""
    bold: bool = False

    def join(self, escape: Callable[[str], str] = str, bold: str = "{}") -> str:
        """Return the cell as one line, with `bold` as the format of the best mean."""
        if not self.mean:
            return escape(self.note)
        mean = (bold if self.bold else "{}").format(escape(self.mean))
        spread = f" ± {self.spread}" if self.spread else ""
        return f"{mean}{spread}{escape(self.mark)}" + (f" ({escape(self.note)})" if self.note else "")

    def __str__(self) -> str:
        return self.join(bold="[{}]")


@dataclass(frozen=True)
class Table:
    """A table of plain text, which only a renderer escapes.

    Attributes
    ----------
    rows : the cells. In LaTeX, a row with a single cell is the heading of the rows below it.
    notes : the caption's further sentences, such as caveats.
    stub : the number of columns that name a row.
    outer : for each column, the headings above that in `header`, the outermost first.
    appendix : a table that belongs to the caption, such as what tuning chose.
    """

    title: str
    header: tuple[str, ...]
    rows: tuple[tuple[str | CellText, ...], ...]
    notes: tuple[str, ...] = ()
    stub: int = 1
    outer: tuple[tuple[str, ...], ...] = ()
    appendix: Table | None = None

    @classmethod
    def from_columns(
        cls, title: str, columns: Mapping[str, Iterable[str | CellText]], notes: Iterable[str] = ()
    ) -> Table:
        """Build a table from the cells under each heading."""
        return cls(title, tuple(columns), tuple(zip(*columns.values(), strict=True)), tuple(notes))

    @property
    def _headings(self) -> list[tuple[str, ...]]:
        return [(*(self.outer[k] if self.outer else ()), text) for k, text in enumerate(self.header)]

    @property
    def flat_header(self) -> list[str]:
        """Each column's headings in one line."""
        return [", ".join(filter(None, parts)) for parts in self._headings]

    def list_spans(self) -> Iterator[list[tuple[str, int]]]:
        """Yield each row of the header beside the stub, as (heading, number of columns) pairs."""
        headings = self._headings[self.stub :]
        for depth in range(1, len(self._headings[-1])):
            yield [(prefix[-1], len([*same])) for prefix, same in groupby(parts[:depth] for parts in headings)]
        yield [(parts[-1], 1) for parts in headings]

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


def format_mean_with_interval(interval: ConfidenceInterval, metric: str = "") -> str:
    """Format a mean and its confidence interval as "mean ± half-width".

    >>> format_mean_with_interval(ConfidenceInterval(0.5, 0.4, 0.6, 5))
    '0.500 ± 0.100'
    """
    return str(format_cell(interval, metric))


def format_cell(interval: ConfidenceInterval, metric: str) -> CellText:
    """Return a mean with half the width of its interval, or a dash."""
    digits = choose_digits(interval.mean, metric)
    spread = digits.format(interval.half_width) if isfinite(interval.half_width) else ""
    return CellText(digits.format(interval.mean), spread) if isfinite(interval.mean) else CellText(note="–")


def format_difference_with_interval(difference: PairedDifference, metric: str = "") -> str:
    """Format a mean difference and its confidence interval as "+mean [low, high]".

    >>> format_difference_with_interval(PairedDifference(0.0652, 0.0146, 0.1158, 5, 0.02))
    '+0.065 [+0.015, +0.116]'
    """
    return format_interval(difference, metric, sign="+")


def format_interval(interval: ConfidenceInterval, metric: str, percent: bool = False, sign: str = "") -> str:
    """Format an interval as "mean [low, high]". A difference may be near 0, so its ends decide the digits."""
    numbers = [number * (100 if percent else 1) for number in (interval.mean, interval.low, interval.high)]
    deciding = numbers if isinstance(interval, PairedDifference) else numbers[:1]
    size = max(filter(isfinite, map(abs, deciding)), default=0.0)
    digits = Digits.choose(size, 100) if percent else choose_digits(size, metric)
    mean, low, high = (digits.format(number, sign) for number in numbers)
    if isinstance(interval, PairedDifference) and interval.has_no_spread and low == high:
        return f"{mean} (no spread)"
    return f"{mean} [{low}, {high}]" if isfinite(interval.low) else mean


def build_paired_table(
    title: str,
    paired: Paired,
    names: Mapping[str, str],
    shown: Collection[str],
    metric: str = "",
    seeds: int = 0,
    write: Callable[[ConfidenceInterval], str] | None = None,
) -> Table:
    """Tabulate each method's mean, with those of the columns seeds, difference, pairs, p and p (Holm) that are `shown`.

    `names` are by label. A count of seeds is given out of `seeds`, unless that is 0. `write` replaces the usual
    text of means and differences.
    """
    keys = [key for key in ("seeds", "difference", "pairs", "p", "p (Holm)") if key in shown]
    rows = []
    for label, mean in paired.intervals.items():
        cells = {"seeds": f"{mean.count}/{seeds}" if seeds else str(mean.count), "difference": "baseline"}
        if difference := paired.differences.get(label):
            cells["difference"] = write(difference) if write else format_difference_with_interval(difference, metric)
            cells["pairs"] = str(difference.count)
            cells["p"] = "<1e-16" if difference.p_value < 1e-16 else format_number(difference.p_value, ".2g")
            cells["p (Holm)"] = format_number(paired.p_holm[label], ".2g")
        text = write(mean) if write else format_mean_with_interval(mean, metric)
        rows.append((names.get(label, label), text, *(cells.get(key, "") for key in keys)))
    versus = name_difference(names.get(paired.baseline, paired.baseline), paired.level)
    return Table(title, ("", MEAN_HEADING, *(versus if key == "difference" else key for key in keys)), tuple(rows))


def name_difference(baseline: str, level: float) -> str:
    """Return the heading of a column of paired differences whose intervals have the confidence `level`."""
    return f"difference to {baseline}" + " (simultaneous)" * (level > CONFIDENCE_LEVEL)


def add_columns(table: Table, columns: Mapping[str, Iterable[str]]) -> Table:
    """Return a table with further columns on its right."""
    rows = tuple((*row, *cells) for row, *cells in zip(table.rows, *columns.values(), strict=True))
    return replace(table, header=(*table.header, *columns), rows=rows)
