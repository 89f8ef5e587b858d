"""The REST API: read runs, metrics and participation, compare runs, and stream updates."""

import csv
import io
import json
import threading
from collections.abc import AsyncIterator, Iterator
from dataclasses import dataclass, field
from functools import cached_property
from typing import Annotated, Any, Literal
from zlib import crc32

from fastapi import APIRouter, Depends, HTTPException, Query, Response
from fastapi.responses import JSONResponse, PlainTextResponse, StreamingResponse
from fastapi.sse import EventSourceResponse, ServerSentEvent
from pydantic import StringConstraints

from fedsim.analysis.render.dashboard import downsample_metric_curve
from fedsim.analysis.results.outlines import read_outlines
from fedsim.analysis.results.participation import compute_participation_grid, summarize_client_participation
from fedsim.analysis.results.run_grouping import find_distinguishing_settings
from fedsim.analysis.results.run_set import RunSet
from fedsim.analysis.results.troubles import Trouble, find_troubles
from fedsim.analysis.results.vectors import ClientGraph, read_client_graph
from fedsim.analysis.views.clients import build_client_score_plot_data
from fedsim.analysis.views.dashboard import Drawing
from fedsim.core import ScenarioError
from fedsim.metrics.csv_escaping import escape_spreadsheet_formula
from fedsim.metrics.event_json import to_json_types
from fedsim.metrics.passwords import hide_nested_passwords
from fedsim.service import dashboard_live_updates, pages, run_comparison, run_groups
from fedsim.service.errors import API_ERRORS, NOT_FOUND_ERROR, declare_error_responses_as_json
from fedsim.service.run_groups import MAX_COMPARED_RUNS
from fedsim.service.run_index import RunIndex
from fedsim.service.target import build_target_page
from fedsim.service.trials import Trials
from fedsim.service.tuning_boards import TuningBoards
from fedsim.store import queries
from fedsim.store.database import Store
from fedsim.store.folder_scope import locate_shown_folder
from fedsim.store.search import RunFilter, find_trials
from fedsim.store.tags import read_tags

MAX_STREAMS = 100
_NO_RUN = "there is no run with this id; GET /api/runs lists the runs"

Points = Annotated[int, Query(ge=4, le=2_000, description="Maximum number of points per curve")]
Name = Annotated[str, StringConstraints(max_length=300, pattern=r"^[^\x00]*$")]
Condition = Annotated[str, StringConstraints(max_length=1_000, pattern=run_groups.CONDITION)]
Band = Annotated[
    Literal["ci", "sd", "range", "none", "auto"],
    Query(description="The band over seeds; auto is range below four seeds, else ci"),
]
Smooth = Annotated[int, Query(ge=1, le=10**9, description="The number of rounds in a moving average")]
Study = Annotated[Name, Query(description="A name from /api/trials; shows that study's tuning trials")]
RoundNumber = Annotated[int, Query(ge=0, le=10**9)]


@dataclass
class ServiceState:
    """The objects that all HTTP routes of `fedsim serve` share.

    They are the results database, its write lock, the limit on open live-update streams, and the shutdown flag.
    """

    store: Store
    is_writable: bool = True
    poll_s: float = 0.5
    lock: threading.Lock = field(default_factory=threading.Lock)
    closing: threading.Event = field(default_factory=threading.Event)
    stream_slots: threading.Semaphore = field(default_factory=lambda: threading.Semaphore(MAX_STREAMS))

    @cached_property
    def trials(self) -> Trials:
        """The databases of the studies' tuning trials."""
        return Trials(self.store)

    @cached_property
    def index(self) -> RunIndex:
        """The runs that are not trials."""
        return RunIndex(self.store)

    def are_trials(self, store: Store, runs: list[str]) -> bool:
        """Return whether some of these runs of a database are trials of tuning."""
        return store is not self.store or not find_trials(store).keys().isdisjoint(runs)

    def find_troubles(self, store: Store, ids: list[str]) -> dict[str, Trouble]:
        """Return the marks that the list gives these runs."""
        stored = self.index.read() if store is self.store else {}
        trials = RunSet(store, store.runs([run for run in ids if run not in stored])).runs
        return find_troubles(store, [*filter(None, map(stored.get, ids)), *trials], stored.values())

    def find_store(self, *runs: str) -> Store:
        """Return the database that has one of these runs or trials. Raises HTTPException 404 if there is none."""
        # Check the ids first, because PostgreSQL raises an error on a NUL character.
        valid = [run for run in runs if len(run) <= 64 and "\0" not in run and run.isascii()]
        if any(queries.read_run_status(self.store, run) for run in valid):
            return self.store
        if store := self.trials.find_store(valid):
            return store
        raise HTTPException(404, _NO_RUN)

    def find_compared(self, runs: list[str]) -> tuple[Store, list[str]]:
        """Return the database that has all these runs, and their ids in order, once each."""
        store = self.find_store(*runs)
        ids = [*dict.fromkeys(runs)]
        if any("\0" in run or not queries.read_run_status(store, run) for run in ids):
            raise HTTPException(404, _NO_RUN)
        return store, ids

    def find_trials(self, study: str) -> RunIndex:
        """Return a study's trials. Raises HTTPException 404 if it has none."""
        if index := self.trials.find_study(study):
            return index
        raise HTTPException(404, "there are no readable trials of this study; GET /api/trials lists the studies")

    def read_run(self, run: str) -> dict[str, Any]:
        """Return a run's details. Raises HTTPException 404 if the id is unknown or malformed."""
        if details := queries.read_run_details(self.find_store(run), run):
            # Up to release 0.9, a run that wrote to the database directly stored its passwords.
            return details | {name: hide_nested_passwords(details[name]) for name in ("scenario", "summary")}
        raise HTTPException(404, _NO_RUN)


