"""Queries for the dashboard and for reports: paginated lists of runs, and series of metrics."""

from __future__ import annotations

import json
import math
from collections.abc import Iterable, Mapping, Sequence
from itertools import compress
from typing import Any

import numpy as np
import numpy.typing as npt
from sqlalchemy import Column, Row, bindparam, exists, func, literal, select, true
from sqlalchemy.exc import SQLAlchemyError

from fedsim.metrics.event_json import to_json_types
from fedsim.metrics.main_metric import add_planned_score, choose_main_metric, get_score
from fedsim.metrics.registry import MAIN_METRICS
from fedsim.store import schema
from fedsim.store.database import Store
from fedsim.store.liveness import LOST, derive_status
from fedsim.store.search import RunFilter, find_runs

RUNS = schema.runs.c
METRICS = schema.metrics.c
LIST_COLUMNS = ("run", "name", "strategy", "seed", "num_clients", "rounds", "status", "round")
TIME_COLUMNS = ("started", "updated", "ended")

Unreachable = SQLAlchemyError
"""The exception that every function here raises when the database is unavailable."""

RunMetricKey = tuple[str, str]
"""A run id and a metric name."""
Series = tuple[npt.NDArray[np.int64], npt.NDArray[np.float64]]


def list_runs(store: Store, which: RunFilter, limit: int, offset: int) -> tuple[list[dict[str, Any]], int]:
    """Return one page of runs, newest first, and the total number of matching runs."""
    matches = find_runs(store, which)
    page = matches[offset : offset + limit]
    query = store.select_runs(*LIST_COLUMNS, *TIME_COLUMNS, "summary").where(
        RUNS.run.in_([match.run for match in page])
    )
    with store.read_connection() as connection:
        rows = {row.run: _build_run_list_entry(row) for row in connection.execute(query)}
    shown = [{**rows[match.run], "group": match.group, "tags": match.tags} for match in page if match.run in rows]
    return shown, len(matches)


def _build_run_list_entry(row: Row[*tuple[Any, ...]]) -> dict[str, Any]:
    fields = _replace_non_finite_timestamps(dict(row._mapping))
    summary = json.loads(fields.pop("summary"))
    final = summary.get("final") if isinstance(summary, dict) else None
    return {"id": fields.pop("run"), **fields, "seed": int(fields["seed"]), "final": final or {}}


def _replace_non_finite_timestamps(row: Mapping[str, Any]) -> dict[str, Any]:
    """Return a run's database row with each NaN or infinite timestamp replaced by None.

    An old database may hold such timestamps, and JSON cannot represent them.
    """
    return {**row, **{name: finite_or_none(row[name]) for name in ("started", "updated", "ended") if name in row}}


def read_run_details(store: Store, run: str) -> dict[str, Any] | None:
    """Return a run's settings, status and summary from the database, or None if the run does not exist."""
    with store.read_connection() as connection:
        row = connection.execute(store.select_runs().where(RUNS.run == run)).one_or_none()
    if row is None:
        return None
    fields = _replace_non_finite_timestamps(dict(row._mapping))
    parsed = {name: json.loads(fields[name]) for name in ("versions", "summary")}
    return {"id": fields.pop("run"), **fields, **parsed, "seed": int(fields["seed"])}


def read_run_status(store: Store, run: str) -> tuple[str, int, float] | None:
    """Return a run's status, last round and time of last update. This is cheap enough for polling."""
    with store.read_connection() as connection:
        row = connection.execute(store.select_runs("status", "round", "updated").where(RUNS.run == run)).one_or_none()
    return None if row is None else (row[0], row[1], row[2])


