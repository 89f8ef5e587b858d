"""Read a column of times, as in a sensor log or a trace, and say so if it can be read in another way.

A reading is the column parsed in one format, which serves all rows. Formats have three ranks:

- If two *usual* formats fit, as for 01/02/2024, the user must choose.
- A *rare* format, such as 24-01-31, causes a warning, unless it scrambles rows that the chosen one leaves in order.
- An *unlikely* format, such as 31012024, causes a warning only if it leaves the rows in better order or with fewer
  breaks.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from dataclasses import dataclass
from itertools import product
from typing import Any

import numpy as np
import numpy.typing as npt
import pyarrow as pa
import pyarrow.compute as pc

from fedsim.tabular.numbers import MISSING_VALUE_TEXTS, Mask, Vector
from fedsim.tabular.time_formats import DAY, TIME_OF_DAY, YEAR, get_cycle, parse_dates, parse_with_pandas

NUMBER = "number"
"""The format that takes the cells as plain numbers."""

_USUAL, _RARE, _UNLIKELY = range(3)
_YEARS = ("%Y", "%y")
_TEXT_FORMATS = {
    **dict.fromkeys(("%Y-%m-%d", "%Y-%m", "%Y%m%d", "%Y-%b-%d", "%Y-%b", "%b %d %X %Y", TIME_OF_DAY), _USUAL),
    **{mark.join(("%d", month, year)): _USUAL for mark, month, year in product("/-. ", ("%m", "%b"), _YEARS)},
    **{mark.join(("%m", "%d", year)): _USUAL for mark, year in product("/- ", _YEARS)},
    **{mark.join(("%b", "%d", year)): _USUAL for mark, year in product("/- ", _YEARS)},
    **{mark.join((month, "%Y")): _USUAL for mark, month in product("/- ", ("%m", "%b"))},
    **dict.fromkeys(("%d%b%Y", "%d%b%y", "%b %d %X"), _USUAL),
    **{mark.join(("%y", "%m", "%d")): _RARE for mark in "/-. "},
    **dict.fromkeys(("%d%m%Y", "%m%d%Y", "%y%m%d", "%d%m%y", "%m%d%y"), _RARE),
    **dict.fromkeys(("%m.%d.%Y", "%m.%d.%y", "%y%b%d", "%Y-%d-%m"), _UNLIKELY),
    **{mark.join(("%y", "%b", "%d")): _UNLIKELY for mark in "/-. "},
}
USUAL_TEXT_FORMATS = tuple(format for format, rank in _TEXT_FORMATS.items() if rank == _USUAL)
_DIGIT_CLOCKS = ("", "%H", "%H%M", "%H%M%S")
_DIGIT_FORMATS = {
    **dict.fromkeys(("%Y%m", *(f"%Y%m%d{clock}" for clock in _DIGIT_CLOCKS)), _USUAL),
    **{day + clock: _UNLIKELY for day in ("%d%m%Y", "%m%d%Y", "%y%m%d", "%d%m%y", "%m%d%y") for clock in _DIGIT_CLOCKS},
    **dict.fromkeys(("%m.%Y", "%Y.%m", "%m%Y", "%Y%j"), _UNLIKELY),
}
_START_OF_1900 = -2_208_988_800
_START_OF_2100 = 4_102_444_800
_BLANKS = sorted({*MISSING_VALUE_TEXTS, "nat"})
_HOUR = 3600
_SAMPLE_ROWS = 500
_NAMED_ROWS = 3
_MIN_ROWS_AS_EVIDENCE = 10


class TimeError(ValueError):
    """The times cannot be read, or do not put the rows in one order. `row` is the first row at fault, if known."""

    def __init__(self, message: str, row: int | None = None) -> None:
        super().__init__(message)
        self.row = row


class CycleError(TimeError):
    """Times without a date or a year pass midnight or New Year."""


@dataclass(frozen=True)
class Times:
    """A column of times.

    Attributes
    ----------
    values : seconds since 1970 for dates, which are in UTC unless they have an offset, or else the numbers as they
        are written. Blank cells are NaN.
    format : the format that was used, with which further cells are read in the same way.
    warning : names another way to read the column. The caller must show it.
    is_favored : whether the rows' order or spacing clearly speaks against that other way.
    """

    values: Vector
    format: str
    warning: str | None = None
    is_favored: bool = False

    @property
    def are_dates(self) -> bool:
        """Whether the cells were dates or times of day, and not plain numbers."""
        return self.format != NUMBER


def parse_times(
    cells: Any,
    format: str | None = None,
    *,
    key: str = "time_format",
    describe_row: Callable[[int], str] = lambda row: f"row {row + 1}",
    owners: npt.NDArray[Any] | None = None,
    allow_blank: bool = False,
    numbers: Vector | None = None,
) -> Times:
    """Read a column of dates or numbers.

    Parameters
    ----------
    cells : a pyarrow array of strings, which may be chunked.
    format : codes of `strptime`, "%s" for Unix seconds, or "number". By default it is detected.
    key : the key that sets `format`, for messages.
    describe_row : says where a row is, as in "line 7 of log.csv".
    owners : the number of each row's device. Only the order within a device's rows is evidence for a format.
    allow_blank : whether a cell may be empty, or a missing value such as NA.
    numbers : the cells as numbers, if the caller knows the file's decimal mark. The default takes a decimal point.

    Raises
    ------
    TimeError : a cell is unreadable, the day and the month can be swapped, or times without a date or a year pass
        midnight or New Year.

    Examples
    --------
    >>> times = parse_times(pa.array(["13.01.1970 00:01", ""]), allow_blank=True)
    >>> times.values.tolist(), times.format
    ([1036860.0, nan], '%d.%m.%Y')
    """
    column = _Column(cells, key, describe_row, owners, numbers)
    times = column.detect() if format is None else column.read_as_given(format)
    is_unread = np.isnan(times.values)
    column.reject_unread(is_unread & ~column.is_blank if allow_blank else is_unread, times)
    column.reject_new_cycle(times)
    return column.question_clock(times) if format is None else times


def list_readings(cells: Any) -> list[Vector]:
    """Return the cells in each format that fits best, with NaN where it does not, and without choosing one."""
    column = _Column(cells, key="", describe_row=str, owners=None, numbers=None)
    return [column.read(format).values for format in column.list_formats()]


def find_jump_back(times: Vector, owners: npt.NDArray[Any] | None, length: float, share: float = 0.2) -> int | None:
    """Return a row at which the times go back by more than `length`, if less than a `share` of the steps go back."""
    steps, rows = _list_steps(times, owners)
    # The latest row may come first. A shuffled file jumps all the time, and gives no evidence.
    for forward in (steps, -steps):
        if np.count_nonzero(forward < 0) < share * np.count_nonzero(steps) and forward.min() < -length:
            return int(rows[forward.argmin()])
    return None


class _Column:
    def __init__(
        self,
        cells: Any,
        key: str,
        describe_row: Callable[[int], str],
        owners: npt.NDArray[Any] | None,
        numbers: Vector | None,
    ) -> None:
        chunks = cells.chunks if isinstance(cells, pa.ChunkedArray) else [cells]
        self.cells = pa.chunked_array(map(_trim, chunks), cells.type)
        self.key = key
        self.describe_row = describe_row
        self.owners = owners
        self.numbers = numbers
        is_short = pc.less_equal(pc.binary_length(self.cells), max(map(len, _BLANKS)))
        self.is_blank: Mask = np.array(is_short, bool)
        if self.is_blank.any():
            self.is_blank[self.is_blank.copy()] = pc.is_in(
                pc.ascii_lower(self.cells.filter(is_short)), pa.array(_BLANKS)
            )

    def read(self, format: str) -> Times:
        if format not in (NUMBER, "%s"):
            return Times(parse_dates(self.cells, format), format)
        numbers = _parse_numbers(self.cells) if self.numbers is None else self.numbers
        return Times(np.where(np.isfinite(numbers), numbers, np.nan), format)

    def read_as_given(self, format: str) -> Times:
        try:
            times = self.read(format)
            is_unread = np.isnan(times.values) & ~self.is_blank
            if is_unread.any() and format not in (NUMBER, "%s"):
                times.values[is_unread] = parse_with_pandas(self.cells.filter(is_unread), format)
        except (ValueError, re.error) as error:
            raise TimeError(f"`{self.key}` is invalid: {error}") from error
        return times

    def detect(self) -> Times:
        """Return the likeliest reading. It lacks some rows if no format fits all."""
        ranks = self.list_formats()
        readings = [self.read(format) for format in ranks]
        complete = [one for one in readings if (np.isnan(one.values) == self.is_blank).all()]
        if NUMBER in ranks:
            complete = [one for one in complete if not one.are_dates or _is_recent(one.values[~self.is_blank])]
        usual = [one for one in complete if ranks[one.format] == _USUAL]
        if not usual:
            return self._choose_without_usual(readings, complete, ranks)
        # As a number, 20240131 would be far from 20240201.
        best, *others = [one for one in usual if one.are_dates] or usual
        for other in others:
            if (row := self._find_difference(best, other)) is not None:
                advice = f"set `{self.key}` to {best.format!r} or {other.format!r}"
                raise TimeError(f"{self._quote(row)} may begin with the day or the month; {advice}", row)
        return self._compare(best, [one for one in complete if ranks[one.format] != _USUAL], ranks)

    def list_formats(self) -> dict[str, int]:
        """Return the formats that fit a sample of the cells, with their ranks."""
        rows = np.flatnonzero(~self.is_blank)
        if not len(rows):
            return {NUMBER: _USUAL}
        rows = rows[np.linspace(0, len(rows) - 1, min(len(rows), _SAMPLE_ROWS)).astype(int)]
        sample = pa.chunked_array([[self.cells[row].as_py() for row in rows.tolist()]])
        numbers = _parse_numbers(sample) if self.numbers is None else self.numbers[rows]
        if np.isfinite(numbers).mean() >= 0.5:
            dates = {format: rank for format, rank in _DIGIT_FORMATS.items() if _is_recent(parse_dates(sample, format))}
            return {NUMBER: _USUAL} | dates
        counts = {format: int(np.isfinite(parse_dates(sample, format)).sum()) for format in _TEXT_FORMATS}
        usual = max(USUAL_TEXT_FORMATS, key=counts.__getitem__)
        most = max(1, *counts.values())
        return {format: rank for format, rank in _TEXT_FORMATS.items() if format == usual or counts[format] == most}

    def _choose_without_usual(self, readings: list[Times], complete: list[Times], ranks: dict[str, int]) -> Times:
        if not complete:
            return min(readings, key=lambda one: int(np.isnan(one.values).sum()))
        best = min(complete, key=lambda one: (self._count_reversals(one), _measure_span(one)))
        usual = readings[0]
        is_unread = np.isnan(usual.values) & ~self.is_blank
        if is_unread.sum() > (~self.is_blank).sum() / 2:
            return self._compare(best, complete, dict.fromkeys(ranks, _RARE))
        # One impossible date, such as 31/02/24, must not change the meaning of all others.
        if _measure_span(best) >= _measure_span(usual):
            return usual
        return self._warn(best, usual)

    def _compare(self, best: Times, others: list[Times], ranks: dict[str, int]) -> Times:
        """Return `best`, or a reading that the order of the rows clearly favors, with a warning if there is doubt."""
        others = [other for other in others if self._find_difference(best, other) is not None]
        if not others:
            return best
        reversals = {one.format: self._count_reversals(one) for one in (best, *others)}
        has_evidence = (~self.is_blank).sum() >= _MIN_ROWS_AS_EVIDENCE
        for other in sorted(others, key=lambda one: (reversals[one.format], _measure_span(one))):
            if reversals[other.format] > 2 * reversals[best.format]:
                break
            if 2 * reversals[other.format] < reversals[best.format]:
                # Dates that were sorted as text are also in order in a wrong reading, but that spreads them out.
                is_denser = not best.are_dates or _measure_span(other) < _measure_span(best)
                return self._warn(other, best) if has_evidence and is_denser else self._warn(best, other)
            if ranks[other.format] == _RARE or (has_evidence and 2 * _count_breaks(other) < _count_breaks(best)):
                return self._warn(best, other)
        return best

    def _warn(self, chosen: Times, other: Times) -> Times:
        row = self._find_difference(chosen, other) or 0
        warning = (
            f"{self._quote(row)} is read as {_describe(chosen, row)}, but may be {_describe(other, row)}; set "
            f"`{self.key}` to {chosen.format!r} to confirm this, or to {other.format!r}"
        )
        reversals = self._count_reversals(chosen)
        rival = self._count_reversals(other)
        is_denser = chosen.are_dates and other.are_dates and 10 * _measure_span(chosen) < _measure_span(other)
        is_favored = 2 * reversals < rival or (reversals <= rival and is_denser)
        return Times(chosen.values, chosen.format, warning, is_favored)

    def _find_difference(self, one: Times, other: Times) -> int | None:
        differs = np.abs(one.values - other.values) > 0
        return int(differs.argmax()) if differs.any() else None

    def _count_reversals(self, times: Times) -> int:
        """Count the steps against the direction of most rows. The latest row may come first."""
        steps, _ = _list_steps(times.values, self.owners)
        return int(min((steps > 0).sum(), (steps < 0).sum()))

    def _quote(self, row: int) -> str:
        return f"{self.cells[row].as_py()[:40]!r} in {self.describe_row(row)}"

    def reject_unread(self, is_unread: Mask, times: Times) -> None:
        rows = np.flatnonzero(is_unread)
        if not len(rows):
            return
        named = ", ".join(map(self._quote, rows[:_NAMED_ROWS].tolist()))
        if len(rows) > _NAMED_ROWS:
            named += f" and {len(rows) - _NAMED_ROWS:,} more"
        advice = f"write all times as numbers or like 2024-01-31 14:05:00, or describe them in `{self.key}`"
        if not np.isnan(times.values).all():
            advice = f"the other rows have the format {times.format!r}, so correct the file or set `{self.key}`"
        raise TimeError(f"{named} cannot be read as a time; {advice}", int(rows[0]))

    def question_clock(self, times: Times) -> Times:
        """Add a warning if the hours run from 1 to 12 and start again within a day, as they do without AM and PM."""
        if times.warning is not None or not times.are_dates:
            return times
        hours = times.values % DAY // _HOUR
        if np.nanmin(hours) < 1 or np.nanmax(hours) != 12:
            return times
        steps, rows = _list_steps(times.values, self.owners)
        # The latest row may come first.
        steps = steps * np.sign(np.sign(steps).sum())
        is_restart = (steps < -6 * _HOUR) & (steps > -12 * _HOUR)
        if not is_restart.any():
            return times
        problem = f"the clock starts again at {self._quote(int(rows[is_restart][0]))}, and no hour exceeds 12"
        advice = f"add AM and PM if they are missing, or set `{self.key}` to {times.format!r} to confirm these times"
        return Times(times.values, times.format, f"{problem}; {advice}")

    def reject_new_cycle(self, times: Times) -> None:
        """Raise TimeError if sorting would put the next morning before the evening, or January before December."""
        cycle = get_cycle(times.format)
        if cycle is not None and (row := find_jump_back(times.values, self.owners, cycle / 2)) is not None:
            moment, part = {DAY: ("midnight", "date"), YEAR: ("New Year", "year")}[cycle]
            problem = f"the times pass {moment} in {self.describe_row(row)}, but have no {part}"
            raise CycleError(f"{problem}; add the {part} to them, and to `{self.key}` if it is set", row)


def _list_steps(times: Vector, owners: npt.NDArray[Any] | None) -> tuple[Vector, npt.NDArray[np.intp]]:
    """Return the steps between each owner's consecutive rows, and the rows at which they end."""
    rows = np.flatnonzero(~np.isnan(times))
    if owners is None:
        return np.diff(times[rows]), rows[1:]
    rows = rows[np.argsort(owners[rows], kind="stable")]
    is_within = owners[rows[1:]] == owners[rows[:-1]]
    return np.diff(times[rows])[is_within], rows[1:][is_within]


