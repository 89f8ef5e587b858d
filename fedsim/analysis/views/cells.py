"""What a renderer needs of a table: its content, and the text of intervals."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass
from itertools import groupby
from math import inf, isfinite
from typing import Self

from fedsim.analysis.results.digits import Digits, choose_digits
from fedsim.analysis.results.paired_statistics import ConfidenceInterval, PairedDifference
from fedsim.metrics.metric import Metric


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
class TableContent:
    """A table of plain text, which only a renderer escapes.

    Attributes
    ----------
    rows : the cells. In LaTeX, a row with a single cell is the heading of the rows below it.
    notes : the caption's further sentences, such as caveats.
    stub : the number of columns that name a row.
    outer : for each column, the headings above that in `header`, the outermost first.
    appendix : a table that belongs to the caption, such as what tuning chose.
    prose : the number of columns at the end that hold words. Like the stub, they are aligned to the left.
    """

    title: str
    header: tuple[str, ...]
    rows: tuple[tuple[str | CellText, ...], ...]
    notes: tuple[str, ...] = ()
    stub: int = 1
    outer: tuple[tuple[str, ...], ...] = ()
    appendix: Self | None = None
    prose: int = 0

    @classmethod
    def from_columns(
        cls, title: str, columns: Mapping[str, Iterable[str | CellText]], notes: Iterable[str] = ()
    ) -> Self:
        """Build a table from the cells under each heading."""
        return cls(title, tuple(columns), tuple(zip(*columns.values(), strict=True)), tuple(notes))

    def is_numeric(self, column: int) -> bool:
        """Return whether a column is aligned to the right."""
        return self.stub <= column < len(self.header) - self.prose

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


def format_difference_with_interval(difference: PairedDifference, metric: Metric | str = "") -> str:
    """Format a mean difference and its confidence interval as "+mean [low, high]".

    >>> format_difference_with_interval(PairedDifference(0.0652, 0.0146, 0.1158, 5, 0.02))
    '+0.065 [+0.015, +0.116]'
    """
    return format_interval(difference, metric, sign="+")


def format_interval(interval: ConfidenceInterval, metric: Metric | str, percent: bool = False, sign: str = "") -> str:
    """Format an interval as "mean [low, high]". A difference may be near 0, so its ends decide the digits."""
    numbers = [number * (100 if percent else 1) for number in (interval.mean, interval.low, interval.high)]
    deciding = numbers if isinstance(interval, PairedDifference) else numbers[:1]
    size = max(filter(isfinite, map(abs, deciding)), default=0.0)
    digits = Digits.choose(size, 100) if percent else choose_digits(size, metric)
    mean, low, high = (digits.format(number, sign) for number in numbers)
    if isinstance(interval, PairedDifference):
        if interval.has_no_spread and low == high:
            return f"{mean} (no spread)"
        # The signs show whether the interval includes zero, so a number that rounds to zero keeps its minus.
        mean, low, high = (f"-{digits.format(-x)}" if -inf < x < 0 else digits.format(x, sign) for x in numbers)
    return f"{mean} [{low}, {high}]" if isfinite(interval.low) else mean
