"""Read the devices, times and states in the rows of a log."""

from __future__ import annotations

import string
import unicodedata
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import numpy as np

from fedsim.core import Problem, ScenarioError
from fedsim.core.client_names import parse_whole_number
from fedsim.core.contracts import Ids, Vector
from fedsim.core.rng import Mask
from fedsim.participation.traces.alignment import find_shifts
from fedsim.participation.traces.columns import find_usual_columns, is_plain_header
from fedsim.participation.traces.doubts import describe_missing_states, describe_similar_names, describe_unused_dates
from fedsim.participation.traces.durations import (
    DurationUnit,
    explain_wrong_duration,
    list_duration_doubts,
    read_durations,
)
from fedsim.participation.traces.options import Alignment, LogFormat, StateColumns
from fedsim.participation.traces.rounded_times import find_rounded_times
from fedsim.participation.traces.table import LogTable, RowOrigins
from fedsim.tabular.durations import UNIT_NAMES, UNIT_S, find_unit
from fedsim.tabular.errors import ReadError, raise_if_file_has_problems
from fedsim.tabular.folders import name_client
from fedsim.tabular.header import strip_and_normalize_unicode
from fedsim.tabular.numbers import MISSING_VALUE_TEXTS, list_missing_ids, normalize_number_text
from fedsim.tabular.time_parts import join_time_columns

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
    """Relates a file's times to the seconds since `origin`, which is in the file's unit.

    `format` is that of `Times`, and `example` is one of the times as it is written.
    """

    origin: float = 0.0
    unit_s: float = 1.0
    has_dates: bool = False
    is_plain: bool = False
    has_plain_header: bool = False
    format: str = "number"
    example: str = ""

    def to_seconds(self, times: Vector) -> Vector:
        # In binary, 1.1 hours are not 3,960 seconds.
        return times if self.is_plain else ((times - self.origin) * self.unit_s).round(6)

    def read_bound(self, bound: float | str, last_s: float) -> float:
        """Convert a value of `between`, in a log that ends at `last_s`."""
        from fedsim.tabular.times import TimeError
        from fedsim.tabular.written_times import TimeScale, read_written_time

        last = self.origin + last_s / self.unit_s
        scale = TimeScale(self.format, self.origin, last, self.unit_s)
        try:
            time = read_written_time(bound, scale)
        except TimeError as error:
            span = f"the log spans {self.describe(0)} to {self.describe(last_s)}"
            raise ScenarioError(f"participation.between: {error}; {span}") from None
        return float(self.to_seconds(np.array([time]))[0])

    def describe(self, seconds: float) -> str:
        """Return a time as `between` takes it."""
        time = self.origin + seconds / self.unit_s
        return str(np.datetime64(round(time), "s")).replace("T", " ") if self.has_dates else f"{round(time, 4):.15g}"


@dataclass(frozen=True, eq=False)
class LogRows:
    """The rows of a log. `end` is None unless they are sessions, and NaN where a session has no end.

    `without_state` has the devices that missing values keep offline.
    """

    names: tuple[str, ...]
    devices: Ids
    start: Vector
    end: Vector | None
    is_online: Mask
    origins: RowOrigins
    clock: LogClock
    doubts: list[str]
    ambiguities: list[str]
    duration_units: tuple[DurationUnit, ...]
    without_state: tuple[int, ...]


def read_rows(path: Path, format: LogFormat) -> LogRows:
    """Read a log's rows. Raise ScenarioError with the first few of those that are invalid."""
    return _Reader(LogTable(path, format), format).read()


