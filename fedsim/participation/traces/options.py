"""The keys that say how a log is read."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, Literal

from annotated_types import Ge, MinLen

from fedsim.tabular.numbers import DecimalMark

Column = str | Annotated[int, Ge(0)]
TimeColumns = Column | Annotated[tuple[Column, ...], MinLen(1)]
State = str | bool | int
TimeUnit = Literal["ns", "us", "ms", "s", "min", "h", "d"]
Alignment = Literal["day", "week"]
DAY_S = 86_400.0
WEEK_S = 7 * DAY_S


@dataclass(frozen=True, kw_only=True)
class StateColumns:
    """Several columns that together say whether a device is online. A missing value counts as offline in its column."""

    any: Annotated[tuple[Column, ...], MinLen(1)] | None = None
    """The device is online if at least one of these columns says so."""
    all: Annotated[tuple[Column, ...], MinLen(1)] | None = None
    """The device is online if each of these columns says so."""


@dataclass(frozen=True, kw_only=True)
class LogColumns:
    """The columns of a log: their names, or their positions from 0 if the file has no header."""

    client: Column | None = None
    """The column that names the device. In a folder without one, or with `""`, each file's name does."""
    start: TimeColumns | None = None
    """The time at which a session begins. Like `end` and `time`, it may be a list such as `[date, time]`."""
    end: TimeColumns | None = None
    """The time at which a session ends."""
    time: TimeColumns | None = None
    """The time of a change, a sample or a heartbeat."""
    state: Column | StateColumns | None = None
    """The column that says whether the device is online, or several, as in `{all: [charging, idle, wifi]}`. With `""`,
    a column of a usual name is ignored."""
    duration: Column | None = None
    """The length of a session, in place of `end`: a number, or a text such as `1:30:00` or `PT90M`."""

    def __repr__(self) -> str:
        # `fedsim flower-app` hashes this text, so a later key that is not set must not change it.
        shown = (f"{role}={value!r}" for role, value in vars(self).items() if role != "duration" or value is not None)
        return f"{type(self).__qualname__}({', '.join(shown)})"


def list_given_columns(columns: LogColumns) -> dict[str, tuple[Column, ...]]:
    """Return the columns of each role that has a key. The name "" gives none."""
    given: dict[str, tuple[Column, ...]] = {}
    for role, value in vars(columns).items():
        if isinstance(value, StateColumns):
            given[role] = tuple(value.any or value.all or ())
        elif isinstance(value, tuple | list):
            given[role] = tuple(value)
        elif value is not None:
            given[role] = () if value == "" else (value,)
    return given


@dataclass(frozen=True, kw_only=True)
class LogFormat:
    """The keys of `Trace` that its reader needs. `may_be_plain` is false if any key excludes a plain table."""

    columns: LogColumns
    online: tuple[str, ...] | None
    starts_online: bool
    timeout_s: float | None
    time_unit: TimeUnit | None
    duration_unit: TimeUnit | None
    time_format: str | None
    decimal: DecimalMark | None
    delimiter: str | None
    encoding: str | None
    sheet: str | None
    quoting: bool | None
    may_be_plain: bool
    align: Alignment | None = None
