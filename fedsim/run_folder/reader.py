"""What a database should hold of a run, as read from the run's folder."""

from __future__ import annotations

import json
import os
import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

import numpy.typing as npt

from fedsim.core.errors import ScenarioError
from fedsim.core.run_files import DEPLOYMENT_FILE, EVENT_LOG, METADATA_FILE, SPOOL_FILE
from fedsim.metrics.event_json import event_from_json
from fedsim.metrics.events import Evaluated, Event, Notice, RolledBack, RoundDone, RunEnded, RunStarted
from fedsim.metrics.spool import HEADER_START
from fedsim.run_folder.formats.event_log import decode_line
from fedsim.run_folder.formats.rounds import count_complete_rounds, read_rows
from fedsim.run_folder.formats.summary import read_summary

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
    vector_round: int | None = None

    @property
    def updated(self) -> float:
        """The time of the latest result."""
        return max([self.started.wall_time, *self.times.values()])

    def apply(self, event: Event) -> None:
        """Take in an event as a database does, whichever run it names."""
        match event:
            case RunStarted():
                self.started = replace(event, run=self.started.run, wall_time=self.started.wall_time or event.wall_time)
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

    def list_events(self) -> list[Event]:
        """Return events that give a database the whole run."""
        rounds = self.describe_rounds(sorted(self.values))
        return [self.started, *rounds, *self.notices.values(), *([self.ended] if self.ended else [])]


def identify_notice(notice: Notice) -> tuple[object, ...]:
    """Return the fields that a database keeps notices apart by."""
    return notice.round, notice.kind[:64], notice.client, (notice.host or "")[:200], notice.attempt


def read_run_id(folder: Path) -> str | None:
    """Return the id of the run in a folder, or None if there is none."""
    for name in (METADATA_FILE, DEPLOYMENT_FILE, "summary.json"):
        if isinstance(run := _read_json(folder / name).get("run"), str):
            return run
    # A Flower app that was killed has no other record of its id.
    with suppress(OSError, ValueError), open(folder / EVENT_LOG, "rb") as file:
        return event_from_json(file.readline()).run
    return None


def read_settings(folder: Path) -> dict[str, Any]:
    """Return a run's scenario as a mapping, without loading its plugins. It is empty if there is none."""
    scenario = (_read_json(folder / METADATA_FILE) or _read_json(folder / DEPLOYMENT_FILE)).get("scenario")
    return scenario if isinstance(scenario, dict) else {}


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
    summary = read_summary(folder)
    # A resumed run keeps its old summary, and a backup of it, until it ends.
    has_ended = "status" in summary and summary != _read_json(folder / ".earlier" / "summary.json")
    last = summary.get("rounds", 0) if has_ended else count_complete_rounds(folder / "rounds.csv")
    described = _describe_run(folder, run, summary)
    record = RunRecord(replace(described, wall_time=0.0), vector_round=vector_round)
    damaged = _replay(folder / EVENT_LOG, record)
    gaps = {*range(1, last + 1)} - record.values.keys()
    if record.started.wall_time and not has_ended and gaps == {last}:
        # A round gets its row just before its event.
        gaps.clear()
    if gaps or damaged or not record.started.wall_time:
        older = RunRecord(replace(described, wall_time=0.0), vector_round=vector_round)
        for event in read_database(run):
            older.apply(event)
        _replay(folder / SPOOL_FILE, older)
        began = older.started.wall_time or record.started.wall_time or described.wall_time
        record.started = replace((record if record.started.wall_time else older).started, wall_time=began)
        if damaged and last not in older.values:
            record.missing.append(f"what line {damaged[0]} of {EVENT_LOG} held, which is damaged")
        _fill_gaps(record, older, {*range(1, last + 1)} if damaged else gaps, folder)
    name = described.name or record.started.name
    record.started = replace(record.started, name=name, scenario=described.scenario, folder=described.folder)
    if has_ended:
        record.ended = RunEnded(run=run, status=summary["status"], summary=summary, wall_time=record.updated)
    return record


def _fill_gaps(record: RunRecord, older: RunRecord, gaps: set[int], folder: Path) -> None:
    """Take rounds from rounds.csv, and from the database what that file has no place for."""
    rows = {row.pop("round", ""): row for row in read_rows(folder / "rounds.csv")}
    if lacking := gaps - older.values.keys() - record.values.keys():
        record.missing += ["round 0"] * (0 not in older.values and 0 not in record.values)
        record.missing.append(f"the clients' vectors, the notices and the dotted metrics of {len(lacking)} rounds")
    for round in sorted({0, *gaps}):
        own = {name: float(cell) for name, cell in rows.get(str(round), {}).items() if cell}
        if values := older.values.get(round, {}) | own | record.values.get(round, {}):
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


def _describe_run(folder: Path, run: str, summary: Mapping[str, Any]) -> RunStarted:
    settings, path = read_settings(folder), folder / "scenario.yaml"
    if path.is_file():
        text = _SCENARIO_HEADER.sub("", path.read_text("utf-8", "replace"))
    else:
        text, path = json.dumps(settings, indent=1), folder
    strategy, data = settings.get("strategy"), settings.get("data")
    return RunStarted(
        run=run,
        name=summary.get("name", settings.get("name", "")),
        strategy=summary.get("strategy", strategy.get("name", "") if isinstance(strategy, dict) else ""),
        seed=summary.get("seed", settings.get("seed", 0)),
        num_clients=summary.get("clients", data.get("clients") if isinstance(data, dict) else 0) or 0,
        rounds=settings.get("rounds", summary.get("rounds", 0)),
        scenario=text,
        scenario_hash=summary.get("scenario_hash", ""),
        versions=summary.get("versions", {}),
        folder=os.path.abspath(folder),
        wall_time=path.stat().st_mtime,
    )


def _read_json(path: Path) -> dict[str, Any]:
    with suppress(OSError, ValueError, RecursionError):
        if isinstance(content := json.loads(path.read_bytes()), dict):
            return content
    return {}