def build_routes(state: ServiceState) -> APIRouter:
    """Return the FastAPI router with all routes under /api."""
    router = APIRouter(prefix="/api", responses=API_ERRORS)
    _add_multi_run_routes(router, state)
    _add_group_routes(router, state)
    _add_tuning_routes(router, state)
    _add_page_routes(router, state)
    _add_single_run_routes(router, state)
    _add_client_statistics_routes(router, state)
    _add_live_update_routes(router, state)
    return router


def _add_multi_run_routes(router: APIRouter, state: ServiceState) -> None:
    @router.get("/runs", responses=NOT_FOUND_ERROR)
    def runs(
        response: Response,
        text: Annotated[
            str | None, Query(max_length=200, description="Search text; also matches groups and tags")
        ] = None,
        strategy: Annotated[str | None, Query(max_length=100)] = None,
        status: Annotated[
            Literal["running", "lost", "completed", "stopped", "diverged", "interrupted", "failed"] | None, Query()
        ] = None,
        seed: Annotated[str | None, Query(pattern=r"^[0-9]{1,39}$")] = None,
        tag: Annotated[
            str | None,
            Query(
                max_length=100, description="Only runs with this tag; `archived` shows runs that are otherwise hidden"
            ),
        ] = None,
        beside: Annotated[
            str | None, Query(max_length=64, description="A run id; lists the runs of its comparison or sweep")
        ] = None,
        limit: Annotated[int, Query(ge=1, le=500)] = 100,
        offset: Annotated[int, Query(ge=0, le=10**9)] = 0,
        spark: Annotated[int, Query(ge=0, le=100, description="Points of each run's sparkline; 0 for none")] = 0,
        differs: Annotated[
            bool, Query(description="Include the settings that distinguish runs of the same name")
        ] = False,
        settings: Annotated[
            bool, Query(description="Include the method and the settings in which the runs differ")
        ] = False,
        trials: Study = "",
    ) -> list[dict[str, Any]]:
        """List runs, newest first. The header X-Total-Count has the total number of matching runs."""
        index = state.find_trials(trials) if trials else RunIndex(state.store)
        store = index.store
        run_filter = RunFilter(
            _remove_nul_characters(text),
            _remove_nul_characters(strategy),
            status,
            seed,
            tag,
            _remove_nul_characters(beside),
            None if beside else index.trials,
        )
        rows, total = queries.list_runs(store, run_filter, limit, offset)
        response.headers["x-total-count"] = str(total)
        if spark:
            main_metrics = queries.choose_headline_metrics(store, [row["id"] for row in rows])
            curves = queries.read_sparklines(store, main_metrics, spark)
            for row in rows:
                row["spark"] = {"metric": main_metrics.get(row["id"]), "values": curves.get(row["id"], [])}
        if differs:
            differences = find_distinguishing_settings(store.runs([row["id"] for row in rows]))
            for row in rows:
                row["differs"] = differences.get(row["id"], "")
        if settings:
            by_run = run_comparison.list_differing_settings(store, [row["id"] for row in rows])
            rows = [row | by_run.get(row["id"], {}) for row in rows]
        return rows

    @router.get("/compare", responses=NOT_FOUND_ERROR)
    def compare(
        run: Annotated[list[str], Query(max_length=MAX_COMPARED_RUNS, description="Run ids; repeat for each")],
        metric: Annotated[str, Query(max_length=200)] = "test_accuracy",
        x: Annotated[
            run_comparison.Axis,
            Query(description="The x axis: rounds, simulated time, client updates, bytes or training time"),
        ] = "round",
        points: Points = 400,
        band: Band = "ci",
    ) -> Response:
        """Compare runs: a downsampled curve per run, a mean and band per group of seeds, and a table.

        Non-finite values are null. Differences are relative to the first group and paired by seed. The runs of
        a study with `--last` average as many evaluations. A row's `decision` has the simultaneous interval.
        """
        store, ids = state.find_compared(run)
        return JSONResponse(
            run_comparison.build_comparison_data(store, ids, _remove_nul_characters(metric) or "", x, points, band)
        )

    @router.get("/target", responses=NOT_FOUND_ERROR)
    def target_costs(
        run: Annotated[
            list[str], Query(min_length=1, max_length=MAX_COMPARED_RUNS, description="Run ids; repeat for each")
        ],
        target: Annotated[Name, Query(description="Such as test_accuracy=0.9 or within=2%; default the study's")] = "",
    ) -> dict[str, Any]:
        """Tabulate and plot the median rounds, simulated time and bytes until a target, by setting and method."""
        try:
            return build_target_page(*state.find_compared(run), target)
        except ScenarioError as error:
            raise HTTPException(400, str(error)) from error

    @router.get("/table", responses=NOT_FOUND_ERROR)
    def main_table(
        run: Annotated[
            list[str], Query(min_length=1, max_length=MAX_COMPARED_RUNS, description="Run ids; repeat for each")
        ],
        metric: Annotated[tuple[str, ...], Query(max_length=100, description="Repeat for each")] = ("test_accuracy",),
        spread: Literal["sd", "ci", "none"] = "sd",
        rank: Annotated[bool, Query(description="Add each method's mean rank")] = False,
    ) -> dict[str, Any]:
        """Tabulate runs as `fedsim table` does, with LaTeX, Markdown and CSV. The first run is of the baseline."""
        store, ids = state.find_compared(run)
        names = [name.replace("\0", "") for name in metric]
        try:
            return run_comparison.build_main_table(
                store, ids, names, spread, state.trials, rank=rank, are_trials=state.are_trials(store, ids)
            )
        except ScenarioError as error:
            raise HTTPException(400, str(error)) from error


