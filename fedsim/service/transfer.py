"""The routes through which other machines write runs to the service, and read them back whole."""

import json
from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import asdict
from pathlib import Path
from typing import Annotated, Any

from fastapi import APIRouter, Header, HTTPException, Query, Request, Response
from pydantic import BaseModel, Field, TypeAdapter
from sqlalchemy import select

from fedsim.analysis.results.study_plan import PLAN_ERRORS, PlanEntry, parse_plan
from fedsim.core import FedsimError, ScenarioError
from fedsim.metrics.event_json import event_to_dict, to_json_types
from fedsim.metrics.events import Notice
from fedsim.metrics.passwords import hide_event_passwords, hide_nested_passwords
from fedsim.metrics.service_client import RECEIPT_HEADER
from fedsim.run_folder.discovery import PLAN_FILE
from fedsim.service.api import Name, RoundNumber, ServiceState
from fedsim.service.errors import API_ERRORS, CONFLICT_ERROR, FORBIDDEN_ERROR, NOT_FOUND_ERROR
from fedsim.service.run_event_schemas import MAX_NAME_LENGTH, Count, EventBatch, LongText, RunId
from fedsim.store import plans, schema, tags
from fedsim.store.database import RunRow, Store
from fedsim.store.event_writer import write_events
from fedsim.store.export import VectorForm, find_next_round, read_rounds
from fedsim.store.liveness import record_heartbeat
from fedsim.store.plan_writer import read_plan_hash, store_plan
from fedsim.store.receipts import MissingEventsError, check_receipt, issue_receipt
from fedsim.store.rights import WRITE
from fedsim.store.run_ownership import RunOwnershipError, check_run_ownership, record_run_ownership
from fedsim.store.search import find_trials
from fedsim.store.service_store import MAX_CHANGED_RUNS
from fedsim.store.sync import find_plan

ROUNDS_PER_PAGE = 1_000
_PLAN_ENTRY = TypeAdapter(PlanEntry)
_MetricName = Annotated[str, Field(max_length=MAX_NAME_LENGTH, pattern=r"^[^\x00]*$")]


class Heartbeat(BaseModel):
    """A sign that a run's process is alive, with the latest receipt for its events."""

    run: RunId
    receipt: Count = 0


class StudyPlan(BaseModel):
    """The path of a study's folder on the sender's machine, and the text of its .plan.json."""

    folder: LongText
    text: str | None = None


class RunSelection(BaseModel):
    """The ids of runs that the sender owns."""

    runs: Annotated[list[RunId], Field(min_length=1, max_length=MAX_CHANGED_RUNS)]


class TagChange(RunSelection):
    """A tag to add or remove. Without a note, an existing one stays."""

    tag: str
    note: Annotated[str, Field(max_length=1_000_000)] | None = None
    remove: bool = False


class _Trial(BaseModel):
    values: str
    score: str
    runs: list[Name]


def build_transfer_routes(state: ServiceState) -> APIRouter:
    """Return the routes that change the database, and those that export it."""
    router = APIRouter(prefix="/api", responses=API_ERRORS)
    _add_delivery_routes(router, state)
    _add_editing_routes(router, state)
    _add_export_routes(router, state)
    return router


@contextmanager
def _writing(state: ServiceState) -> Iterator[None]:
    if not state.is_writable:
        text = "the results database is read-only, so this server cannot record events"
        raise HTTPException(503, text, {"retry-after": "60"})
    try:
        # Writers wait here, because waiting in the database can time out.
        with state.lock:
            yield
    except RunOwnershipError as error:
        raise HTTPException(403, str(error)) from error
    except MissingEventsError as error:
        raise HTTPException(409, str(error)) from error
    except ScenarioError as error:
        raise HTTPException(400, str(error)) from error


def _add_delivery_routes(router: APIRouter, state: ServiceState) -> None:
    @router.post("/events", responses=FORBIDDEN_ERROR | CONFLICT_ERROR)
    def events(
        batch: EventBatch,
        request: Request,
        response: Response,
        receipt: Annotated[int, Header(alias=RECEIPT_HEADER, description="As in the run's previous response")] = 0,
    ) -> dict[str, int]:
        """Store a batch of events atomically and in order. The response is sent once they are durable.

        Events are idempotent, so a sender that gets no response can send them again. A run accepts further events only
        from its owner. The status is 409 if the run has not started, or if the database has lost the receipt's batch.
        """
        decoded = [hide_event_passwords(event.to_event()) for event in batch.root]
        with _writing(state):
            if decoded:
                with state.store.write_transaction() as connection:
                    record_run_ownership(connection, {event.run for event in decoded}, request.state.sender)
                    response.headers[RECEIPT_HEADER] = str(issue_receipt(connection, decoded, receipt))
                    write_events(connection, decoded)
        return {"recorded": len(decoded)}

    @router.post("/heartbeats", responses=FORBIDDEN_ERROR | CONFLICT_ERROR)
    def heartbeat(beat: Heartbeat, request: Request) -> dict[str, int]:
        """Keep a run from being `lost`. After its first heartbeat, a run must be heard from every five minutes."""
        with _writing(state), state.store.write_transaction() as connection:
            check_receipt(connection, beat.run, beat.receipt)
            check_run_ownership(connection, [beat.run], request.state.sender)
            record_heartbeat(connection, beat.run)
        return {"recorded": 1}

    @router.post("/plans", responses=FORBIDDEN_ERROR | NOT_FOUND_ERROR)
    def plan(study: StudyPlan, request: Request) -> dict[str, str | None]:
        """Store the labels and tuning of the sender's runs in a folder. Without a text, only return the stored hash."""
        # A sender goes on without its plan after this status, as with a service that is too old for plans.
        if not state.store.rights.allow(WRITE, schema.plans):
            raise HTTPException(404, f"this service has no right to write to the table {schema.plans.name}")
        if study.text is not None:
            _check_plan(study.text)
            with _writing(state), state.store.write_transaction() as connection:
                store_plan(connection, request.state.sender, study.folder, study.text)
        with state.store.read_connection() as connection:
            return {"hash": read_plan_hash(connection, request.state.sender, study.folder)}