class _Reader:
    def __init__(self, table: LogTable, format: LogFormat) -> None:
        self.table = table
        self.roles = table.roles
        self.origins = table.origins
        self.format = format
        self.is_plain = format.may_be_plain and is_plain_header(table.first.names)
        self.problems: list[Problem] = []
        self.doubts = list(table.list_doubts())
        self.ambiguities: list[str] = []

    def read(self) -> LogRows:
        self._check_shape()
        names, devices = self._read_devices()
        is_online, has_state = self._read_states(devices)
        without_state = tuple(np.flatnonzero(~has_state).tolist())
        if without_state:
            self.doubts.append(describe_missing_states([names[device] for device in without_state]))
        times, clock = self._read_times(devices)
        if self.format.align is not None:
            times, clock = _align(times, devices, clock, self.format.align)
        start = times[0]
        end = times[1] if len(times) > 1 else None
        if clock.is_plain:
            self._reject(start < 0, "start", lambda cell: f"must be at least 0, got {cell}")
        if end is not None:
            remedy = "correct or remove the row, or check `columns` and `time_format`"
            self._reject(end < start, "end", lambda cell: f"{cell} lies before the session's start; {remedy}")
            self._fill_starts(start)
        else:
            role = "time" if "time" in self.roles else "start"
            self._reject(np.isnan(start), role, lambda cell: f"{cell!r} is no time; fill it in, or remove the row")
        rounding, doubt = find_rounded_times(self.table, devices, start, end)
        if doubt is not None:
            self.doubts.append(doubt)
        units: tuple[DurationUnit, ...] = ()
        if "duration" in self.roles:
            durations = read_durations(self.table, self.format)
            self._reject(durations.is_wrong, "duration", explain_wrong_duration)
            self.ambiguities += list_duration_doubts(durations, devices, start, has_dates=clock.has_dates)
            end = (start + durations.seconds).round(6)
            units = durations.units
        raise_if_file_has_problems(self.table.path, self.problems)
        if rounding is not None:
            raise ScenarioError([rounding])
        return LogRows(
            names,
            devices,
            start,
            end,
            is_online,
            self.origins,
            clock,
            self.doubts,
            self.ambiguities,
            units,
            without_state,
        )

    def _fill_starts(self, start: Vector) -> None:
        if len(rows := np.flatnonzero(np.isnan(start))):
            start[rows] = 0.0
            count = f"{len(rows):,} (first in {self.origins.describe(rows[0])})"
            self.doubts.append(f"sessions without a start, which began before the log: {count}")

    def _check_shape(self) -> None:
        cells = self.table.first
        roles = self.roles
        format = self.format
        faults = {
            "has no rows below its header": not len(self.origins.lines),
            "has sessions, but `timeout_s` is for heartbeats; remove that key": "start" in roles and format.timeout_s,
            "has no column of states, which `online` needs; name it in `columns.state`": (
                format.online and "state" not in roles
            ),
            "has no column of durations in use, which `duration_unit` needs; name it in `columns.duration`": (
                format.duration_unit and "duration" not in roles
            ),
            "has neither ends nor states; set `timeout_s` if its rows are heartbeats, or else `columns`": (
                not roles.keys() & {"start", "state"} and not format.timeout_s
            ),
        }
        for fault, holds in faults.items():
            if holds:
                raise ReadError(cells.path, fault, cells.header_line)
        # A short row is fine if only ignored columns are missing.
        ragged = {}
        for file, end in zip(self.table.files, self.origins.ends.tolist(), strict=True):
            width = len(file.cells.names)
            needed = max(map(max, file.roles.values()))
            for row, count in file.cells.irregular.items():
                if not needed < count <= width:
                    ragged[end - len(file.cells.lines) + row] = f"has {count} fields instead of {width}"
        self._reject_rows(list(ragged), "", ragged.__getitem__)
        raise_if_file_has_problems(self.table.path, self.problems)

    def _read_devices_of_folder(self) -> tuple[list[str], Ids]:
        files = self.origins.files
        owners = np.repeat(np.arange(len(files)), np.diff(self.origins.ends, prepend=0))
        if "client" not in self.roles:
            if self.table.may_be_parts:
                doubt = f"files such as {files[0].name} look like parts of one table, but each counts as a device"
                self.ambiguities.append(f'{doubt}; set `columns.client` to the column of devices, or to "" to confirm')
            return list(map(name_client, files)), owners
        written, codes = self.table.get_cells("client").factorize()
        is_confirmed = self.format.columns.client is not None or self.table.may_be_parts
        if not is_confirmed and not np.array_equal(codes, np.unique(owners, return_inverse=True)[1]):
            name = self.table.get_name("client")
            remedy = f'set `columns.client` to {name} to confirm, or to "" for a device in each file'
            self.ambiguities.append(f"the column {name!r} names the devices, and the files do not; {remedy}")
        return written, codes

    def _read_devices(self) -> tuple[tuple[str, ...], Ids]:
        if self.table.has_file_per_device:
            written, codes = self._read_devices_of_folder()
        else:
            written, codes = self.table.get_cells("client").factorize()
        labels = list(map(strip_and_normalize_unicode, written))
        # A random deal must not depend on the order of the rows. Shorter names come first, so 2 precedes 10.
        names = tuple(sorted(sorted(set(labels)), key=len))
        positions = {name: position for position, name in enumerate(names)}
        devices = np.array([positions[label] for label in labels], np.int64)[codes]
        if not names[0] and "client" in self.roles:
            self._reject(devices == 0, "client", lambda cell: "is empty; name the device, or remove the row")
        if "client" in self.roles and (missing := list_missing_ids(names)):
            rows = np.flatnonzero(devices == positions[missing[0]])
            line = self.origins.build_problem(int(rows[0]), "", "").line
            problem = f"{missing[0]!r} among the numbers in {self.table.get_name('client')!r} is a missing ID"
            remedy = "name the devices, or remove the rows"
            self.ambiguities.append(f"{problem} in {len(rows):,} rows, first in line {line}; {remedy}")
        if similar := describe_similar_names(names):
            self.doubts.append(similar)
        return names, devices

    def _read_states(self, devices: Ids) -> tuple[Mask, Mask]:
        """Mark the rows that are online, and the devices that have the values which a state needs."""
        if "state" not in self.roles:
            if self.is_plain:
                for index in find_usual_columns(self.table.first.names, "state"):
                    name = self.table.first.names[index]
                    remedy = f'set `columns: {{state: {name}}}` to use it, or to "" to ignore it'
                    self.ambiguities.append(
                        f"the column {name} would be ignored, so every row would mean online; {remedy}"
                    )
            return np.ones(len(devices), bool), np.ones(devices.max() + 1, bool)
        columns = [self.table.get_cells("state", part).factorize() for part in range(len(self.roles["state"]))]
        if self.format.online is not None:
            self._question_online(self.format.online, [*dict.fromkeys(one for cells, _ in columns for one in cells)])
        votes = [self._read_state_column(part, *column) for part, column in enumerate(columns)]
        several = self.format.columns.state
        needs_all = isinstance(several, StateColumns) and several.all is not None
        combine = np.logical_and if needs_all else np.logical_or
        has_values = [np.bincount(devices, self._mark_values(cells)[codes]) > 0 for cells, codes in columns]
        return combine.reduce(votes), combine.reduce(has_values)

    def _mark_values(self, written: Sequence[str]) -> Mask:
        missing = MISSING_VALUE_TEXTS
        if self.format.online is not None:
            # Beside a state such as "wifi", "none" is a state too.
            missing = missing - {"none", *map(_fold_state, self.format.online)}
        return np.array([_fold_state(state) not in missing for state in written], bool)

    def _read_state_column(self, part: int, written: Sequence[str], codes: Ids) -> Mask:
        states = list(map(_fold_state, written))
        online = list(map(_fold_state, self.format.online or ONLINE_WORDS))
        is_one_of_several = isinstance(self.format.columns.state, StateColumns)
        if self.format.online is None:
            known = (*ONLINE_WORDS, *OFFLINE_WORDS, *(MISSING_VALUE_TEXTS if is_one_of_several else ()))
            is_unknown = np.array([state not in known for state in states])
            remedy = f"list those of {_list_states(written)} that mean online, as in `online: [...]`"
            self._reject(is_unknown[codes], "state", lambda cell: f"{cell!r} is no usual state; {remedy}", part)
        elif is_one_of_several and not set(online) & set(states):
            problem = f"the column {self.table.get_name('state', part)!r} has no state of `online`"
            self.doubts.append(f"{problem}; if one of {_list_states(written)} means online, add it")
        return np.array([state in online for state in states], bool)[codes]

    def _question_online(self, listed: Sequence[str], written: Sequence[str]) -> None:
        states = list(map(_fold_state, written))
        online = list(map(_fold_state, listed))
        if unused := [state for state in listed if _fold_state(state) not in states]:
            self.doubts.append(f"no row has the state {unused[0]!r} of `online`; the log has {_list_states(written)}")
        elif near := [state for state in states if state not in online and state.rstrip(string.punctuation) in online]:
            self.doubts.append(f"the state {near[0]!r} means offline; if it does not, add it to `online`")

    def _read_times(self, devices: Ids) -> tuple[list[Vector], LogClock]:
        import pyarrow

        from fedsim.tabular.times import NUMBER, CycleError, TimeError, parse_times

        table = self.table
        origins = self.origins
        roles = [role for role in ("time", "start", "end") if role in self.roles]
        numbers = self._parse_numbers(roles)
        has_unit = self.format.time_unit or self.is_plain or table.get_name(roles[0]).endswith("_s")
        texts, formats = zip(*map(self._join_parts, roles), strict=True)
        try:
            # As one column, the starts and the ends share a format.
            times = parse_times(
                pyarrow.chunked_array([chunk for cells in texts for chunk in cells.chunks]),
                formats[0] or (NUMBER if has_unit and numbers is not None else None),
                describe_row=lambda row: origins.describe(row % len(devices)),
                owners=np.concatenate([devices, ~devices][: len(roles)], dtype=np.int32),
                allow_blank=True,
                numbers=numbers,
            )
        except TimeError as error:
            column, row = divmod(error.row or 0, len(devices))
            message = str(error)
            if origins.lines[row] == table.first.header_line:
                message += "; if that row is a header, give `columns` its names"
            if isinstance(error, CycleError) and (hint := describe_unused_dates(table, roles[0], None)):
                message += f"; {hint}"
            problem = origins.build_problem(row, table.get_name(roles[column]), message)
            raise ScenarioError([*self.problems, problem]) from None
        first = float(np.fmin.reduce(times.values))
        if np.isnan(first):
            raise ScenarioError(
                [origins.build_problem(0, table.get_name(roles[0]), "no row has a time; check `columns`")]
            )
        if times.warning is not None:
            kind = self.doubts if times.is_favored else self.ambiguities
            kind.append(times.warning)
        if unused := describe_unused_dates(table, roles[0], times):
            self.doubts.append(unused)
        columns = np.split(times.values, len(roles))
        clock = self._choose_clock(first, has_dates=times.are_dates)
        column, row = divmod(int(np.isnan(times.values).argmin()), len(devices))
        clock = replace(clock, format=times.format, example=texts[column][row].as_py())
        if not times.are_dates:
            self._question_unit_of_times(table.get_name(roles[0]))
        if not (has_unit or times.are_dates) and _are_serial_dates(columns[0]):
            text = f"times such as {clock.origin:.10g} may be a spreadsheet's dates; set `time_unit: d`, or `s`"
            raise ScenarioError([origins.build_problem(0, "", text)])
        return [clock.to_seconds(column) for column in columns], clock

    def _question_unit_of_times(self, name: str) -> None:
        named = find_unit(name)
        if self.format.time_unit is None and named.unit not in (None, "s", "w") and named.doubted_word is None:
            doubt = f"the times in the column {name!r} are read as seconds, but its name says {UNIT_NAMES[named.unit]}"
            self.ambiguities.append(f"{doubt}; set `time_unit: {named.unit}`, or `s` to confirm")

    def _join_parts(self, role: str) -> tuple[Any, str | None]:
        """Return a role's times as an array of pyarrow, and their format if it is known."""
        import pyarrow.compute as pc

        indices = self.roles[role]
        if len(indices) == 1:
            return self.table.get_cells(role).to_arrow(), self.format.time_format
        parts = [self.table.parse(role, part) for part in range(len(indices))]
        cells, format = join_time_columns(parts, self.format.time_format)
        # A session may lack its end, although it has the date that its start and its end share.
        shared = set(self.roles.get("start", ())) & set(self.roles.get("end", ()))
        own = [part for part, index in zip(parts, indices, strict=True) if index not in shared] or parts
        is_blank = np.all([np.isnan(part.values) & ~part.is_text for part in own], axis=0)
        return pc.if_else(is_blank, "", cells), format

    def _parse_numbers(self, roles: Sequence[str]) -> Vector | None:
        """Return the times as numbers with the file's decimal mark, unless they begin with dates."""
        if any(len(self.roles[role]) > 1 for role in roles):
            return None
        sample = self.table.get_cells(roles[0]).head(_SAMPLE_ROWS).tolist()
        numbers = {normalize_number_text(cell, "point") or normalize_number_text(cell, "comma") for cell in sample}
        if None in numbers and numbers <= {None, "nan"}:
            return None
        # A log may begin with many sessions without a start.
        values = np.concatenate([self.table.parse(role).values for role in roles])
        return None if np.isnan(values).all() else values

    def _choose_clock(self, first: float, *, has_dates: bool) -> LogClock:
        unit = self.format.time_unit
        if has_dates:
            return LogClock(first, has_dates=True)
        if unit is None and first > _MAX_UNIX_S:
            likely = next((one for one in ("ms", "us") if first * UNIT_S[one] < _MAX_UNIX_S), "ns")
            remedy = f"set `time_unit: {likely}`, or `s` to confirm"
            self.ambiguities.append(f"times such as {first:.0f} are read as seconds; {remedy}")
        if self.is_plain:
            return LogClock(is_plain=True)
        return LogClock(first, UNIT_S[unit or "s"], has_plain_header=is_plain_header(self.table.first.names))

    def _reject(self, is_wrong: Mask, role: str, explain: Callable[[str], str], part: int = -1) -> None:
        column = self.table.get_cells(role, part)
        rows = np.flatnonzero(is_wrong).tolist()
        self._reject_rows(
            rows, self.table.get_name(role, part), lambda row: explain(column.take([row])[0].strip()[:40])
        )

    def _reject_rows(self, rows: Sequence[int], key: str, explain: Callable[[int], str]) -> None:
        self.problems += [self.origins.build_problem(row, key, explain(row)) for row in rows[:_NAMED_ROWS]]
        if rest := rows[_NAMED_ROWS:]:
            self.problems.append(self.origins.build_problem(rest[0], "", f"... and {len(rest):,} more"))


def _align(times: list[Vector], devices: Ids, clock: LogClock, period: Alignment) -> tuple[list[Vector], LogClock]:
    """Return the moved times, and a clock that starts at the first of them."""
    shifts_s = find_shifts(times, devices, clock.origin * clock.unit_s, period)
    first_s = float(np.nanmin([column - shifts_s for column in times]))
    moved = [(column - shifts_s - first_s).round(6) for column in times]
    return moved, replace(clock, origin=clock.origin + first_s / clock.unit_s)


def _list_states(written: Sequence[str]) -> str:
    return ", ".join(repr(state.strip()[:40]) for state in written[:8]) + (", ..." if len(written) > 8 else "")


def _are_serial_dates(times: Vector) -> bool:
    """Return whether the times look like days since 1900, with a time of day, between the years 2000 and 2050."""
    return bool(np.fmin.reduce(times) > 36_526 and np.fmax.reduce(times) < 54_789 and (times % 1 > 0).any())


def _fold_state(state: str) -> str:
    number = parse_whole_number(state)
    return unicodedata.normalize("NFKC", state).strip().casefold() if number is None else str(number)
