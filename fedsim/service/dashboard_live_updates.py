"""Server-sent events for programs that follow runs: first a snapshot, then each new value exactly once."""

from __future__ import annotations

import json
from collections.abc import AsyncIterator, Callable
from typing import Any

import anyio
from anyio.to_thread import run_sync
from fastapi.sse import ServerSentEvent

from fedsim.analysis.render.dashboard import downsample_metric_curve, to_json_list
from fedsim.analysis.results.outlines import read_means, read_outlines
from fedsim.analysis.results.run_set import UNRELIABLE, RunSet
from fedsim.analysis.results.variance import AVERAGED, FROM_PROBE, WINDOW, average_recent_rounds, is_estimate
from fedsim.metrics.declarations import select_metrics
from fedsim.metrics.measured.sampling import SAMPLING_VARIANCE
from fedsim.metrics.metric import Metric
from fedsim.metrics.registry import get_display_name
from fedsim.metrics.tenths import is_tenth
from fedsim.store import queries
from fedsim.store.database import Store

MAX_TAGGED = 200
PHASE_METRICS = (
    "choose_s", "send_s", "train_s", "ship_s", "reduce_s", "step_s", "record_s", "evaluate_s", "save_s", "probe_s",
)  # fmt: skip


def select_dashboard_metrics(store: Store, run: str) -> dict[str, Metric]:
    """Return the metrics that a run's page shows, with their declarations."""
    runs = RunSet(store, store.runs([run]))
    shown = select_metrics(queries.list_metric_names(store, run), "chart", runs.define)
    shown = [
        name for name in shown if all(recorded.choose_metric(name, any_data=True) == name for recorded in runs.runs)
    ]
    plain = [name for name in shown if "." not in name]
    tagged = sorted((name for name in shown if "." in name), key=lambda name: not is_tenth(name))
    return {name: runs.define(name) for name in plain[: 2 * MAX_TAGGED] + tagged[:MAX_TAGGED]}


def _describe_charts(metrics: dict[str, Metric]) -> dict[str, dict[str, str]]:
    charts = {metric.name: {"title": metric.display_name, "hint": metric.meaning} for metric in metrics.values()}
    if _has_estimate(metrics):
        # One run's page shows the recorded values, not those times the server's rate.
        hint = f"variance of the update over random cohorts, before the server's rate; {AVERAGED}"
        charts[SAMPLING_VARIANCE] = {"title": get_display_name(SAMPLING_VARIANCE), "hint": hint, "averaged": AVERAGED}
        if metrics[SAMPLING_VARIANCE].display_name.endswith((UNRELIABLE, FROM_PROBE)):
            charts[SAMPLING_VARIANCE]["title"] += ", unreliable"
    return charts


def _has_estimate(metrics: dict[str, Metric]) -> bool:
    return SAMPLING_VARIANCE in metrics and is_estimate(metrics[SAMPLING_VARIANCE])


def _read_curves(
    store: Store, run: str, metrics: dict[str, Metric], after: dict[str, int]
) -> dict[str, queries.Series]:
    """Return each metric's values after its round in `after`, as the page draws them."""
    wanted = {(run, name): after.get(name, -1) for name in metrics}
    if _has_estimate(metrics):
        wanted[run, SAMPLING_VARIANCE] -= WINDOW
    curves = {name: curve for (_, name), curve in queries.read_metric_curves(store, wanted).items()}
    if _has_estimate(metrics) and SAMPLING_VARIANCE in curves:
        rounds, values = average_recent_rounds(curves.pop(SAMPLING_VARIANCE))
        if (is_new := rounds > after.get(SAMPLING_VARIANCE, -1)).any():
            curves[SAMPLING_VARIANCE] = rounds[is_new], values[is_new]
    return curves


def build_initial_run_page_data(store: Store, run: str, points: int) -> tuple[dict[str, Any], dict[str, int]]:
    """Return the data that the dashboard loads when a run's page opens, and the last round of each metric curve.

    The data holds the metric curves, each reduced to at most `points` points, and the average time spent in each phase
    of a round.
    """
    metrics = select_dashboard_metrics(store, run)
    curves = {}
    phases = {}
    for row in store.runs([run]):
        phases = read_means(store, row, PHASE_METRICS)
        for name, metric in metrics.items():
            for curve in read_outlines(store, [(row, name)], points, is_averaged=is_estimate(metric)).values():
                curves[name] = curve
    last_rounds = {name: int(rounds[-1]) for name, (rounds, _) in curves.items()}
    return {
        "series": {name: downsample_metric_curve(series, points) for name, series in curves.items()},
        "phases": phases,
        "charts": _describe_charts(metrics),
    }, last_rounds


async def stream_run_changes(
    store: Store, run: str, points: int, poll_s: float, closing: Callable[[], bool]
) -> AsyncIterator[ServerSentEvent]:
    """Stream a run's progress: a `snapshot` event, `rounds` events with new values, and finally an `end` event.

    A rollback triggers a new snapshot. If the store is unavailable, the query is retried.
    """
    last_rounds: dict[str, int] = {}
    before: tuple[str, int, float] | None = None
    while not closing():
        try:
            # Query in a thread, so that other requests are not blocked.
            now = await run_sync(queries.read_run_status, store, run)
            if now is None:
                return
            if before is None or now[1] < before[1]:
                content, last_rounds = await run_sync(build_initial_run_page_data, store, run, points)
                yield _build_server_sent_event("snapshot", {**_build_run_progress_payload(now), **content})
            elif now != before:
                content, new_last_rounds = await run_sync(_read_new_metric_values, store, run, last_rounds)
                last_rounds = last_rounds | new_last_rounds
                yield _build_server_sent_event("rounds", {**_build_run_progress_payload(now), **content})
            elif now[0] != "running":
                yield _build_server_sent_event("end", _build_run_progress_payload(now))
                return
            before = now
        except queries.Unreachable as error:
            # The browser ignores a comment, and the connection stays open.
            yield ServerSentEvent(comment=" ".join(str(error).split())[:200])
        await anyio.sleep(poll_s)


async def stream_run_list_changes(
    store: Store, poll_s: float, closing: Callable[[], bool]
) -> AsyncIterator[ServerSentEvent]:
    """Yield a `changed` event immediately, and another whenever any run starts, advances or ends."""
    before: tuple[int, float, int, int] | None = None
    while not closing():
        try:
            now = await run_sync(queries.read_run_list_change_marker, store)
            if now != before:
                yield _build_server_sent_event("changed", {"runs": now[0]})
            before = now
        except queries.Unreachable as error:
            yield ServerSentEvent(comment=" ".join(str(error).split())[:200])
        await anyio.sleep(poll_s)


def _read_new_metric_values(
    store: Store, run: str, last_rounds: dict[str, int]
) -> tuple[dict[str, Any], dict[str, int]]:
    metrics = select_dashboard_metrics(store, run)
    curves = _read_curves(store, run, metrics, last_rounds)
    new_points = {
        name: {"round": rounds.tolist(), "value": to_json_list(values)} for name, (rounds, values) in curves.items()
    }
    content = {"series": new_points, "charts": _describe_charts(metrics)}
    return content, {name: int(rounds[-1]) for name, (rounds, _) in curves.items()}


def _build_run_progress_payload(now: tuple[str, int, float]) -> dict[str, Any]:
    return {"status": now[0], "round": now[1], "updated": now[2]}


def _build_server_sent_event(name: str, content: dict[str, Any]) -> ServerSentEvent:
    return ServerSentEvent(event=name, raw_data=json.dumps(content, allow_nan=False, separators=(",", ":")))