def _add_group_routes(router: APIRouter, state: ServiceState) -> None:
    def read_list(
        text: Annotated[
            Name, Query(description="Search text, as for /api/runs; also matches the methods' labels")
        ] = "",
        status: Name = "",
        tag: Name = "",
        where: Annotated[
            tuple[Condition, ...],
            Query(max_length=50, description="Conditions such as client.lr<0.1; several = on one key are alternatives"),
        ] = (),
        by: Annotated[
            tuple[Name, ...],
            Query(max_length=20, description="Keys to group by, or `run`; by default, all settings but the seed"),
        ] = (),
        column: Annotated[tuple[Name, ...], Query(max_length=50, description="A key, or metric:NAME")] = (),
        sort: Annotated[Name, Query(description="A key or metric:NAME, after a minus for descending order")] = "",
        limit: Annotated[int, Query(ge=1, le=500)] = 50,
        offset: Annotated[int, Query(ge=0, le=10**9)] = 0,
        trials: Study = "",
    ) -> run_groups.RunList:
        search = RunFilter(text, status=status, tag=tag or None)
        view = run_groups.ListView(search, where, by, column, sort, offset, limit)
        try:
            return run_groups.read_list(state.find_trials(trials) if trials else state.index, view)
        except ScenarioError as error:
            raise HTTPException(400, str(error)) from error

    @router.get("/trials")
    def studies() -> list[str]:
        """List the studies that have tuning trials. A trial's id works like a run's."""
        return state.trials.list_studies()

    @router.get("/groups", responses=NOT_FOUND_ERROR)
    def groups(
        rows: Annotated[run_groups.RunList, Depends(read_list)],
        pick: Annotated[tuple[Name, ...], Query(max_length=500, description="Run ids; `gone` lists the unknown")] = (),
    ) -> Response:
        """List groups of runs, with the mean and the standard deviation of the runs' last values."""
        return JSONResponse(rows.to_json() | {"gone": rows.list_gone(pick)})

    @router.get("/verdicts", responses=NOT_FOUND_ERROR)
    def verdicts(rows: Annotated[run_groups.RunList, Depends(read_list)]) -> Response:
        """List the verdicts of the first five studies among the rows of /api/groups, with each pair's decision."""
        return _respond_in_ascii(rows.list_verdicts())

    @router.get("/groups/charts", responses=NOT_FOUND_ERROR)
    def group_charts(
        rows: Annotated[run_groups.RunList, Depends(read_list)],
        pick: Annotated[tuple[Name, ...], Query(max_length=500, description="A run of each group to draw")] = (),
        y: Name = "",
        variance: Name = "",
        clients: Name = "",
        smooth: Smooth = 1,
    ) -> Response:
        """Return the list's charts: of the metrics `y` and `variance`, and of who took part in the run `clients`."""
        return JSONResponse(rows.draw(pick, y, variance, clients, Drawing(smooth=smooth, fits_band=True)))

    @router.get("/groups/curves")
    def group_curves(
        run: Annotated[list[Name], Query(max_length=MAX_COMPARED_RUNS, description="The ids of one group's runs")],
        metric: Annotated[list[Name], Query(max_length=10)],
        points: Points = 200,
    ) -> Response:
        """Return a group's mean curve by metric, with a band of one standard deviation."""
        return JSONResponse(run_groups.build_row_curves(RunSet(state.store, state.store.runs(run)), metric, points))

    @router.get("/groups/styles")
    def group_styles(
        run: Annotated[list[Name], Query(max_length=MAX_COMPARED_RUNS, description="The ids of the runs to draw")],
    ) -> dict[str, int]:
        """Return the number of each run's color and dash pattern, which its method has on every page."""
        return run_groups.choose_run_styles(RunSet(state.store, state.store.runs(run)))


