"""Make a service's copy of a run equal to the run's folder, by sending only what differs."""

from __future__ import annotations

import logging
import os
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import lru_cache
from hashlib import sha256
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from fedsim.metrics.event_json import array_to_bytes, event_from_dict, event_to_json, hash_array, to_json_types
from fedsim.metrics.events import Event, RolledBack
from fedsim.metrics.passwords import hide_event_passwords, hide_nested_passwords, hide_passwords
from fedsim.metrics.service_client import HttpStatusError, ServiceClient, ignoring_not_found
from fedsim.run_folder.discovery import EMPTY_PLAN, PLAN_FILE, get_tuned_folder, is_trial
from fedsim.run_folder.reader import RunRecord, read_folder
from fedsim.run_folder.state import has_scenario, read_run_id

log = logging.getLogger(__name__)

PERMANENT_ERROR_STATUSES = (400, 413, 422)
"""HTTP statuses that a retry cannot change: the content is invalid or too large."""

# The limits of one request, within nginx's default of 1 MB. A single larger event is sent alone.
BATCH_BYTES = 900_000
BATCH_EVENTS = 1_000

_DESCRIPTION = ("name", "strategy", "seed", "rounds", "scenario", "folder")


@dataclass(frozen=True)
class SyncResult:
    """What was sent, what the folder lacks, and why events were rejected. It `is_behind` if the run went on."""

    rounds: int = 0
    has_changed: bool = False
    problems: str = ""
    rejected: tuple[str, ...] = ()
    is_behind: bool = False


def sync_run(service: ServiceClient, folder: Path, read: Callable[[Path], RunRecord] = read_folder) -> SyncResult:
    """Send what the service lacks of a run, its tags and its study's plan. An interrupted call can be repeated."""
    pages = []
    # The service is read first, so that it cannot be ahead of a run that is training.
    with ignoring_not_found():
        pages = [*service.read_pages(read_run_id(folder) or "", vectors="hashes")]
    record = read(folder)
    run = record.started.run
    row = pages[0]["run"] if pages else {}
    stored = RunRecord(record.started)
    while pages:
        for event in pages.pop()["events"]:
            stored.apply(event_from_dict(event))
    is_copy = bool(row) and row["folder"] != record.started.folder and read_run_id(Path(row["folder"])) == run
    if row and _is_behind(record, row, is_copy=is_copy):
        return SyncResult(problems=record.problems, is_behind=True)
    # A copy of a folder takes the place of the original only if it has more rounds.
    if is_copy and record.last_round <= row["round"]:
        record.started = replace(record.started, folder=row["folder"])
    if row and not has_scenario(folder):
        record.started = replace(record.started, scenario=row["scenario"])
    if not row.get("is_trial"):
        announce_trial(service, record.started.folder)
    events, rounds = _list_changes(record, stored, row)
    plan = find_plan(Path(record.started.folder).parent)
    has_new_plan = plan is not None and plan.hash != row.get("plan")
    if plan is not None and has_new_plan:
        send_plan(service, plan)
    rejected: list[str] = []
    for batch in split_events_into_batches(events):
        rejected += map(str, send_batch(service, batch).values())
    notes = row.get("tags", {})
    # A tag without a note must not erase a note that was written on the service.
    tags = {tag: note for tag, note in record.tags.items() if tag not in notes or (note and note != notes[tag])}
    with ignoring_not_found():
        for tag, note in tags.items():
            service.post("/api/tags", runs=[run], tag=tag, note=note)
    return SyncResult(rounds, bool(events or tags or has_new_plan), record.problems, tuple(rejected))


def _is_behind(record: RunRecord, row: Mapping[str, Any], *, is_copy: bool) -> bool:
    """Return whether the service knows a later state of the run than the folder does."""
    has_news = record.updated > row["updated"]
    if row["round"] > record.last_round:
        # Only the log that held the service's last round can take it back.
        return bool(record.problems) or not has_news or row["round"] not in record.withdrawn
    if row["round"] < record.last_round or has_news:
        return False
    return row["ended"] is not None if record.ended is None else is_copy and row["ended"] is None


