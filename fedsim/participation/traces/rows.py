"""Read the devices, times and states in the rows of a log."""

from __future__ import annotations

import string
import unicodedata
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path

import numpy as np

from fedsim.core import Problem, ScenarioError
from fedsim.core.client_names import parse_whole_number
from fedsim.core.contracts import Ids, Vector
from fedsim.core.rng import Mask
from fedsim.participation.traces.columns import Roles, find_usual_columns, is_plain_header, read_columns
from fedsim.participation.traces.options import UNIT_S, LogFormat
from fedsim.tabular.cells import TableCells
from fedsim.tabular.errors import ReadError, raise_if_file_has_problems
from fedsim.tabular.header import strip_and_normalize_unicode
from fedsim.tabular.numbers import NumberParser, normalize_number_text

ONLINE_WORDS = ("1", "true", "yes", "on", "online", "up", "available", "active", "connected", "connect", "present")
OFFLINE_WORDS = (
    *("0", "false", "no", "off", "offline", "down"),
    *("unavailable", "inactive", "disconnected", "disconnect", "absent"),
)
_NAMED_ROWS = 5
_SAMPLE_ROWS = 200
_MAX_UNIX_S = 1e11
"""The year 5138 in seconds, and 1973 in milliseconds."""


@dataclass(frozen=True)
class LogClock:
    """Relates a file's times to the seconds since `origin`, which is in the file's unit."""

    origin: float = 0.0
    unit_s: float = 1.0
    has_dates: bool = False
    is_plain: bool = False
    has_plain_header: bool = False

    def to_seconds(self, times: Vector) -> Vector:
        # In binary, 1.1 hours are not 3,960 seconds.
        return times if self.is_plain else ((times - self.origin) * self.unit_s).round(6)

    def read_bound(self, bound: float | str) -> float:
        """Convert a value of `between`. A date suits a log of Unix times too."""
        if isinstance(bound, str) or self.has_dates:
            try:
                moment = datetime.fromisoformat(str(bound).removesuffix(".0"))
            except ValueError:
                text = f"must be ISO dates such as 2024-01-31T14:00, or numbers in a log of numbers, got {bound!r}"
                raise ScenarioError(f"participation.between: {text}") from None
            bound = moment.replace(tzinfo=moment.tzinfo or UTC).timestamp() / self.unit_s
        return float(self.to_seconds(np.array([bound]))[0])

    def describe(self, seconds: float) -> str:
        """Return a time as `between` takes it."""
        time = self.origin + seconds / self.unit_s
        return str(np.datetime64(round(time), "s")).replace("T", " ") if self.has_dates else f"{round(time, 4):.15g}"


@dataclass(frozen=True, eq=False)
class LogRows:
    """The rows of a log. `end` is None unless they are sessions, and NaN where a session has no end."""

    names: tuple[str, ...]
    devices: Ids
    start: Vector
    end: Vector | None
    is_online: Mask
    lines: Ids
    clock: LogClock
    doubts: list[str]


def read_rows(path: Path, format: LogFormat) -> LogRows:
    """Read a log's rows. Raise ScenarioError with the first few of those that are invalid."""
    return _Reader(*read_columns(path, format), format).read()