def _add_tuning_routes(router: APIRouter, state: ServiceState) -> None:
    boards = TuningBoards(state.store, state.trials)

    @router.get("/tuning")
    def tuned_studies() -> Response:
        """List the studies that have trials, the latest first, with the `state` of their tuning."""
        return _respond_in_ascii(boards.list_studies())

    @router.get("/tuning/{study}", responses=NOT_FOUND_ERROR)
    def search_maps(study: str) -> Response:
        """Return each method's validation scores over its rates, with its leader and its tuning margin."""
        if (maps := boards.read_maps(study)) is None:
            raise HTTPException(404, "there is no study with this id; GET /api/tuning lists the studies")
        return _respond_in_ascii(maps)


def _respond_in_ascii(content: Any) -> Response:
    # Unlike JSONResponse, this escapes the lone surrogates that a folder's name may hold.
    return Response(json.dumps(content, separators=(",", ":")), media_type="application/json")


def _add_page_routes(router: APIRouter, state: ServiceState) -> None:
    @router.get("/charts", responses=NOT_FOUND_ERROR)
    def compared_charts(
        run: Annotated[list[Name], Query(min_length=1, max_length=MAX_COMPARED_RUNS)],
        metric: Annotated[tuple[Name, ...], Query(max_length=100)] = (),
        x: run_comparison.Axis = "round",
        band: Band = "auto",
        seeds: Literal["averaged", "apart"] = "averaged",
        smooth: Smooth = 1,
    ) -> Response:
        """Return the charts that compare runs. Unknown runs are left out, unless all are unknown."""
        store = state.find_store(*run)
        troubles = state.find_troubles(store, run)
        are_trials = state.are_trials(store, run)
        drawing = Drawing(x, band, smooth)
        return JSONResponse(
            pages.build_compare_page(
                store, run, metric, drawing, troubles, is_apart=seeds == "apart", are_trials=are_trials
            )
        )

    @router.get("/runs/{run}/charts", responses=NOT_FOUND_ERROR)
    def run_charts(
        run: str,
        metric: Annotated[tuple[Name, ...], Query(max_length=500)] = (),
        x: run_comparison.Axis = "round",
        smooth: Smooth = 1,
    ) -> Response:
        """Return the charts of a run's page, and its latest numbers."""
        store = state.find_store(run)
        trouble = state.find_troubles(store, [run]).get(run)
        return JSONResponse(pages.build_run_page(store, run, Drawing(x, smooth=smooth), metric, trouble))


