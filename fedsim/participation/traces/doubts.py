"""Notice readings of a log that are valid, but probably not meant."""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Sequence
from typing import TYPE_CHECKING

import numpy as np

from fedsim.core.rng import Mask
from fedsim.core.wording import count_noun, join_names_for_message
from fedsim.participation.traces.options import DAY_S
from fedsim.participation.traces.sessions import Rows

if TYPE_CHECKING:
    from fedsim.participation.traces.table import LogTable
    from fedsim.tabular.times import Times

_DATE = re.compile(r"\d+[-/. ]\w+[-/. ]\d|[A-Za-z]+ \d\d?,? \d")
_DATE_NAME = re.compile(r"(?i:(^|[\W_])(date|day|year))$|[a-z]Date$")
_NUMBER = re.compile(r"[-+]?\d+([.,]\d+)?")
_COMPACT_DATE = re.compile(r"(19|20)\d\d[01]\d[0-3]\d")
_TIME_OF_DAY = re.compile(r"(?i)\d\d?:\d\d(:[\d.]+)?\s*([ap]m)?")
_LATEST_CLOCK = 240_000
"""As a number, a time of day is at most 24:00:00."""
_SAMPLE_ROWS = 50
_MIN_STEPS = 10
_SILENT_STEPS = 20


def describe_unused_dates(table: LogTable, role: str, times: Times | None) -> str | None:
    """Name an unused column that has the dates, or the times of day, which the times lack. None lacks the dates."""
    from fedsim.tabular.time_formats import get_cycle

    is_clock = times is None or get_cycle(times.format) is not None
    if times is None or is_clock:
        lacks_dates = True
    else:
        lacks_dates = not times.are_dates and np.fmax.reduce(times.values) <= _LATEST_CLOCK
        if not lacks_dates and (not times.are_dates or (times.values % DAY_S > 0).any()):
            return None
    own = ", ".join(table.get_name(role, part) for part in range(len(table.roles[role])))
    for name, cells in _sample_unused_columns(table).items():
        if len(cells) < 2:
            continue
        if lacks_dates and _holds_dates(name, cells, beside_clock=is_clock):
            remedy = f"if the times belong to them, set `columns: {{{role}: [{name}, {own}]}}`"
            return f"the dates in the column {name!r} are not used; {remedy}"
        if not lacks_dates and all(map(_TIME_OF_DAY.fullmatch, cells)):
            remedy = f"if they belong to the dates, set `columns: {{{role}: [{own}, {name}]}}`"
            return f"the times of day in the column {name!r} are not used; {remedy}"
    return None


def _sample_unused_columns(table: LogTable) -> dict[str, set[str]]:
    samples: dict[str, set[str]] = {}
    for file in table.files:
        count = len(file.cells.lines)
        rows = np.linspace(0, count - 1, min(count, _SAMPLE_ROWS)).astype(int).tolist()
        used = {index for indices in file.roles.values() for index in indices}
        for index, (name, column) in enumerate(zip(file.cells.names, file.cells.columns, strict=True)):
            if index not in used:
                samples.setdefault(name, set()).update(filter(None, map(str.strip, column.take(rows))))
    return samples


def _holds_dates(name: str, cells: set[str], *, beside_clock: bool) -> bool:
    if not all(map(_NUMBER.fullmatch, cells)):
        return bool(_DATE_NAME.search(name)) or _are_dates(cells)
    # Numbers such as `trips_per_day` are no dates, but 20240304 is one, and so is the `day` of a time of day.
    if all(map(_COMPACT_DATE.fullmatch, cells)):
        return bool(_DATE_NAME.search(name))
    return beside_clock and name.lower() in ("date", "day", "year")


def _are_dates(cells: set[str]) -> bool:
    import pyarrow

    from fedsim.tabular.times import list_readings

    dated = sorted(filter(_DATE.match, cells))
    return 2 * len(dated) > len(cells) and any(np.isfinite(one).all() for one in list_readings(pyarrow.array(dated)))


def describe_similar_names(names: Sequence[str]) -> str | None:
    """Name two devices that differ only in case, in the width of their letters, or by a final period."""
    seen: dict[str, str] = {}
    for name in names:
        other = seen.setdefault(unicodedata.normalize("NFKC", name).casefold().rstrip("."), name)
        if other != name:
            return f"{other[:40]!r} and {name[:40]!r} count as two devices; if they are one, spell them alike"
    return None


def describe_missing_states(names: Sequence[str]) -> str:
    """Name the devices whose state is missing in all their rows."""
    devices = f"{count_noun(len(names), 'device')} ({join_names_for_message(repr(name[:40]) for name in names)})"
    remedy = "fill in the values, or choose other columns in `columns.state`"
    return f"the state is missing in every row of {devices}, which counts as offline; {remedy}"


def describe_silence(names: Sequence[str], spans: Rows, is_online: Mask) -> str | None:
    """Name a device that stays online long after a sample, given the time from each sorted row to the next."""
    devices, start, end = spans
    seconds = end - start
    has_next = np.flatnonzero(devices[:-1] == devices[1:])
    # A log of changes seldom repeats a state, and silence is normal in it.
    repeats = has_next[is_online[has_next] == is_online[has_next + 1]]
    if len(repeats) < max(_MIN_STEPS, len(has_next) / 3):
        return None
    low, step_s, high = np.quantile(seconds[repeats], [0.25, 0.5, 0.75])
    silent = np.flatnonzero(is_online & (seconds > _SILENT_STEPS * step_s))
    if high > 3 * low or not len(silent):
        return None
    worst = silent[seconds[silent].argmax()]
    return (
        f"the log has a sample about every {step_s:g} s, but devices stay online long after one: "
        f"{len(np.unique(devices[silent])):,} ({names[devices[worst]][:40]} for {seconds[worst]:,.0f} s); "
        f"if a silent device is offline, set `timeout_s: {3 * step_s:g}`"
    )
