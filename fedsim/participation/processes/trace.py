"""Client availability from the log of a real fleet."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, fields, replace
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Literal

import numpy as np
from annotated_types import Ge, Gt, Le, Len, MinLen

from fedsim.core import EnvironmentInfo, Problem, ScenarioError
from fedsim.core.client_names import ClientIds
from fedsim.core.config.input_files import InputPath, get_cache_folder, resolve_path
from fedsim.core.config.key_history import list_added_keys
from fedsim.core.errors import raise_first_problem
from fedsim.core.rng import create_generator
from fedsim.participation.config import Participation
from fedsim.participation.membership import GroupEnvironment
from fedsim.participation.plugin import CustomParticipationProcess
from fedsim.participation.traces.options import (
    Alignment,
    LogColumns,
    LogFormat,
    State,
    StateColumns,
    TimeUnit,
    list_given_columns,
)
from fedsim.participation.traces.replay import AvailabilityTraceProcess as AvailabilityTraceProcess
from fedsim.participation.traces.replay import Timetable
from fedsim.participation.traces.sessions import merge_availability_windows as merge_availability_windows
from fedsim.participation.traces.tie import ClassName, tie_devices
from fedsim.tabular.folders import list_parquet_parts, list_table_files
from fedsim.tabular.numbers import DecimalMark
from fedsim.tabular.skipped_rows import warn_about_reading

if TYPE_CHECKING:
    from fedsim.participation.traces.log import DeviceLog

_TABLE_KEYS = (
    "columns",
    "online",
    "initially",
    "timeout_s",
    "time_unit",
    "duration_unit",
    "time_format",
    "between",
    "align",
)
_LOG_KEYS = (*_TABLE_KEYS, "dataset", "assign", "dropouts")
"""A table of client, start_s and end_s is *plain* without these keys. Its clock then starts at 0."""
_DIALECT_KEYS = ("delimiter", "encoding", "sheet", "quoting")
_TIE_KEYS = ("tie", "rare_classes")
_LATER_KEYS = (*_LOG_KEYS, *_DIALECT_KEYS, "pace", *_TIE_KEYS)
_SHAPES = ({"time"}, {"start", "end"}, {"start", "duration"})
_MAX_CHECKED_ROUNDS = 1_000_000
"""Runs with more rounds than this skip the check that at least one client is ever available."""


@dataclass(frozen=True, kw_only=True)
class Trace(Participation):
    """Client availability from the log of a real fleet.

    The log is a table of sessions, of changes of state, or of heartbeats, with its rows in any order. A round uses the
    clients that are online when it starts. Round 1 starts `offset_s` seconds into the log, and each round lasts
    `round_s` seconds.

    The file can also be FedScale's `client_behave_trace`. Client i is then its i-th device, unless the data's client
    names are among its keys. Each device's windows repeat, with the period given in its `finish_time` field.
    """

    kind: Literal["trace"] = "trace"
    file: InputPath | None = None
    """The log: a table (CSV, Excel, JSON or Parquet), a folder with a table for each device, a partitioned
    Parquet folder, or FedScale's trace file. The path is relative to the scenario file. See
    [the guide](how-to/fleet-logs.md)."""
    round_s: Annotated[float, Gt(0)]
    """The number of seconds in the trace from the start of one round to the start of the next."""
    offset_s: Annotated[float, Ge(0)] | Literal["random"] = 0.0
    """The seconds from the start of the log, or of `between`, to round 1. With `random`, each seed starts at another
    time. A [plain table](reference/traces.md#plain-tables) counts from its time 0."""
    cycle: bool = True
    """Whether to repeat the trace when it ends. With `false`, no client is available afterward."""
    length_s: Annotated[float, Gt(0)] | None = None
    """The number of seconds after which the trace repeats. By default, it repeats as soon as it ends."""
    decimal: DecimalMark | None = None
    """The decimal separator in `file`. It is needed only if numbers such as 1,234 are ambiguous."""
    client_ids: ClientIds | None = None
    """Whether `file` gives the data's client names, or positions from 0. By default, names are tried first."""
    dataset: Literal["phones", "skype"] | None = None
    """A log from `fedsim data get`, in place of `file`."""
    columns: LogColumns | None = None
    """The log's columns. Usual names, such as `device`, `start` and `end`, need no key."""
    online: Annotated[tuple[State, ...], MinLen(1)] | None = None
    """The states that mean online. All others then mean offline. The usual words, 1 and 0 need no key."""
    initially: Literal["offline", "online"] | None = None
    """The state of a device before its first row, or without any row. By default, it is offline."""
    timeout_s: Annotated[float, Gt(0)] | None = None
    """The seconds for which a device is online after a heartbeat."""
    time_unit: TimeUnit | None = None
    """The unit of times that are numbers, and of durations that have no other unit. By default, they are seconds."""
    duration_unit: TimeUnit | None = None
    """The unit of durations that are numbers. It goes before a unit in the column's name, and before `time_unit`.
    Without a stated unit, fedsim asks for it if the median session is over twice the usual time from one start to
    the next, or under a thousandth of it. It asks if nearly all sessions would still end before the next if they were
    60 times as long. It also asks if the times are whole minutes and the median session is under one, or if they are
    whole hours and it is under ten minutes."""
    time_format: str | None = None
    """The format of dates, such as `"%d/%m/%Y %H:%M"`. It is needed only if they can be read in two ways."""
    between: Annotated[tuple[float | str, ...], Len(2, 2)] | None = None
    """The period [FROM, TO] of the log to keep, written as in the file, or like 2024, 2024-03 or 2024-03-04."""
    assign: Literal["names", "random"] | None = None
    """By default, a client follows the device of its name. With `random`, it follows one that is chosen at random."""
    dropouts: bool = False
    """Whether a selected client replies only if it stays online for its simulated time under `devices`, or else for
    the whole round."""
    pace: Literal["fixed", "ready"] = "fixed"
    """With `fixed`, a round starts every `round_s` seconds. With `ready`, it starts at the next multiple of `round_s`
    at which the round before has ended and a client is online. See [the rules](reference/traces.md#simulated-time)."""
    delimiter: Annotated[str, Len(1, 1)] | None = None
    """The character between cells, if it is not a comma, semicolon, tab or `|`. A space means any number of spaces."""
    encoding: Annotated[str, MinLen(1)] | None = None
    """The text encoding of `file`, such as cp1252 or utf-16, if it is not UTF-8."""
    sheet: Annotated[str, MinLen(1)] | None = None
    """The sheet of an Excel workbook, if several have the log's columns."""
    quoting: bool | None = None
    """Whether quotation marks enclose cells, as in CSV. By default, this is detected."""
    tie: Annotated[float, Ge(0), Le(1)] = 0.0
    """How strongly `assign: random` gives the devices that are online least to the clients that hold certain classes,
    from 0 (not at all) to 1. See [the rules](reference/traces.md#the-tie)."""
    rare_classes: Annotated[tuple[ClassName, ...], MinLen(1)] | None = None
    """The classes whose clients a `tie` makes rare. By default, each seed draws an order of all classes."""
    align: Alignment | None = None
    """Move each device by whole days or weeks, so that logs from different times begin together and keep their time of
    day. See [the rules](reference/traces.md#times)."""

    def __repr__(self) -> str:
        # `fedsim flower-app` hashes this text, so keys that are not set must not change it.
        later = list_added_keys(type(self)).keys() & _LATER_KEYS
        values = ((one, getattr(self, one.name)) for one in fields(self) if one.repr)
        shown = (
            f"{one.name}={value!r}" for one, value in values if one.name not in later or value not in (one.default, "")
        )
        return f"{type(self).__qualname__}({', '.join(shown)})"

    def inputs(self, folder: str) -> dict[str, dict[str, Path]]:
        """Return the file of `dataset` or those of a folder, so that they are hashed and sent to a cluster."""
        path = _locate(self, folder)
        if self.dataset is not None:
            return {"dataset": {"log": path}}
        if self.file is not None and path.is_dir():
            files = list_table_files(path) or list_parquet_parts(path)
            return {"file": {file.relative_to(path).as_posix(): file for file in files}}
        return {}

    def build_unmodified_process(self, world: EnvironmentInfo) -> AvailabilityTraceProcess:
        """Read the log and build its process. Raise ScenarioError with the line of each invalid row."""
        from fedsim.participation.traces.assignment import (
            choose_shift_unit,
            deal_devices,
            match_devices,
            warn_about_copies,
        )

        raise_first_problem("participation", Trace.find_problems(self))
        log = open_log(self, world.folder, None if self.assign == "random" else world)
        if log.ambiguities and not world.is_stored:
            raise ScenarioError(f"{log.path}: {'; '.join(log.ambiguities)}")
        begin_s, end_s = _choose_stretch(self, log)
        _question_time_unit(self, log)
        sessions = log.sessions
        clients = devices = np.arange(world.num_clients)
        if self.assign != "random" and log.periods_s is None:
            starts_online = self.initially == "online"
            sessions, clients, devices = match_devices(log, world, self.client_ids, starts_online=starts_online)
        length_s = self.length_s or (end_s - begin_s if log.periods_s is None else log.periods_s)
        lengths_s = np.full(sessions.num_devices, length_s, np.float64)
        shifts_s = np.zeros(len(clients))
        if self.assign == "random":
            devices, shifts_s = deal_devices(lengths_s, world)
        process = AvailabilityTraceProcess(
            num_clients=world.num_clients,
            log=log,
            sessions=sessions.cut(begin_s, end_s) if self.between or self.initially else sessions,
            clients=clients,
            devices=devices,
            shifts_s=shifts_s,
            round_s=self.round_s,
            offset_s=_choose_start(self, log, world, begin_s, float(lengths_s.max())),
            begin_s=begin_s,
            until_s=end_s,
            lengths_s=lengths_s[devices],
            cycle=self.cycle,
            dropouts=self.dropouts,
            timetable=Timetable() if is_paced_by_training(self) else None,
            shift_unit_s=choose_shift_unit(lengths_s),
        )
        warn_about_copies(process)
        if _has_tie(self):
            return tie_devices(process, world, self.tie, self.rare_classes)
        return process

    def find_problems(self) -> Iterator[tuple[str, str]]:
        from fedsim.tabular.decoding import is_text_encoding

        if self.encoding is not None and not is_text_encoding(self.encoding):
            yield "encoding", f"{self.encoding!r} is no text encoding; use a name such as cp1251 or shift_jis"
        if (self.file is None) == (self.dataset is None):
            yield "file", "give either the path of a log, or `dataset: phones`"
        if self.offset_s == "random" and not self.cycle:
            yield "cycle", "`offset_s: random` needs a trace that repeats; remove `cycle: false`"
        if self.assign == "random" and self.client_ids is not None:
            yield "client_ids", "`assign: random` ignores the devices' names; remove one of the two keys"
        for key in _TIE_KEYS:
            if getattr(self, key) and self.assign != "random":
                yield key, "chooses which client follows which device, so it needs `assign: random`"
        given = {role: own for role, own in list_given_columns(self.columns or LogColumns()).items() if own}
        are_positions = {isinstance(column, int) for own in given.values() for column in own}
        state = (self.columns or LogColumns()).state
        if isinstance(state, StateColumns) and (state.any is None) == (state.all is None):
            yield "columns.state", "give either `any` or `all`, with a list of columns"
        elif "time" in given and given.keys() & {"start", "end"}:
            yield "columns", "give either `time`, or `start` and `end`"
        elif {"end", "duration"} <= given.keys():
            yield "columns", "give either `end` or `duration`"
        elif len(set(given.values())) < len(given):
            yield "columns", "two roles have the same column; give each its own"
        elif len(are_positions) > 1:
            yield "columns", "give only names, or only positions if the file has no header"
        elif True in are_positions and not any(shape <= given.keys() for shape in _SHAPES):
            yield "columns", "a file without a header needs the positions of `time`, or `start` and `end` or `duration`"

    def find_problems_in(self, world: EnvironmentInfo) -> Iterator[tuple[str, str]]:
        """Yield (key, error message) for each error in the log."""
        try:
            if not any(Trace.find_problems(self)):
                _remove_tie(self).build_unmodified_process(world)
        except ScenarioError as error:
            for line in str(error).splitlines():
                key, _, message = line.removeprefix("participation.").partition(": ")
                if key in _LATER_KEYS:
                    yield key, message
                else:
                    yield "dataset" if self.dataset else "file", line

    def explain_no_participants(self, world: EnvironmentInfo, rounds: int) -> str | None:
        """Return a reason if the trace has no available client in the first `rounds` rounds, and None otherwise."""
        process: object = _remove_tie(self).build_unmodified_process(world)
        if isinstance(process, CustomParticipationProcess):
            process = process.inner
        # A subclass may build a process of its own.
        if not isinstance(process, AvailabilityTraceProcess):
            return None
        if not np.diff(process.sessions.offsets)[process.devices].any():
            return "no client's device is ever online; check `between` and `online`"
        if process.timetable is not None:
            return None
        if rounds > _MAX_CHECKED_ROUNDS or len(process.cohort(1)) or process.find_seen(range(1, rounds + 1)).any():
            return None
        last_round_s = process.offset_s + (rounds - 1) * self.round_s
        first_start = process.start_s.min()
        end = process.end_s.max()
        if first_start > last_round_s:
            text = f"the first window starts at {first_start:.15g} s, after the last round at {last_round_s:.15g} s"
            return f"{text}: use offset_s"
        if not self.cycle and process.offset_s >= end:
            text = f"the last window ends at {end:.15g} s, before round 1 at {process.offset_s:.15g} s"
            return f"{text}: lower offset_s, or give cycle: true"
        return f"none of the {rounds:,} rounds starts inside an availability window; change offset_s or round_s"


def is_paced_by_training(trace: Trace) -> bool:
    """Return whether a trace has the built-in `pace: ready`."""
    return trace.pace == "ready"


def open_log(trace: Trace, folder: str, world: EnvironmentInfo | None = None) -> DeviceLog:
    """Read a trace's log. With `world`, FedScale's file gives one device for each client."""
    from fedsim.participation import fedscale

    path = _locate(trace, folder)
    if trace.dataset is not None and not path.exists():
        remedy = f"`fedsim data get {trace.dataset}` fetches it into {path.parent}"
        raise ScenarioError(f"participation.dataset: {trace.dataset} has not been downloaded; {remedy}")
    if fedscale.is_pickled(path):
        for key in (*_TABLE_KEYS, *_DIALECT_KEYS):
            if getattr(trace, key):
                raise ScenarioError(f"participation.{key}: applies to a table, and not to FedScale's file; remove it")
        return fedscale.read_log(path, world, trace.client_ids)
    format = LogFormat(
        columns=trace.columns or LogColumns(),
        online=None if trace.online is None else tuple(str(state) for state in trace.online),
        starts_online=trace.initially == "online",
        timeout_s=trace.timeout_s,
        time_unit=trace.time_unit,
        duration_unit=trace.duration_unit,
        time_format=trace.time_format,
        decimal=trace.decimal,
        delimiter=trace.delimiter,
        encoding=trace.encoding,
        sheet=trace.sheet,
        quoting=trace.quoting,
        may_be_plain=trace.offset_s != "random" and not any(getattr(trace, key) for key in _LOG_KEYS),
        align=trace.align,
    )
    from fedsim.participation.traces.log import read_log

    return read_log(path, format)


def _has_tie(trace: Trace) -> bool:
    # A tie of 0 moves no device, but a misspelled class should end a study before its first setting trains.
    return any(getattr(trace, key) for key in _TIE_KEYS)


def _remove_tie(trace: Trace) -> Trace:
    """Return the trace for the checks that run before the data are loaded. It has the same devices."""
    given = {key: getattr(Trace, key) for key in _TIE_KEYS if getattr(trace, key)}
    return replace(trace, **given) if given else trace


def _locate(trace: Trace, folder: str) -> Path:
    if trace.dataset is not None:
        return resolve_path(get_cache_folder() / trace.dataset / f"{trace.dataset}.csv")
    return resolve_path(trace.file or "", folder)


def _choose_stretch(trace: Trace, log: DeviceLog) -> tuple[float, float]:
    begin_s = 0.0
    end_s = log.last_s
    if log.clock.is_plain:
        # A table of Unix times must not restart in 1970.
        skipped = min(float(trace.offset_s), log.first_s)
        begin_s = skipped if skipped > end_s - skipped else 0.0
        if log.first_s - begin_s > end_s - log.first_s:
            doubt = f"the trace's clock starts at {begin_s:.15g} s, but its first session at {log.first_s:.15g} s"
            warn_about_reading(log.path, f"{doubt}; to start with that session, set `time_unit: s` and no offset_s")
    elif trace.between is not None:
        from fedsim.tabular.written_times import describe_missing_offset

        begin_s, end_s = (log.clock.read_bound(bound, log.last_s) for bound in trace.between)
        for bound in trace.between:
            if zone_doubt := describe_missing_offset(bound, log.clock.example):
                warn_about_reading(log.path, f"in `between`, {zone_doubt}")
        span = f"the log spans {log.clock.describe(log.first_s)} to {log.clock.describe(log.last_s)}"
        span += " (UTC, if its times have offsets)" if log.clock.has_dates else ""
        inside_s = min(end_s, log.last_s) - max(begin_s, log.first_s)
        if inside_s <= 0:
            raise ScenarioError(f"participation.between: holds no part of the log; give [FROM, TO]; {span}")
        if inside_s < 0.99 * (end_s - begin_s):
            warn_about_reading(log.path, f"{span}, and says nothing about the rest of `between`")
    if trace.cycle and log.periods_s is None and end_s - begin_s > (trace.length_s or np.inf):
        text = f"must not exceed length_s ({trace.length_s:g}), got {end_s - begin_s:g}; `between` keeps a part"
        key = "end_s" if log.clock.is_plain else "the seconds of the log"
        raise ScenarioError([Problem(str(log.path), log.last_line, 1, key, text)])
    return begin_s, end_s


def _question_time_unit(trace: Trace, log: DeviceLog) -> None:
    # A plain table counts from 0, and may describe only the start of a longer cycle.
    span_s = max(log.observed_s, trace.length_s or 0) if log.clock.is_plain else log.observed_s - log.first_s
    if 0 < span_s < trace.round_s and not log.clock.has_dates and log.periods_s is None:
        doubt = f"the whole log lasts {span_s:.6g} s, which is less than one round of {trace.round_s:g} s"
        warn_about_reading(log.path, f"{doubt}; set `time_unit` to the unit of its times, or lower `round_s`")


def _choose_start(trace: Trace, log: DeviceLog, world: EnvironmentInfo, begin_s: float, length_s: float) -> float:
    if trace.offset_s == "random":
        # Groups that replay the same stretch share their time of day.
        while isinstance(world, GroupEnvironment):
            world = world.outer
        return begin_s + create_generator(world.seed, "participation.trace.offset").random() * length_s
    if log.clock.is_plain or log.periods_s is not None:
        return trace.offset_s
    if log.clock.has_plain_header and log.clock.origin and not (trace.between or trace.time_unit):
        doubt = f"with these keys, offset_s counts from the first row at {log.clock.origin:.15g} s, and not from 0"
        warn_about_reading(log.path, f"{doubt}; set `time_unit: s` to confirm, or `between: [0, END]`")
    if trace.offset_s >= length_s:
        doubt = f"offset_s ({trace.offset_s:.15g}) lies beyond the {length_s:.15g} s of the trace"
        warn_about_reading(log.path, f"{doubt}; it counts from the start of the log, or of `between`")
    return begin_s + trace.offset_s