def _add_single_run_routes(router: APIRouter, state: ServiceState) -> None:
    @router.get("/runs/{run}", responses=NOT_FOUND_ERROR)
    def one(run: str) -> dict[str, Any]:
        """Return a run's settings, status, versions, hashes, summary, metric names and tags."""
        details = state.read_run(run)
        store = state.find_store(run)
        for row in store.runs([run]):
            if (folder := locate_shown_folder(store, row)) != row.folder:
                moved = {"folder": folder, "store": str(store)} if row.summary else {}
                details = {**details, "folder": folder, "summary": {**details["summary"], **moved}}
        return {
            **details,
            "summary": to_json_types(details["summary"]),
            "metrics": queries.list_metric_names(store, run),
            "tags": read_tags(store, [run]).get(run, {}),
        }

    @router.get(
        "/runs/{run}/scenario",
        responses=declare_error_responses_as_json({**API_ERRORS, **NOT_FOUND_ERROR}),
        response_class=PlainTextResponse,
    )
    def scenario(run: str) -> str:
        """Return the resolved scenario as YAML."""
        return str(state.read_run(run)["scenario"])

    @router.get("/runs/{run}/rounds", responses=NOT_FOUND_ERROR)
    def rounds(
        run: str,
        since: Annotated[int, Query(ge=-1, le=10**9, description="Return only rounds after this one")] = -1,
        limit: Annotated[int, Query(ge=1, le=10_000)] = 10_000,
    ) -> Response:
        """Return all metrics of the rounds after `since`. Non-finite numbers are returned as strings.

        Round 0 is the initial model. A round's evaluation may be stored later than the round, so overlap requests when
        polling.
        """
        return JSONResponse(queries.read_round_metrics(state.find_store(run), run, since, limit))

    @router.get("/runs/{run}/series", responses=NOT_FOUND_ERROR)
    def series(
        run: str, metric: Annotated[list[str], Query(max_length=100)], points: Points = 400
    ) -> dict[str, dict[str, Any]]:
        """Return a run's curves by metric. Downsampling keeps the extremes and the last point."""
        store = state.find_store(run)
        return {
            name: downsample_metric_curve(curve, points)
            for row in store.runs([run])
            for name in (name.replace("\0", "") for name in metric)
            for curve in read_outlines(store, [(row, name)], points).values()
        }

    @router.get("/runs/{run}/notices", responses=NOT_FOUND_ERROR)
    def notices(run: str, limit: Annotated[int, Query(ge=1, le=10_000)] = 1_000) -> list[dict[str, Any]]:
        """Return the run's notices (crashes, retries, rollbacks), oldest first."""
        return [hide_nested_passwords(notice) for notice in state.find_store(run).notices(run)[-limit:]]

    @router.get(
        "/runs/{run}/rounds.csv",
        responses={200: {"content": {"text/csv": {"schema": {"type": "string"}}}}, **NOT_FOUND_ERROR},
        response_class=StreamingResponse,
    )
    def table(run: str) -> Response:
        """Return all metrics as CSV with the columns run, round, metric and value."""
        headers = {"content-disposition": f'attachment; filename="{run}.csv"'}
        return StreamingResponse(
            _stream_csv(state.find_store(run), run), media_type="text/csv; charset=utf-8", headers=headers
        )


