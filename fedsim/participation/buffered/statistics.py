"""Compute statistics of an asynchronous server's schedule, and format them for JSON and for tables."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any

import numpy as np

from fedsim.core.contracts import Ids, Vector
from fedsim.participation.buffered.arrival_schedule import ServerStep, list_client_ids_of_jobs
from fedsim.participation.membership import Membership
from fedsim.tabular.durations import UNIT_S, choose_unit

NUM_JOBS_TO_PLOT = 400
"""The timeline plot shows the first server steps, until they contain this many training jobs."""


@dataclass(frozen=True)
class UpdateArrivalStatistics:
    """Counts of client updates, training time and staleness over the steps of an asynchronous server.

    Attributes
    ----------
    num_steps, time_s : the number of server steps, and the simulated time of the last one.
    arrivals, busy_s : (N,) each client's number of aggregated updates, and the seconds that they took in all.
    staleness_histogram : the number of aggregated updates with staleness 0, 1, 2 and so on.
    num_dropped : the number of jobs that were lost, missed their deadline or were too stale.
    first_steps : the first few server steps, for the timeline plot.
    """

    num_steps: int
    time_s: float
    arrivals: Ids
    busy_s: Vector
    staleness_histogram: Ids
    num_dropped: int
    first_steps: tuple[ServerStep, ...]


def compute_arrival_statistics(steps: Iterable[ServerStep], num_clients: int) -> UpdateArrivalStatistics:
    """Count the client updates, training time and staleness over one or more asynchronous server steps."""
    arrivals = np.zeros(num_clients, np.int64)
    busy_s = np.zeros(num_clients)
    staleness = np.zeros(1, np.int64)
    first: list[ServerStep] = []
    dropped = jobs = 0
    for step in steps:
        clients = list_client_ids_of_jobs(step.arrived)
        np.add.at(arrivals, clients, 1)
        np.add.at(busy_s, clients, [job.end_s - job.start_s for job in step.arrived])
        if (longest := int(step.cohort.staleness.max(initial=0))) >= len(staleness):
            staleness = np.pad(staleness, (0, longest + 1 - len(staleness)))
        np.add.at(staleness, step.cohort.staleness, 1)
        if jobs < NUM_JOBS_TO_PLOT:
            first.append(step)
        dropped = dropped + len(step.dropped)
        jobs = jobs + len(step.arrived) + len(step.dropped)
    return UpdateArrivalStatistics(step.number, step.time_s, arrivals, busy_s, staleness, dropped, tuple(first))


def summarize_staleness(histogram: Ids) -> dict[str, Any]:
    """Return the mean and the percentiles 0 to 100 of a staleness histogram, or an empty dict if it has no counts.

    >>> summary = summarize_staleness(np.array([0, 3, 0, 1]))
    >>> summary["mean"], [summary["percentiles"][q] for q in (0, 75, 76, 100)]
    (1.5, [1, 1, 3, 3])
    """
    total = int(histogram.sum())
    if not total:
        return {}
    ranks = np.maximum(1, -(-total * np.arange(101) // 100))  # Integers avoid rounding at exact shares.
    mean = float((np.arange(len(histogram)) * histogram).sum() / total)
    return {"mean": mean, "percentiles": np.searchsorted(np.cumsum(histogram), ranks).tolist()}


def arrival_statistics_to_dict(
    stats: UpdateArrivalStatistics, target: Vector, effective: Vector | None
) -> dict[str, Any]:
    """Return the statistics of client arrivals at an asynchronous server, as a dict for participation.json.

    The argument `target` holds each client's weight in the objective. The argument `effective` holds the weight that
    each client's updates actually got.
    """
    return {
        "clients": len(stats.arrivals),
        "rounds": stats.num_steps,
        "virtual_s": stats.time_s,
        "client_updates": int(stats.arrivals.sum()),
        "dropped": stats.num_dropped,
        "clients_never_seen": int((stats.arrivals == 0).sum()),
        "staleness": summarize_staleness(stats.staleness_histogram),
        "staleness_histogram": stats.staleness_histogram.tolist(),
        "objective_tv": None if effective is None else float(0.5 * np.abs(effective - target).sum()),
        "arrivals": stats.arrivals.tolist(),
        "effective_weight": None if effective is None else effective.tolist(),
    }


def summarize_groups(
    stats: UpdateArrivalStatistics, names: Iterable[str], membership: Membership
) -> dict[str, dict[str, float]]:
    """Return each named group's number of clients, and its share of the aggregated updates."""
    sizes = np.diff(membership.boundaries).tolist()
    shares = membership.sum_by_group(stats.arrivals / max(1, stats.arrivals.sum())).tolist()
    return {name: {"clients": sizes[k], "update_share": shares[k]} for k, name in enumerate(names)}


def build_async_statistics_table(summary: dict[str, Any]) -> list[tuple[str, str]]:
    """Format the statistics of an asynchronous schedule as table rows of (quantity, value)."""
    unit = choose_unit(summary["virtual_s"])
    rows = [
        (f"simulated time ({unit})", f"{summary['virtual_s'] / UNIT_S[unit]:,.6g}"),
        ("client updates", f"{summary['client_updates']:,}"),
        *(
            (f"updates of the group {name}", f"{100 * group['update_share']:.3g} %")
            for name, group in summary.get("groups", {}).items()
        ),
        ("dropped updates", f"{summary['dropped']:,}"),
        ("clients never seen", f"{summary['clients_never_seen']:,} of {summary['clients']:,}"),
    ]
    if staleness := summary["staleness"]:
        median, high, maximum = (staleness["percentiles"][percentile] for percentile in (50, 95, 100))
        rows += [("staleness, mean", f"{staleness['mean']:.3g}")]
        rows += [("staleness, median, 95th percentile, maximum", f"{median:,}, {high:,}, {maximum:,}")]
    distance = summary["objective_tv"]
    value = "unknown: the weights depend on the updates' values" if distance is None else f"{distance:.3g}"
    return [*rows, ("bias of the clients' aggregation weights", value)]


def build_client_speed_table(
    stats: UpdateArrivalStatistics, target: Vector, effective: Vector | None, max_rows: int = 10
) -> list[tuple[str, ...]]:
    """Return table rows with the update counts and weights of the clients, fastest clients first.

    The columns are: clients, seconds per update, updates, target weight and effective weight. If there are more than
    `max_rows` clients, they are divided into that many groups. Clients that sent no update get a separate row.
    """
    seen = np.flatnonzero(stats.arrivals)
    unseen = np.flatnonzero(stats.arrivals == 0)
    ranked = seen[np.argsort(stats.busy_s[seen] / stats.arrivals[seen], kind="stable")]
    groups = [group for group in (*np.array_split(ranked, max_rows), unseen) if len(group)]
    return [
        (
            f"client {group[0]}" if len(group) == 1 else f"{len(group):,} clients",
            f"{stats.busy_s[group].sum() / count:.3g}" if (count := stats.arrivals[group].sum()) else "never seen",
            f"{count:,}",
            f"{target[group].sum():.4f}",
            "-" if effective is None else f"{effective[group].sum():.4f}",
        )
        for group in groups
    ]
