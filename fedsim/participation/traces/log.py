"""Turn a log of sessions, of changes or of heartbeats into a `DeviceLog`."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from functools import lru_cache
from pathlib import Path

import numpy as np

from fedsim.core import ScenarioError
from fedsim.core.config.input_files import InputFile, hash_input_file
from fedsim.core.contracts import Ids, Vector
from fedsim.participation.traces.doubts import describe_silence
from fedsim.participation.traces.durations import DurationUnit
from fedsim.participation.traces.options import DAY_S, Alignment, LogFormat
from fedsim.participation.traces.rows import LogClock, LogRows, read_rows
from fedsim.participation.traces.sessions import Sessions, pair_changes
from fedsim.participation.traces.table import list_log_files
from fedsim.tabular.errors import ReadError
from fedsim.tabular.skipped_rows import warn_about_reading

_MAX_USUAL_SPAN_S = 10 * 365 * DAY_S


@dataclass(frozen=True, eq=False)
class DeviceLog:
    """When each device of a fleet was online. Times are seconds on `clock`.

    Attributes
    ----------
    names, lines : each device's name and first line, in the order of the names. A folder's lines are 0.
    first_s, last_s : the span of the log. Under `initially: online`, sessions begin at minus infinity.
    observed_s : the last time in the file. Nobody knows when a session ended that reaches it.
    last_line : the line of that time.
    periods_s : for FedScale's file, the seconds after which each device repeats.
    duration_units : how the column of durations was read, if there is one.
    align : the period by whose multiples the devices have been moved, if any.
    without_state : the devices whose state is missing in every row.
    """

    path: Path
    names: tuple[str, ...]
    lines: Ids
    sessions: Sessions
    clock: LogClock
    first_s: float
    last_s: float
    observed_s: float
    last_line: int = 0
    periods_s: Vector | None = None
    duration_units: tuple[DurationUnit, ...] = ()
    align: Alignment | None = None
    without_state: tuple[int, ...] = ()
    ambiguities: tuple[str, ...] = ()
    """The guesses of the reader that a key must decide."""


def read_log(path: Path, format: LogFormat) -> DeviceLog:
    """Read a log, unless this process has read the same content. Raise ScenarioError with the invalid rows."""
    content = "".join(str(file) + hash_file(file) for file in list_log_files(path))
    log, doubts = _read_log(path.absolute(), format, content)
    for doubt in doubts:
        warn_about_reading(log.path, doubt)
    return log


def hash_file(path: Path) -> str:
    """Return the key under which a file's content is cached."""
    try:
        return hash_input_file(InputFile((), "", path)).sha256
    except ScenarioError as error:
        raise ReadError(path, str(error).rpartition(f"{path.name} ")[2]) from error


@lru_cache(maxsize=16)
def _read_log(path: Path, format: LogFormat, content: str) -> tuple[DeviceLog, list[str]]:
    """Return the log and its warnings."""
    rows = read_rows(path, format)
    devices = rows.devices
    start = rows.start
    end = rows.end
    is_online = rows.is_online
    latest = start if end is None else np.fmax(start, end)
    last_row = int(latest.argmax())
    observed_s = last_s = float(latest[last_row])
    if rows.clock.has_dates and last_s > _MAX_USUAL_SPAN_S:
        first = f"{rows.clock.describe(0)} ({rows.origins.describe(int(start.argmin()))})"
        last = f"{rows.clock.describe(last_s)} ({rows.origins.describe(last_row)})"
        rows.doubts.append(f"the log spans {first} to {last}; if one is a placeholder, exclude it with `between`")
    if end is not None and format.starts_online and not is_online.any():
        remedy = "write an outage as two changes of state"
        rows.doubts.append(f"no session is online, so a device never returns after its first outage; {remedy}")
    if end is not None:
        rows.doubts.extend(_close_sessions(rows, end, last_s))
    else:
        last_s += format.timeout_s or 0
        (devices, start, end), is_online = pair_changes(devices, start, is_online, last_s)
        if format.timeout_s:
            end = np.minimum(end, (start + format.timeout_s).round(6))
        elif silence := describe_silence(rows.names, (devices, start, end), is_online):
            rows.doubts.append(silence)
    end = np.where(is_online, end, start)
    if format.starts_online:
        first_rows = np.full(len(rows.names), last_s)
        np.minimum.at(first_rows, devices, start)
        devices = np.append(devices, np.arange(len(first_rows)))
        start = np.append(start, np.full(len(first_rows), -np.inf))
        end = np.append(end, first_rows)
    sessions = Sessions.merge(len(rows.names), devices, start, end)
    if not len(sessions.start_s):
        causes = "; ".join([*rows.ambiguities, *rows.doubts, "check `columns`, `online` and `initially`"])
        raise ReadError(path, f"no device is online for any time; {causes}")
    row_lines = np.zeros_like(rows.devices) if path.is_dir() else rows.origins.lines
    lines = np.full(len(rows.names), row_lines[-1])
    np.minimum.at(lines, rows.devices, row_lines)
    first_s = float(rows.start.min())
    log = DeviceLog(
        path,
        rows.names,
        lines,
        sessions,
        rows.clock,
        first_s,
        last_s,
        observed_s,
        last_line=int(row_lines[last_row]),
        duration_units=rows.duration_units,
        align=format.align,
        without_state=rows.without_state,
        ambiguities=tuple(rows.ambiguities),
    )
    return log, rows.doubts


def _close_sessions(rows: LogRows, end: Vector, last_s: float) -> Iterator[str]:
    """Fill in the missing ends, and count the sessions that are not ordinary."""
    last_starts = np.full(len(rows.names), -np.inf)
    np.maximum.at(last_starts, rows.devices, rows.start)
    is_open = np.isnan(end)
    is_last = rows.start == last_starts[rows.devices]
    kinds = {
        "last sessions without an end, which last until the log ends": is_open & is_last,
        "earlier sessions without an end, which are skipped": is_open & ~is_last,
        "sessions without a length, which are skipped": end == rows.start,
    }
    end[is_open] = np.where(is_last[is_open], last_s, rows.start[is_open])
    for kind, is_of_kind in kinds.items():
        if len(found := np.flatnonzero(is_of_kind & rows.is_online)):
            yield f"{kind}: {len(found):,} (first in {rows.origins.describe(found[0])})"
