"""Read a run's description, rounds, vectors and notices from a folder of any release, without writing to it."""

from __future__ import annotations

import json
import os
import re
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

import numpy.typing as npt

from fedsim.core.errors import ScenarioError
from fedsim.core.releases import RUN_FORMAT
from fedsim.core.run_files import DEPLOYMENT_FILE, EVENT_LOG, METADATA_FILE, SCENARIO_FILE, SPOOL_FILE
from fedsim.metrics.events import Evaluated, Event, Notice, RolledBack, RoundDone, RunEnded, RunStarted
from fedsim.metrics.spool import HEADER_START
from fedsim.metrics.summary_types import Summary
from fedsim.run_folder.checksums import is_log_intact
from fedsim.run_folder.formats.event_log import decode_line, locate_file
from fedsim.run_folder.formats.rounds import read_cells, read_round_events
from fedsim.run_folder.state import read_ending, read_json, read_run_id

_SCENARIO_HEADER = re.compile(r"\A(?:# .*: .*\n)*")


@dataclass
class RunRecord:
    """A run's results.

    Attributes
    ----------
    started, ended : the run's description, and its status and summary. An unfinished run has not `ended`.
    values, vectors : the metrics and the arrays by round and name. Round 0 is the initial model.
    times : when each round was last reported, in Unix time.
    notices : the notices, by the fields that identify one.
    tags : the notes by tag. Only a database holds them.
    missing : a phrase for each part that could not be found.
    damage : a phrase for each file that is damaged, even if others have made up for it.
    resumed : when its latest session began.
    withdrawn : the rounds that it has gone back on, and may have trained again.
    vector_round : if given, all other rounds keep only the vector `participants`, which saves memory.
    """

    started: RunStarted
    ended: RunEnded | None = None
    values: dict[int, dict[str, float]] = field(default_factory=dict)
    vectors: dict[int, dict[str, npt.NDArray[Any]]] = field(default_factory=dict)
    times: dict[int, float] = field(default_factory=dict)
    notices: dict[tuple[object, ...], Notice] = field(default_factory=dict)
    tags: dict[str, str] = field(default_factory=dict)
    missing: list[str] = field(default_factory=list)
    damage: list[str] = field(default_factory=list)
    resumed: float = 0.0
    withdrawn: set[int] = field(default_factory=set)
    vector_round: int | None = None

    @property
    def updated(self) -> float:
        """The time of the latest result."""
        return max([self.started.wall_time, self.resumed, *self.times.values()])

    @property
    def last_round(self) -> int:
        """The latest round with a result."""
        return max(self.values, default=0)

    @property
    def problems(self) -> str:
        """The damage and the missing parts in one line, which is empty for a whole run."""
        lacking = [f"missing from the folder and its database: {'; '.join(self.missing)}"] if self.missing else []
        return "; ".join([*self.damage, *lacking])

    def apply(self, event: Event) -> None:
        """Take in an event as a database does, whichever run it names."""
        match event:
            case RunStarted():
                self.started = replace(event, run=self.started.run, wall_time=self.started.wall_time or event.wall_time)
                self.resumed = float(event.wall_time)
            case RoundDone() | Evaluated():
                self.times[event.round] = float(event.wall_time)
                self.values.setdefault(event.round, {}).update(event.values)
                keeps_all = self.vector_round in (None, event.round)
                kept = {name: one for name, one in event.vectors.items() if keeps_all or name == "participants"}
                self.vectors.setdefault(event.round, {}).update(kept)
            case Notice():
                self.notices[identify_notice(event)] = replace(event, run=self.started.run)
            case RolledBack():
                for round in [round for round in self.values if round > event.round]:
                    self.withdrawn.add(round)
                    del self.values[round], self.vectors[round], self.times[round]
                self.notices = {
                    key: one for key, one in self.notices.items() if one.client is None or one.round <= event.round
                }

    def describe_rounds(self, rounds: Iterable[int]) -> Iterator[RoundDone | Evaluated]:
        """Yield an event with all results of each of these rounds."""
        for round in rounds:
            kind = RoundDone if round else Evaluated
            yield kind(
                run=self.started.run,
                round=round,
                values=self.values[round],
                vectors=self.vectors[round],
                wall_time=self.times[round],
            )

    def list_curves(self) -> dict[str, tuple[list[int], list[float]]]:
        """Return the rounds and the values of each metric."""
        curves: dict[str, tuple[list[int], list[float]]] = defaultdict(lambda: ([], []))
        for round in sorted(self.values):
            for name, value in self.values[round].items():
                curves[name][0].append(round)
                curves[name][1].append(value)
        return dict(curves)

    def list_events(self) -> list[Event]:
        """Return events that give a database the whole run."""
        rounds = self.describe_rounds(sorted(self.values))
        return [self.started, *rounds, *self.notices.values(), *([self.ended] if self.ended else [])]