def read_run_list_change_marker(store: Store) -> tuple[int, float, int, int]:
    """Return a few numbers that change whenever any run in the database starts, advances, ends or is lost.

    The dashboard's server polls them to find out when the list of runs needs a refresh.
    """
    query = select(func.count(), func.coalesce(func.max(RUNS.updated), 0.0), func.coalesce(func.sum(RUNS.round), 0))
    num_lost = func.count().filter(derive_status(store.tables) == LOST)
    with store.read_connection() as connection:
        count, updated, rounds, lost = connection.execute(query.add_columns(num_lost).select_from(schema.runs)).one()
    return int(count), float(updated), int(rounds), int(lost)


def read_initial_notices(store: Store, kind: str) -> dict[str, str]:
    """Return the text of one kind of notice from before the first round, by the id of each run that has not ended."""
    notices = schema.notices.c
    unfinished = select(RUNS.run).where(RUNS.status == "running")
    query = select(notices.run, notices.text).where(
        notices.run.in_(unfinished), notices.round == 0, notices.kind == kind
    )
    with store.read_connection() as connection:
        return {row.run: row.text for row in connection.execute(query)}


def list_metric_names(store: Store, run: str) -> list[str]:
    """Return the names of the metrics that the results database holds for a run."""
    return list_names(store, run, METRICS.metric)


def list_names(store: Store, run: str, names: Column[str]) -> list[str]:
    """Return a run's distinct values in the column of names of the metrics or of the vectors."""
    # The recursive query skips from name to name in the index instead of scanning all of it.
    is_own = names.table.c.run == run
    hops = select(func.min(names).label("metric")).where(is_own).cte("hops", recursive=True)
    following = select(func.min(names)).where(is_own, names > hops.c.metric).scalar_subquery()
    hops = hops.union_all(select(following).where(hops.c.metric.is_not(None)))
    with store.read_connection() as connection:
        return list(connection.execute(select(hops.c.metric).where(hops.c.metric.is_not(None))).scalars())


_SERIES = (
    select(METRICS.round, METRICS.value)
    .where(METRICS.run == bindparam("of"), METRICS.metric == bindparam("name"), METRICS.round > bindparam("since"))
    .order_by(METRICS.round)
    .limit(bindparam("most"))
)


def read_metric_curves(
    store: Store, wanted: Mapping[RunMetricKey, int], most: int = 10**9
) -> dict[RunMetricKey, Series]:
    """Read metric curves from the results database, and return {(run id, metric name): (rounds, values)}.

    `wanted` maps each (run id, metric name) pair to a round number. Only later rounds are read for that pair. `most` is
    the maximum number of points per curve. Pairs without values are omitted.
    """
    series = {}
    with store.read_connection() as connection:
        for (run, metric), since in wanted.items():
            parameters = {"of": run, "name": metric, "since": since, "most": most}
            # Read directly from the cursor: creating SQLAlchemy's `Row` objects would take longer than the query.
            rows = connection.execute(_SERIES, parameters).cursor.fetchall()
            if rows:
                series[run, metric] = _to_series(rows)
    return series


def read_values_at(store: Store, run: str, metric: str, rounds: Iterable[int]) -> Series:
    """Return a curve's points in those of the given rounds that have one."""
    query = select(METRICS.round, METRICS.value).where(METRICS.run == run, METRICS.metric == metric)
    rows: list[Any] = []
    with store.read_connection() as connection:
        for part in schema.split_parameters(sorted(rounds)):
            rows += connection.execute(query.where(METRICS.round.in_(part)).order_by(METRICS.round)).cursor.fetchall()
    return _to_series(rows)


def _to_series(rows: Sequence[Any]) -> Series:
    # None becomes NaN.
    return np.array([row[0] for row in rows], np.int64), np.array([row[1] for row in rows], np.float64)


def read_round_metrics(store: Store, run: str, since: int, limit: int) -> list[dict[str, Any]]:
    """Return the metrics of up to `limit` rounds of a run after round `since`, as one dict per round."""
    series = read_metric_curves(store, {(run, metric): since for metric in list_metric_names(store, run)}, limit)
    by_round: dict[int, dict[str, Any]] = {}
    for (_, metric), (rounds, values) in series.items():
        for round, value in zip(rounds.tolist(), values.tolist(), strict=True):
            by_round.setdefault(round, {"round": round})[metric] = to_json_types(value)
    return [by_round[round] for round in sorted(by_round)[:limit]]