class _Reader:
    def __init__(self, cells: TableCells, roles: Roles, format: LogFormat) -> None:
        self.cells = cells
        self.roles = roles
        self.format = format
        self.is_plain = format.may_be_plain and is_plain_header(cells.names)
        self.problems: list[Problem] = []
        self.doubts = [doubt for doubt in (cells.skipped, cells.quote_warning) if doubt]

    def read(self) -> LogRows:
        self._check_shape()
        names, devices = self._read_devices()
        is_online = self._read_states()
        times, clock = self._read_times(devices)
        start = times[0]
        end = times[1] if len(times) > 1 else None
        if clock.is_plain:
            self._reject(start < 0, "start", lambda cell: f"must be at least 0, got {cell}")
        if end is not None:
            remedy = "correct or remove the row, or check `columns` and `time_format`"
            self._reject(end < start, "end", lambda cell: f"{cell} lies before the session's start; {remedy}")
        raise_if_file_has_problems(self.cells.path, self.problems)
        return LogRows(names, devices, start, end, is_online, self.cells.lines, clock, self.doubts)

    def _check_shape(self) -> None:
        cells = self.cells
        roles = self.roles
        format = self.format
        faults = {
            "has no rows below its header": not len(cells.lines),
            "has sessions, but `timeout_s` is for heartbeats; remove that key": "end" in roles and format.timeout_s,
            "has no column of states, which `online` needs; name it in `columns.state`": (
                format.online and "state" not in roles
            ),
            "has neither ends nor states; set `timeout_s` if its rows are heartbeats, or else `columns`": (
                not roles.keys() & {"end", "state"} and not format.timeout_s
            ),
        }
        for fault, holds in faults.items():
            if holds:
                raise ReadError(cells.path, fault, cells.header_line)
        # A short row is fine if only ignored columns are missing.
        width = len(cells.names)
        needed = max(roles.values())
        ragged = [row for row, count in cells.irregular.items() if not needed < count <= width]
        self._reject_rows(ragged, "", lambda row: f"has {cells.irregular[row]} fields instead of {width}")
        raise_if_file_has_problems(cells.path, self.problems)

    def _read_devices(self) -> tuple[tuple[str, ...], Ids]:
        written, codes = self.cells.require_values(self.roles["client"]).factorize()
        labels = list(map(strip_and_normalize_unicode, written))
        # A random deal must not depend on the order of the rows. Shorter names come first, so 2 precedes 10.
        names = tuple(sorted(sorted(set(labels)), key=len))
        positions = {name: position for position, name in enumerate(names)}
        devices = np.array([positions[label] for label in labels], np.int64)[codes]
        if not names[0]:
            self._reject(devices == 0, "client", lambda cell: "is empty; name the device, or remove the row")
        return names, devices

    def _read_states(self) -> Mask:
        if "state" not in self.roles:
            if self.is_plain:
                for index in find_usual_columns(self.cells.names, "state"):
                    name = self.cells.names[index]
                    remedy = f"set `columns: {{state: {name}}}` to use it"
                    self.doubts.append(
                        f"the column {name} is ignored, so every row of the trace means online; {remedy}"
                    )
            return np.ones(len(self.cells.lines), bool)
        written, codes = self.cells.require_values(self.roles["state"]).factorize()
        states = list(map(_fold_state, written))
        listing = ", ".join(repr(state.strip()[:40]) for state in written[:8])
        if len(written) > 8:
            listing += ", ..."
        online = list(map(_fold_state, self.format.online or ONLINE_WORDS))
        if self.format.online is None:
            is_unknown = np.array([state not in (*ONLINE_WORDS, *OFFLINE_WORDS) for state in states])
            remedy = f"list those of {listing} that mean online, as in `online: [...]`"
            self._reject(is_unknown[codes], "state", lambda cell: f"{cell!r} is no usual state; {remedy}")
        elif unused := [state for state in self.format.online if _fold_state(state) not in states]:
            self.doubts.append(f"no row has the state {unused[0]!r} of `online`; the log has {listing}")
        elif near := [state for state in states if state not in online and state.rstrip(string.punctuation) in online]:
            self.doubts.append(f"the state {near[0]!r} means offline; if it does not, add it to `online`")
        return np.array([state in online for state in states], bool)[codes]

    def _read_times(self, devices: Ids) -> tuple[list[Vector], LogClock]:
        import pyarrow

        from fedsim.tabular.times import NUMBER, TimeError, parse_times

        cells = self.cells
        format = self.format
        roles = [role for role in ("time", "start", "end") if role in self.roles]
        indices = [self.roles[role] for role in roles]
        numbers = self._parse_numbers(indices)
        has_unit = format.time_unit or self.is_plain or cells.names[indices[0]].endswith("_s")
        # As one column, the starts and the ends share a format.
        chunks = [chunk for index in indices for chunk in cells.require_values(index).to_arrow().chunks]
        try:
            times = parse_times(
                pyarrow.chunked_array(chunks),
                format.time_format or (NUMBER if has_unit and numbers is not None else None),
                describe_row=lambda row: f"line {cells.lines[row % len(devices)]}",
                owners=np.concatenate([devices, ~devices][: len(roles)], dtype=np.int32),
                allow_blank=True,
                numbers=numbers,
            )
        except TimeError as error:
            column, row = divmod(error.row or 0, len(devices))
            hint = ""
            if cells.lines[row] == cells.header_line:
                hint = "; if that row is a header, give `columns` its names"
            problem = Problem(str(cells.path), int(cells.lines[row]), 1, cells.names[indices[column]], f"{error}{hint}")
            raise ScenarioError([*self.problems, problem]) from None
        if times.warning:
            self.doubts.append(times.warning)
        columns = np.split(times.values, len(roles))
        self._reject(np.isnan(columns[0]), roles[0], lambda cell: f"{cell!r} is no time; fill it in, or remove the row")
        clock = self._choose_clock(float(np.fmin.reduce(columns[0])), has_dates=times.are_dates)
        if not (has_unit or times.are_dates) and _are_serial_dates(columns[0]):
            text = f"times such as {clock.origin:.10g} may be a spreadsheet's dates; set `time_unit: d`, or `s`"
            raise ReadError(cells.path, text, int(cells.lines[0]))
        return [clock.to_seconds(column) for column in columns], clock

    def _parse_numbers(self, indices: list[int]) -> Vector | None:
        """Return the columns as numbers with the file's decimal mark, unless they begin with dates."""
        sample = self.cells.columns[indices[0]].head(_SAMPLE_ROWS).tolist()
        numbers = {normalize_number_text(cell, "point") or normalize_number_text(cell, "comma") for cell in sample}
        if numbers <= {None, "nan"}:
            return None
        parser = NumberParser(self.cells, self.format.decimal, [self.roles["client"]])
        return np.concatenate([parser.parse(index).values for index in indices])

    def _choose_clock(self, first: float, *, has_dates: bool) -> LogClock:
        unit = self.format.time_unit
        if has_dates:
            return LogClock(first, has_dates=True)
        if unit is None and first > _MAX_UNIX_S:
            self.doubts.append(f"times such as {first:.0f} are read as seconds; set `time_unit: ms`, or `s` to confirm")
        if self.is_plain:
            return LogClock(is_plain=True)
        return LogClock(first, UNIT_S[unit or "s"], has_plain_header=is_plain_header(self.cells.names))

    def _reject(self, is_wrong: Mask, role: str, explain: Callable[[str], str]) -> None:
        index = self.roles[role]
        column = self.cells.columns[index]
        rows = np.flatnonzero(is_wrong).tolist()
        self._reject_rows(rows, self.cells.names[index], lambda row: explain(column.take([row])[0].strip()[:40]))

    def _reject_rows(self, rows: Sequence[int], key: str, explain: Callable[[int], str]) -> None:
        path = str(self.cells.path)
        lines = self.cells.lines
        self.problems += [Problem(path, int(lines[row]), 1, key, explain(row)) for row in rows[:_NAMED_ROWS]]
        if rest := rows[_NAMED_ROWS:]:
            self.problems.append(Problem(path, int(lines[rest[0]]), 1, "", f"... and {len(rest):,} more"))


def _are_serial_dates(times: Vector) -> bool:
    """Return whether the times look like days since 1900, with a time of day, between the years 2000 and 2050."""
    return bool(times.min() > 36_526 and times.max() < 54_789 and (times % 1).any())


def _fold_state(state: str) -> str:
    number = parse_whole_number(state)
    return unicodedata.normalize("NFKC", state).strip().casefold() if number is None else str(number)