def _check_plan(text: str) -> None:
    """Reject a plan that the dashboard could not show, because its list has everyone's runs."""
    try:
        for entry in parse_plan(text.encode(), Path(PLAN_FILE)).values():
            _PLAN_ENTRY.validate_json(json.dumps(asdict(entry)), strict=True)
            if not entry.preparation:
                continue
            for trial in entry.preparation.trials:
                _Trial.model_validate(trial, strict=True)
    except (*PLAN_ERRORS, FedsimError) as error:
        raise HTTPException(400, f"the plan is damaged, or of a newer fedsim ({type(error).__name__})") from error


def _add_editing_routes(router: APIRouter, state: ServiceState) -> None:
    def find_own_runs(runs: Collection[str], request: Request) -> list[RunRow]:
        rows = state.store.runs([*runs])
        if unknown := {*runs} - {row.run for row in rows}:
            raise HTTPException(404, f"there is no run {min(unknown)}")
        with state.store.read_connection() as connection:
            check_run_ownership(connection, runs, request.state.sender)
        return rows

    @router.post("/tags", responses=FORBIDDEN_ERROR | NOT_FOUND_ERROR)
    def tag(change: TagChange, request: Request) -> dict[str, int]:
        """Add a tag to runs, or remove it. Nothing changes unless the sender owns all of them."""
        with _writing(state):
            ids = [row.run for row in find_own_runs(change.runs, request)]
            if change.remove:
                return {"changed": tags.remove_tag(state.store, ids, tags.check_tag(change.tag))}
            tags.add_tag(state.store, ids, change.tag, change.note)
        return {"changed": len(ids)}

    @router.post("/deletions", responses=FORBIDDEN_ERROR | NOT_FOUND_ERROR)
    def delete(selection: RunSelection, request: Request) -> dict[str, int]:
        """Delete runs. Nothing changes unless the sender owns all of them."""
        with _writing(state):
            ids = [row.run for row in find_own_runs(selection.runs, request)]
            tags.delete_run_rows(state.store, ids)
        return {"changed": len(ids)}


def _add_export_routes(router: APIRouter, state: ServiceState) -> None:
    store = state.store

    @router.get("/export")
    def export_list(after: Name = "", limit: Annotated[int, Query(ge=0, le=400)] = 200) -> Response:
        """Return the runs whose ids follow `after`, with their tags, and their studies' plans by hash."""
        runs = schema.runs.c
        with store.read_connection() as connection:
            ids = [*connection.scalars(select(runs.run).where(runs.run > after).order_by(runs.run).limit(limit))]
        rows = _describe_runs(store, sorted(store.runs(ids), key=lambda row: ids.index(row.run)))
        texts = {hash: plans.read_plan_text(store, hash) for hash in {row["plan"] for row in rows} if hash}
        # A run that was written beside this database has its plan on disk.
        with store.read_connection() as connection:
            has_senders = schema.senders.name in store.tables
            query = select(schema.senders.c.run).where(schema.senders.c.run.in_(ids))
            sent = {*connection.scalars(query)} if has_senders else set()
        for row in rows:
            if not row["plan"] and row["run"] not in sent and (plan := find_plan(Path(row["folder"]).parent)):
                row["plan"] = plan.hash
                texts[plan.hash] = plan.text
        return _respond({"runs": rows, "plans": texts})

    @router.get("/runs/{run}/export", responses=NOT_FOUND_ERROR)
    def export_run(
        run: Name,
        first: RoundNumber = 0,
        vectors: Annotated[VectorForm, Query(description="`hashes` gives each array's SHA-256 in its place")] = "data",
        metric: Annotated[tuple[_MetricName, ...], Query(max_length=100, description="By default, all")] = (),
    ) -> Response:
        """Return a page of a run's rounds as events. `next` is the `first` of the following page, or null."""
        if not (rows := store.runs([run])):
            raise HTTPException(404, "there is no run with this id")
        rounds = range(first, first + ROUNDS_PER_PAGE)
        events = read_rounds(store, rows[0], rounds, vectors, metric)
        goes_on = bool(events) and rounds.stop <= rows[0].round
        notices = [] if first else [hide_event_passwords(Notice(**notice)) for notice in store.notices(run)]
        return _respond(
            {
                "run": None if first else _describe_runs(store, rows)[0],
                "events": [*map(event_to_dict, events), *map(event_to_dict, notices)],
                "next": rounds.stop if goes_on else find_next_round(store, run, rounds.stop),
            }
        )


def _describe_runs(store: Store, rows: Sequence[RunRow]) -> list[dict[str, Any]]:
    notes = tags.read_tags(store, [row.run for row in rows])
    hashes = plans.find_plan_hashes(store, rows)
    trials = find_trials(store, [row.run for row in rows])
    return [
        to_json_types(vars(row))
        | hide_nested_passwords({"scenario": row.scenario, "summary": row.summary})
        | {"tags": notes.get(row.run, {}), "plan": hashes.get(row.run), "is_trial": row.run in trials}
        for row in rows
    ]


def _respond(content: dict[str, Any]) -> Response:
    # Unlike JSONResponse, this escapes the lone surrogates that a summary may hold.
    return Response(json.dumps(content, separators=(",", ":")), media_type="application/json")