def read_latest_metric_values(store: Store, pairs: Iterable[RunMetricKey]) -> dict[RunMetricKey, float]:
    """Return the most recent value of each (run id, metric name) pair. Pairs without values are omitted."""
    query = select(METRICS.value).where(METRICS.run == bindparam("of"), METRICS.metric == bindparam("name"))
    query = query.order_by(METRICS.round.desc()).limit(1)
    latest = {}
    with store.read_connection() as connection:
        for run, metric in pairs:
            row = connection.execute(query, {"of": run, "name": metric}).one_or_none()
            if row is not None:
                latest[run, metric] = float("nan") if row[0] is None else row[0]
    return latest


def read_metric_means_over_rounds(store: Store, run: str, metrics: Sequence[str]) -> dict[str, float]:
    """Return the mean of each given metric over a run's rounds. Round 1 is left out, because it includes warm-up."""
    query = select(METRICS.metric, func.avg(METRICS.value)).where(METRICS.run == run, METRICS.metric.in_(metrics))
    with store.read_connection() as connection:
        rows = connection.execute(query.where(METRICS.round > 1).group_by(METRICS.metric)).all()
    return {metric: float(value) for metric, value in rows if value is not None}


def choose_headline_metrics(store: Store, runs: Iterable[str]) -> dict[str, str]:
    """Return the metric that the dashboard's list of runs shows for each run."""
    run_ids = list(runs)
    names = ("personal_accuracy_mean", *MAIN_METRICS)
    has_metric = [
        exists().where(METRICS.run == RUNS.run, METRICS.metric == name).correlate(schema.runs) for name in names
    ]
    query = select(RUNS.run, RUNS.summary, RUNS.scenario, *has_metric).where(RUNS.run.in_(run_ids))
    with store.read_connection() as connection:
        rows = connection.execute(query).all()
    main_metrics = {}
    for run, text, scenario, *has in rows:
        summary = add_planned_score(json.loads(text or "{}"), scenario)
        if name := choose_main_metric([summary], [*compress(names, has), *filter(None, [get_score(summary)])]):
            main_metrics[run] = name
    return main_metrics


def read_sparklines(store: Store, chosen: Mapping[str, str], points: int) -> dict[str, list[float | None]]:
    """Return a small preview curve (a sparkline) of one metric per run, for the dashboard's list of runs.

    `chosen` maps each run id to the name of its metric. Each curve samples the metric at `points` evenly spaced rounds,
    up to the run's last round. If the metric has no value in such a round, the most recent earlier value is used.
    """
    curves: dict[str, list[float | None]] = {run: [] for run in chosen}
    place = select(literal(0).label("place")).cte("places", recursive=True)
    place = place.union_all(select(place.c.place + 1).where(place.c.place < points - 1))
    target = RUNS.round * place.c.place / max(1, points - 1)
    for metric in sorted(set(chosen.values())):
        at = (METRICS.run == RUNS.run) & (METRICS.metric == metric) & (METRICS.round <= target)
        # Each point takes one index lookup.
        value = select(METRICS.value).where(at).order_by(METRICS.round.desc()).limit(1).scalar_subquery()
        query = select(RUNS.run, value).select_from(schema.runs.join(place, true()))
        query = query.where(RUNS.run.in_([run for run, name in chosen.items() if name == metric]))
        with store.read_connection() as connection:
            for run, number in connection.execute(query.order_by(RUNS.run, place.c.place)):
                curves[run].append(finite_or_none(number))
    return curves


def finite_or_none(value: float | None) -> float | None:
    """Return a number unchanged, or None if it is NaN or infinite, which JSON cannot represent."""
    return value if value is not None and math.isfinite(value) else None