def identify_notice(notice: Notice) -> tuple[object, ...]:
    """Return the fields that a database keeps notices apart by."""
    return notice.round, notice.kind[:64], notice.client, (notice.host or "")[:200], notice.attempt


def read_settings(folder: Path) -> dict[str, Any]:
    """Return a run's scenario as a mapping, or {}, without loading its plugins. May raise NewerFormatError."""
    metadata = read_json(folder / METADATA_FILE)
    if isinstance(version := metadata.get("format"), int) and version > 0:
        RUN_FORMAT.check_version(version, folder)
    scenario = (metadata or read_json(folder / DEPLOYMENT_FILE)).get("scenario")
    return scenario if isinstance(scenario, dict) else {}


def read_scenario_text(folder: str | Path) -> tuple[str, float]:
    """Return a run's resolved scenario without its header, and when it was written; or "" and 0."""
    with suppress(OSError), open(f"{folder}/{SCENARIO_FILE}", "rb", buffering=0) as file:
        return _SCENARIO_HEADER.sub("", file.read().decode(errors="replace"), 1), os.fstat(file.fileno()).st_mtime
    return "", 0.0


def has_short_log(folder: str) -> bool:
    """Return whether a run has an event log that is about as quick to read as a database."""
    path = locate_file(Path(folder), EVENT_LOG)
    return os.path.isfile(path) and path.stat().st_size < 2**22


def read_folder(
    folder: Path, read_database: Callable[[str], Iterable[Event]] = lambda run: (), vector_round: int | None = None
) -> RunRecord:
    """Read a run folder of any release. `read_database` gives a run's events if its log lacks some.

    Raises
    ------
    ScenarioError : the folder holds no run, or its summary is damaged.
    """
    run = read_run_id(folder)
    if run is None:
        raise ScenarioError(f"{folder}: is not a run folder, or its {METADATA_FILE} is missing or damaged")
    summary = read_ending(folder)
    described = describe_start(folder, run, summary)
    record = RunRecord(replace(described, wall_time=0.0), vector_round=vector_round)
    gaps = _read_log(folder, summary, record)
    if gaps or record.damage or not record.started.wall_time:
        older = RunRecord(replace(described, wall_time=0.0), vector_round=vector_round)
        for event in read_database(run):
            older.apply(event)
        _replay(folder / SPOOL_FILE, older)
        began = older.started.wall_time or record.started.wall_time or described.wall_time
        record.started = replace((record if record.started.wall_time else older).started, wall_time=began)
        _fill_gaps(record, older, gaps, folder)
    name = described.name or record.started.name
    record.started = replace(record.started, name=name, scenario=described.scenario, folder=described.folder)
    if summary.get("status") is not None:
        record.ended = RunEnded(run=run, status=summary["status"], summary=summary, wall_time=record.updated)
    return record