def _list_changes(record: RunRecord, stored: RunRecord, row: Mapping[str, Any]) -> tuple[list[Event], int]:
    """Return the events that turn `stored` into `record`, and the number of training rounds among them."""
    started = replace(record.started, scenario=hide_passwords(record.started.scenario))
    ended = record.ended and replace(record.ended, summary=hide_nested_passwords(record.ended.summary))
    events: list[Event] = []
    was_resumed = ended is None and row.get("ended") is not None and row["ended"] < record.updated
    if was_resumed or any(row.get(name) != getattr(started, name) for name in _DESCRIPTION):
        events.append(started)
    undone = [round for round in stored.values if round and _has_more(stored, record, round)]
    # What a damaged folder lacks may be right on the service. An unfinished log has no checksum to vouch for it.
    if record.problems or (ended is None and record.updated <= row.get("updated", 0)):
        undone = []
    if undone:
        events.append(RolledBack(run=started.run, round=min(undone) - 1, wall_time=record.updated))
        stored.apply(events[-1])
    rounds = [round for round in sorted(record.values) if not _is_stored(record, stored, round)]
    last = record.last_round
    # The last round sets the run's progress, and the time from which it counts as lost.
    if last and last not in rounds and (row.get("round", 0) < last or (events and ended is None)):
        rounds.append(last)
    events += record.describe_rounds(rounds)
    events += [notice for key, notice in record.notices.items() if key not in stored.notices]
    if ended and (events or (row["status"], row["summary"]) != (ended.status, to_json_types(ended.summary))):
        events.append(ended)
    return events, sum(round > 0 for round in rounds)


def _has_more(stored: RunRecord, record: RunRecord, round: int) -> bool:
    values = record.values.get(round, {})
    vectors = record.vectors.get(round, {})
    return bool(stored.values[round].keys() - values.keys() or stored.vectors[round].keys() - vectors.keys())


def _is_stored(record: RunRecord, stored: RunRecord, round: int) -> bool:
    values = stored.values.get(round, {})
    hashes = stored.vectors.get(round, {})
    for name, value in record.values[round].items():
        other = values.get(name)
        are_both_nan = value != value and other != other
        if value != other and not are_both_nan:
            return False
    vectors = record.vectors[round].items()
    return all(np.array_equal(hash_array(*array_to_bytes(vector)), hashes.get(name, ())) for name, vector in vectors)


class Plan(NamedTuple):
    """The file with the labels, baseline, caveats and tuning verdicts of the study in `folder`."""

    folder: str
    text: str
    hash: str


def hash_plan(text: str) -> str:
    """Return the name by which a service tells which plan it has."""
    return sha256(text.encode()).hexdigest()[:16]


def find_plan(study: Path) -> Plan | None:
    """Return the plan in a folder, if there is one."""
    try:
        status = (study / PLAN_FILE).stat()
        return _read_plan(os.path.abspath(study), (status.st_ino, status.st_mtime_ns, status.st_size))
    except OSError:
        return None


@lru_cache(maxsize=2)
def _read_plan(study: str, version: tuple[int, ...]) -> Plan:
    text = Path(study, PLAN_FILE).read_text("utf-8", "replace")
    return Plan(study, text, hash_plan(text))


def announce_trial(service: ServiceClient, folder: str) -> None:
    """If a run is a trial, tell the service that its study exists. The study has no plan until it is tuned."""
    if is_trial(folder):
        send_plan(service, Plan(get_tuned_folder(folder), EMPTY_PLAN, hash_plan(EMPTY_PLAN)))


def send_plan(service: ServiceClient, plan: Plan) -> None:
    """Send a plan, unless the service has it or may not store it. All runs of a study offer the same one."""
    with ignoring_not_found():
        try:
            stored = service.post("/api/plans", folder=plan.folder).get("hash")
            if stored is None or (stored != plan.hash and plan.text != EMPTY_PLAN):
                service.post("/api/plans", folder=plan.folder, text=plan.text)
        except HttpStatusError as error:
            if error.status not in PERMANENT_ERROR_STATUSES:
                raise
            _warn_once(f"{plan.folder}/{PLAN_FILE}: {error}; the service shows the study's runs without their labels")


@lru_cache(maxsize=16)
def _warn_once(text: str) -> None:
    log.warning("%s", text)


def split_events_into_batches(events: Iterable[Event]) -> Iterator[list[str]]:
    """Encode events as JSON, without passwords, and yield them in order, in batches that fit one HTTP request."""
    batch: list[str] = []
    size = 0
    for event in events:
        text = event_to_json(hide_event_passwords(event))
        if batch and (size + len(text) > BATCH_BYTES or len(batch) == BATCH_EVENTS):
            yield batch
            batch = []
            size = 0
        batch.append(text)
        size += len(text) + 1  # and a comma
    if batch:
        yield batch


def send_batch(service: ServiceClient, batch: Sequence[str], receipt: str | None = None) -> dict[str, HttpStatusError]:
    """Send encoded events, and return those that the service rejects for good. They do not block the others."""
    try:
        service.post_events(batch, receipt)
    except HttpStatusError as error:
        if error.status not in PERMANENT_ERROR_STATUSES:
            raise
        if middle := len(batch) // 2:
            return send_batch(service, batch[:middle], receipt) | send_batch(service, batch[middle:], receipt)
        # If an empty batch fails too, the fault is not the event's.
        service.post_events([])
        return dict.fromkeys(batch, error)
    return {}
