"""Statistics of a buffered server's schedule, as plain values and as table rows."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any

import numpy as np

from fedsim.core.contracts import Ids, Vector
from fedsim.participation.buffered.jobs import ServerStep, list_clients

FIRST_JOBS = 400
"""The first steps are kept for drawing until they hold this many jobs."""


@dataclass(frozen=True)
class ArrivalStatistics:
    """Totals over the first steps of a schedule.

    Attributes
    ----------
    steps, time_s : the number of server steps, and the virtual time of the last one.
    arrivals, busy_s : (N,) each client's number of aggregated updates, and the seconds that they took in all.
    staleness : the number of aggregated updates with staleness 0, 1, 2 and so on.
    dropped : the number of jobs that were lost, missed their deadline or were too stale.
    first : the first steps themselves.
    """

    steps: int
    time_s: float
    arrivals: Ids
    busy_s: Vector
    staleness: Ids
    dropped: int
    first: tuple[ServerStep, ...]


def count_arrivals(steps: Iterable[ServerStep], num_clients: int) -> ArrivalStatistics:
    """Add up the steps of a schedule. There must be at least one."""
    arrivals, busy_s, staleness = np.zeros(num_clients, np.int64), np.zeros(num_clients), np.zeros(1, np.int64)
    first: list[ServerStep] = []
    dropped = jobs = 0
    for step in steps:
        clients = list_clients(step.arrived)
        np.add.at(arrivals, clients, 1)
        np.add.at(busy_s, clients, [job.end_s - job.start_s for job in step.arrived])
        if (longest := int(step.cohort.staleness.max(initial=0))) >= len(staleness):
            staleness = np.pad(staleness, (0, longest + 1 - len(staleness)))
        np.add.at(staleness, step.cohort.staleness, 1)
        if jobs < FIRST_JOBS:
            first.append(step)
        dropped, jobs = dropped + len(step.dropped), jobs + len(step.arrived) + len(step.dropped)
    return ArrivalStatistics(step.number, step.time_s, arrivals, busy_s, staleness, dropped, tuple(first))


def summarize_staleness(histogram: Ids) -> dict[str, Any]:
    """Return the mean and the percentiles 0 to 100 of a histogram of staleness; an empty dict without updates.

    >>> found = summarize_staleness(np.array([0, 3, 0, 1]))
    >>> found["mean"], [found["percentiles"][place] for place in (0, 75, 76, 100)]
    (1.5, [1, 1, 3, 3])
    """
    total = int(histogram.sum())
    if not total:
        return {}
    ranks = np.maximum(1, -(-total * np.arange(101) // 100))  # Integers avoid rounding at exact shares.
    mean = float((np.arange(len(histogram)) * histogram).sum() / total)
    return {"mean": mean, "percentiles": np.searchsorted(np.cumsum(histogram), ranks).tolist()}


def describe_arrivals(found: ArrivalStatistics, target: Vector, effective: Vector | None) -> dict[str, Any]:
    """Return the content of participation.json. `target` and `effective` are the clients' weights, (N,) each."""
    return {
        "clients": len(found.arrivals),
        "rounds": found.steps,
        "virtual_s": found.time_s,
        "client_updates": int(found.arrivals.sum()),
        "dropped": found.dropped,
        "clients_never_seen": int((found.arrivals == 0).sum()),
        "staleness": summarize_staleness(found.staleness),
        "staleness_histogram": found.staleness.tolist(),
        "objective_tv": None if effective is None else float(0.5 * np.abs(effective - target).sum()),
        "arrivals": found.arrivals.tolist(),
        "effective_weight": None if effective is None else effective.tolist(),
    }


def list_totals(known: dict[str, Any]) -> list[tuple[str, str]]:
    """Return the result of `describe_arrivals` as table rows (quantity, value)."""
    rows = [
        ("simulated time (s)", f"{known['virtual_s']:,.6g}"),
        ("client updates", f"{known['client_updates']:,}"),
        ("dropped updates", f"{known['dropped']:,}"),
        ("clients never seen", f"{known['clients_never_seen']:,} of {known['clients']:,}"),
    ]
    if staleness := known["staleness"]:
        median, high, most = (staleness["percentiles"][place] for place in (50, 95, 100))
        rows += [("staleness, mean", f"{staleness['mean']:.3g}")]
        rows += [("staleness, median, 95th percentile, maximum", f"{median:,}, {high:,}, {most:,}")]
    distance = known["objective_tv"]
    value = "unknown: the weights depend on the updates' values" if distance is None else f"{distance:.3g}"
    return [*rows, ("distance from the target objective", value)]


def list_clients_by_speed(
    found: ArrivalStatistics, target: Vector, effective: Vector | None, most: int = 10
) -> list[tuple[str, ...]]:
    """Return rows (clients, seconds per update, updates, target weight, effective weight), the fastest clients first.

    A population of more than `most` clients is divided into that many groups. Clients never seen have their own row.
    """
    seen, unseen = np.flatnonzero(found.arrivals), np.flatnonzero(found.arrivals == 0)
    ranked = seen[np.argsort(found.busy_s[seen] / found.arrivals[seen], kind="stable")]
    groups = [group for group in (*np.array_split(ranked, most), unseen) if len(group)]
    return [
        (
            f"client {group[0]}" if len(group) == 1 else f"{len(group):,} clients",
            f"{found.busy_s[group].sum() / count:.3g}" if (count := found.arrivals[group].sum()) else "never seen",
            f"{count:,}",
            f"{target[group].sum():.4f}",
            "-" if effective is None else f"{effective[group].sum():.4f}",
        )
        for group in groups
    ]


def bin_staleness(histogram: Ids) -> list[tuple[str, float]]:
    """Return the shares of the updates in the bins 0, 1, 2-3, 4-7 and so on.

    >>> bin_staleness(np.array([1, 0, 2, 1]))
    [('0', 0.25), ('1', 0.0), ('2-3', 0.75)]
    """
    bins, first = [], 0
    while first < len(histogram) and histogram.any():
        last = max(first, 2 * first - 1)
        share = float(histogram[first : last + 1].sum() / histogram.sum())
        bins.append((f"{first}" if first == last else f"{first}-{last}", share))
        first = last + 1
    return bins