def _add_client_statistics_routes(router: APIRouter, state: ServiceState) -> None:
    @router.get("/runs/{run}/clients", responses=NOT_FOUND_ERROR)
    def clients(
        run: str,
        offset: Annotated[int, Query(ge=0, le=2**53)] = 0,
        limit: Annotated[int, Query(ge=1, le=10_000)] = 1_000,
    ) -> dict[str, Any]:
        """Return each client's participation count, last round and failure count."""
        return summarize_client_participation(
            state.find_store(run), run, state.read_run(run)["num_clients"], offset, limit
        )

    @router.get("/runs/{run}/client-scores", responses=NOT_FOUND_ERROR)
    def client_scores(run: str) -> dict[str, Any]:
        """Return curves of the latest per-client evaluation: by percentile, participation probability and absence."""
        return build_client_score_plot_data(state.find_store(run), run)

    @router.get("/runs/{run}/graph", responses=NOT_FOUND_ERROR)
    def graph(run: str) -> ClientGraph | None:
        """Return a gossip run's communication graph with each client's latest score, or null above 200 clients."""
        return read_client_graph(state.find_store(run), run)

    @router.get("/runs/{run}/participation", responses=NOT_FOUND_ERROR)
    def participation(
        run: str,
        first: RoundNumber = 1,
        last: RoundNumber = 10**9,
        rows: Annotated[int, Query(ge=1, le=400)] = 100,
        columns: Annotated[int, Query(ge=1, le=400)] = 200,
    ) -> dict[str, Any]:
        """Return participation rates, averaged over blocks of clients and rounds."""
        count = state.read_run(run)["num_clients"]
        return compute_participation_grid(
            state.find_store(run), run, count, first=first, last=last, rows=rows, columns=columns
        )


def _add_live_update_routes(router: APIRouter, state: ServiceState) -> None:
    # These dependencies run before the stream starts, so they can still respond with 404 or 503.
    async def hold_slot() -> AsyncIterator[None]:
        if not state.stream_slots.acquire(blocking=False):
            raise HTTPException(
                503, f"{MAX_STREAMS} live-update streams are already open; try again later", {"retry-after": "10"}
            )
        try:
            yield
        finally:
            state.stream_slots.release()

    def open_run_stream(run: str) -> AsyncIterator[ServerSentEvent]:
        store = state.find_store(run)
        return dashboard_live_updates.stream_run_changes(store, run, 400, state.poll_s, state.closing.is_set)

    def choose_store(trials: str) -> Store:
        return state.find_trials(trials).store if trials else state.store

    def open_list_stream(trials: Study = "") -> AsyncIterator[ServerSentEvent]:
        return dashboard_live_updates.stream_run_list_changes(choose_store(trials), state.poll_s, state.closing.is_set)

    @router.get("/changes", responses=NOT_FOUND_ERROR)
    def changes(trials: Study = "") -> dict[str, str]:
        """Return a `marker` that changes whenever a run starts, advances, ends or is tagged."""
        store = choose_store(trials)
        tags = crc32(json.dumps(read_tags(store)).encode())
        return {"marker": " ".join(map(str, (*queries.read_run_list_change_marker(store), tags)))}

    @router.get(
        "/stream",
        responses=declare_error_responses_as_json({**API_ERRORS, **NOT_FOUND_ERROR}),
        response_class=EventSourceResponse,
        dependencies=[Depends(hold_slot)],
    )
    async def stream(
        source: Annotated[AsyncIterator[ServerSentEvent], Depends(open_list_stream)],
    ) -> AsyncIterator[ServerSentEvent]:
        """Stream a `changed` event immediately, and whenever a run starts, advances or ends."""
        async for event in source:
            yield event

    @router.get(
        "/runs/{run}/stream",
        responses=declare_error_responses_as_json({**API_ERRORS, **NOT_FOUND_ERROR}),
        response_class=EventSourceResponse,
        dependencies=[Depends(hold_slot)],
    )
    async def run_stream(
        source: Annotated[AsyncIterator[ServerSentEvent], Depends(open_run_stream)],
    ) -> AsyncIterator[ServerSentEvent]:
        """Stream a `snapshot` of a run's curves, then `rounds` events with new values, and finally `end`."""
        async for event in source:
            yield event


def _remove_nul_characters(text: str | None) -> str | None:
    """Remove NUL characters from the text of an HTTP request, because databases reject them."""
    return None if text is None else text.replace("\0", "")


def _stream_csv(store: Store, run: str) -> Iterator[str]:
    text = io.StringIO()
    writer = csv.writer(text, lineterminator="\n")
    writer.writerow(["run", "round", "metric", "value"])
    for metric in queries.list_metric_names(store, run):
        parts = queries.read_metric_curves(store, {(run, metric): -1})
        for rounds, values in parts.values():
            run_cell = escape_spreadsheet_formula(run)
            metric_cell = escape_spreadsheet_formula(metric)
            names = [run_cell] * len(rounds), rounds.tolist(), [metric_cell] * len(rounds), map(repr, values.tolist())
            writer.writerows(zip(*names, strict=True))
        yield text.getvalue()
        text.seek(0)
        text.truncate()