def _trim(cells: Any) -> Any:
    trimmed = pc.utf8_trim_whitespace(cells.fill_null("") if cells.null_count else cells)
    # Most columns need no copy.
    return cells if trimmed.equals(cells) else trimmed


def _parse_numbers(cells: Any) -> Vector:
    try:
        numbers = cells.cast(pa.float64())
    except pa.ArrowInvalid:
        is_number = pc.match_substring_regex(cells, r"^[-+]?(\d+\.?\d*|\.\d+)([eE][-+]?\d+)?$")
        numbers = pc.if_else(is_number, cells, None).cast(pa.float64())
    return np.asarray(numbers.to_numpy(), np.float64)


def _is_recent(seconds: Vector) -> bool:
    return bool(((seconds >= _START_OF_1900) & (seconds < _START_OF_2100)).all())


def _measure_span(times: Times) -> float:
    return float(np.nanmax(times.values) - np.nanmin(times.values))


def _count_breaks(times: Times) -> int:
    steps = np.diff(np.unique(times.values[~np.isnan(times.values)]))
    return int((steps > 1.5 * np.median(steps)).sum()) if len(steps) else 0


def _describe(times: Times, row: int) -> str:
    if np.isnan(times.values[row]):
        return "a mistake"
    return str(np.datetime64(int(times.values[row] // DAY), "D")) if times.are_dates else "a plain number"