def _read_log(folder: Path, summary: Summary, record: RunRecord) -> set[int]:
    """Fill a record from the event log, note any damage, and return the rounds that may be incomplete."""
    is_intact = is_log_intact(folder, summary)
    # The table is read first, so that it is at most one row ahead of the log of a run that is training.
    rows = [] if is_intact else read_round_events(record.started.run, folder)
    path = locate_file(folder, EVENT_LOG)
    damaged = _replay(path, record)
    short = [row for row in rows if row.values.keys() - record.values.get(row.round, {}).keys()]
    last = summary.get("rounds", len(rows))
    if record.started.wall_time and not summary and [row.round for row in short] == [last]:
        # A round gets its row just before its event.
        if last in record.values:
            record.values[last] |= short[0].values
        short = []
        last = last - 1
    if damaged:
        record.damage.append(f"line {damaged[0]} of {EVENT_LOG} is damaged")
    elif is_intact is False or (short and record.values and short[-1].round >= record.last_round):
        record.damage.append(f"{EVENT_LOG} {'was cut short or altered' if path.exists() else 'is missing or damaged'}")
    rounds = {*range(1, last + 1)}
    return rounds if record.damage else rounds - record.values.keys()


def _fill_gaps(record: RunRecord, older: RunRecord, gaps: set[int], folder: Path) -> None:
    """Take rounds from rounds.csv, and from the database what that file has no place for."""
    rows = read_cells(folder)
    if lacking := gaps - older.values.keys() - record.values.keys():
        if 0 not in older.values and 0 not in record.values:
            record.missing.append("round 0")
        record.missing.append(f"the clients' vectors, the notices and the dotted metrics of {len(lacking)} rounds")
    for round in sorted({0, *gaps}):
        cells = rows.get(str(round), {})
        own = {name: float(cell) for name, cell in cells.items() if cell}
        # An empty cell counts too: the database may have the final evaluation of a run that was extended since.
        further = {name: value for name, value in older.values.get(round, {}).items() if name not in cells}
        if values := further | own | record.values.get(round, {}):
            record.values[round] = values
            record.vectors[round] = older.vectors.get(round, {}) | record.vectors.get(round, {})
            record.times.setdefault(round, older.times.get(round, record.started.wall_time))
    if lacking := gaps - record.values.keys():
        record.missing.append(f"all metrics of {len(lacking)} rounds")
    end = max(gaps, default=0) + 1
    record.notices = {key: notice for key, notice in older.notices.items() if notice.round <= end} | record.notices


def _replay(path: Path, record: RunRecord) -> list[int]:
    """Apply a file's events, and return the numbers of its damaged lines. An unfinished line is being written."""
    damaged = []
    with suppress(FileNotFoundError), open(path, "rb") as file:
        for number, line in enumerate(file, 1):
            try:
                if line.endswith(b"\n") and not line.startswith(HEADER_START):
                    record.apply(decode_line(line))
            except (ValueError, TypeError, RecursionError):
                damaged.append(number)
    return damaged


def describe_start(folder: Path, run: str, summary: Summary) -> RunStarted:
    """Describe a run from its settings and its summary, without reading its rounds."""
    settings = read_settings(folder)
    text, written = read_scenario_text(folder)
    strategy = settings.get("strategy")
    data = settings.get("data")
    return RunStarted(
        run=run,
        name=summary.get("name", settings.get("name", "")),
        strategy=summary.get("strategy", strategy.get("name", "") if isinstance(strategy, dict) else ""),
        seed=summary.get("seed", settings.get("seed", 0)),
        num_clients=summary.get("clients", data.get("clients") if isinstance(data, dict) else 0) or 0,
        rounds=settings.get("rounds", summary.get("rounds", 0)),
        scenario=text or json.dumps(settings, indent=1),
        scenario_hash=summary.get("scenario_hash", ""),
        versions=summary.get("versions", {}),
        folder=os.path.abspath(folder),
        wall_time=written or folder.stat().st_mtime,
    )
