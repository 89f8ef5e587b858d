"""The keys that say how a log is read."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, Literal

from annotated_types import Ge

from fedsim.tabular.numbers import DecimalMark

Column = str | Annotated[int, Ge(0)]
State = str | bool | int
TimeUnit = Literal["ms", "s", "min", "h", "d"]
DAY_S = 86_400.0
WEEK_S = 7 * DAY_S
UNIT_S = {"ms": 0.001, "s": 1.0, "min": 60.0, "h": 3600.0, "d": DAY_S}


@dataclass(frozen=True, kw_only=True)
class LogColumns:
    """The columns of a log: their names, or their positions from 0 if the file has no header."""

    client: Column | None = None
    """The column that names the device."""
    start: Column | None = None
    """The time at which a session begins."""
    end: Column | None = None
    """The time at which a session ends."""
    time: Column | None = None
    """The time of a change, a sample or a heartbeat."""
    state: Column | None = None
    """The column that says whether the device is online. With `""`, a column of a usual name is ignored."""


@dataclass(frozen=True, kw_only=True)
class LogFormat:
    """The keys of `Trace` that its reader needs. `may_be_plain` is false if any key excludes a plain table."""

    columns: LogColumns
    online: tuple[str, ...] | None
    starts_online: bool
    timeout_s: float | None
    time_unit: TimeUnit | None
    time_format: str | None
    decimal: DecimalMark | None
    may_be_plain: bool
