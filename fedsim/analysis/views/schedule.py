"""The pictures of `fedsim participation`, by the names of their files."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from math import ceil

import numpy as np

from fedsim.analysis.results.confidence_bands import downsample_by_mean
from fedsim.analysis.views.chart import (
    AxisOptions,
    Boxes,
    HeatMap,
    Level,
    Line,
    Mark,
    Picture,
    Plot,
    label_positions,
    shorten_names,
)
from fedsim.core.contracts import Ids, Vector
from fedsim.metrics.time_units import choose_time_unit
from fedsim.participation.buffered.statistics import UpdateArrivalStatistics
from fedsim.participation.label_shift import LabelShift
from fedsim.participation.schedules.statistics import Counts, ScheduleSummary
from fedsim.participation.trace_fitting import AvailabilityMatrix
from fedsim.participation.traces.statistics import LogSummary
from fedsim.tabular.durations import UNIT_S, choose_unit

MAX_BINS = 60
MAX_LABELS = 20
MAX_NAME_LENGTH = 24
MAX_POINTS = 400
MAX_TIMELINE_CLIENTS = 40
"""The maximum number of clients in the timeline of training jobs."""
MAX_SCATTER_POINTS = 5000
"""The maximum number of clients in the scatter plot of client weights."""
ROUND = AxisOptions("round", is_count=True)


def chart_schedule(summary: ScheduleSummary) -> dict[str, Picture]:
    """Return who takes part in each round, the cohort sizes, the gaps, and the shares of the groups."""
    title = "Gaps" if summary.gap_histogram.any() else "Gaps: no client participated twice"
    gaps = _plot_histogram(title, "rounds between a client's participations", "gaps", summary.gap_histogram, first=1)
    charts: dict[str, Picture] = {"presence": _map_presence(summary), "cohorts": _plot_cohorts(summary), "gaps": gaps}
    if summary.groups:
        shares = {name: counts / size for name, (size, counts) in summary.groups.items()}
        charts["groups"] = Plot("Participation by group", ROUND, AxisOptions("share of the group"), [*_trace(shares)])
    return charts


def chart_label_shift(shift: LabelShift, seen: str = "in training") -> Plot:
    """Plot each label's share in the data beside its share in training. The rows leave room for long names."""
    labels = shift.labels
    shown = np.sort(np.argsort(-np.abs(shift.training - shift.data), kind="stable")[:MAX_LABELS])
    title = f"Label shift {seen}: {shift.value:.2f} (by chance {np.median(shift.by_chance):.2f})"
    quantity = {"classes": "class", "labels": "label", "numbers": "target"}[labels.kind]
    if len(shown) < len(labels.names):
        quantity += f" ({len(shown)} of {len(labels.names):,} that differ most)"
    rows = np.arange(len(shown))[::-1]
    bars = [
        Boxes(0, 100 * shift.data[shown], rows + 0.01, 0.38, "in the data", None),
        Boxes(0, 100 * shift.training[shown], rows - 0.39, 0.38, seen, 0),
    ]
    short = shorten_names([labels.names[k] for k in shown], MAX_NAME_LENGTH)
    widest = 100 * max(shift.data[shown].max(), shift.training[shown].max())
    return Plot(title, AxisOptions("share, %", (0, 1.05 * widest)), label_positions(quantity, short[::-1]), bars)


def chart_arrivals(
    stats: UpdateArrivalStatistics, target: Vector, effective: Vector | None, groups: Mapping[str, Mapping[str, float]]
) -> dict[str, Picture]:
    """Return an asynchronous server's staleness, its clients' weights, the groups' shares and the timeline."""
    staleness = _plot_histogram(
        "Staleness", "server steps between dispatch and use", "updates", stats.staleness_histogram
    )
    charts: dict[str, Picture] = {"staleness": staleness, "weights": _plot_weights(stats, target, effective)}
    if groups:
        sizes, updates = np.array([(group["clients"], group["update_share"]) for group in groups.values()]).T
        charts["groups"] = _compare_shares(
            "Groups", "", [*groups], {"clients": sizes / sizes.sum(), "updates": updates}
        )
    return charts | {"schedule": _plot_jobs(stats)}


def chart_log(summary: LogSummary) -> dict[str, Picture]:
    """Return the devices online over a whole log, and the lengths of its sessions and absences."""
    unit = choose_unit(summary.edges_s[-1])
    top = 1.25 * float(summary.online.max())
    middles = (summary.edges_s[1:] + summary.edges_s[:-1]) / 2 / UNIT_S[unit]
    marks: list[Mark] = [Line(middles, summary.online, "online", 0)]
    if summary.used_s:
        first, last = np.array(summary.used_s).T / UNIT_S[unit]
        marks.append(Boxes(first, last - first, 0.85 * top, 0.04 * top, "part used", 1))
    x = AxisOptions(f"time since the start of the log ({unit})")
    charts: dict[str, Picture] = {"online": Plot("Devices online", x, AxisOptions("devices", (0, top)), marks)}
    shares = np.linspace(0, 1, MAX_POINTS)
    lines: list[Mark] = [
        Line(np.quantile(seconds, shares, method="inverted_cdf") / 60, shares, label, style)
        for style, (label, seconds) in enumerate(
            {"sessions": summary.sessions_s, "absences": summary.absences_s}.items()
        )
        if len(seconds)
    ]
    if lines:
        x = AxisOptions("length (minutes)", is_log=True)
        charts["sessions"] = Plot("Sessions and absences", x, AxisOptions("share that is no longer"), lines)
    return charts


def chart_fit(samples: Mapping[str, AvailabilityMatrix]) -> Iterator[Picture]:
    """Yield a trace and a sample of the process that was fitted to it, and then their cohort sizes."""
    for name, present in samples.items():
        yield HeatMap(name, present.T, range(1, len(present) + 2), range(present.shape[1] + 1))
    sizes = {name: present.sum(axis=1) for name, present in samples.items()}
    yield Plot("Cohort size", ROUND, AxisOptions("clients present", is_count=True), [*_trace(sizes)])


def _trace(series: Mapping[str, Vector | Counts]) -> Iterator[Line]:
    """Yield a line over the rounds for each label. A long one has the mean and the range of bins of rounds."""
    for style, (label, values) in enumerate(series.items()):
        starts = np.linspace(0, len(values), min(len(values), MAX_POINTS) + 1).astype(int)[:-1]
        rounds, (means,) = downsample_by_mean(1 + np.arange(len(values)), values[None].astype(float), MAX_POINTS)
        band = np.minimum.reduceat(values, starts), np.maximum.reduceat(values, starts)
        yield Line(rounds, means, f"{label}, mean and range" if len(values) > MAX_POINTS else label, style, band=band)


def _plot_histogram(title: str, quantity: str, counted: str, counts: Ids, first: int = 0) -> Plot:
    shares = np.trim_zeros(counts[first:], "b") / max(1, counts.sum())
    if not len(shares):
        return Plot(title, label_positions(quantity, []), label_positions("", []), [])
    width = ceil(len(shares) / MAX_BINS)
    starts = np.arange(0, len(shares), width)
    heights = np.add.reduceat(shares, starts)
    mean = first + float(np.arange(len(shares)) @ shares)
    x = AxisOptions(f"{quantity}, in bins of {width}" if width > 1 else quantity, is_count=True)
    y = AxisOptions(f"share of {counted}", is_log=heights.max() > 30 * np.median(heights[heights > 0]))
    bars = Boxes(first + starts - 0.5 + 0.07 * width, 0.86 * width, 0, heights, style=2)
    return Plot(title, x, y, [bars, Level("x", mean, f"mean {mean:.3g}")])


def _compare_shares(title: str, quantity: str, names: Sequence[str], shares: Mapping[str, Vector]) -> Plot:
    """Return pairs of bars. The first of a pair is the gray reference."""
    bars = [
        Boxes(np.arange(len(names)) + offset, 0.38, 0, shares[label], label, style)
        for label, offset, style in zip(shares, (-0.39, 0.01), (None, 0), strict=True)
    ]
    return Plot(title, label_positions(quantity, names), AxisOptions("share"), bars)


def _map_presence(summary: ScheduleSummary) -> HeatMap:
    rows, columns = summary.heat_map.shape
    rounds = np.linspace(1, summary.rounds + 1, columns + 1).tolist()
    chart = HeatMap("Participants", summary.heat_map, rounds, np.linspace(0, summary.num_clients, rows + 1).tolist())
    if (rows, columns) != (summary.num_clients, summary.rounds):
        cell = f"{ceil(summary.num_clients / rows):,} × {ceil(summary.rounds / columns):,}"
        chart = replace(chart, scale=AxisOptions(f"mean over {cell} clients × rounds"))
    if not summary.groups:
        return chart
    sizes = np.array([size for size, _ in summary.groups.values()])
    ends = np.cumsum(sizes) - 0.5
    # Move the labels of small groups apart.
    spacing = summary.num_clients * min(0.07, 1 / len(sizes)) * np.arange(len(sizes))
    middles = np.minimum(np.maximum.accumulate(ends - sizes / 2 - spacing), ends[-1] - spacing[-1]) + spacing
    ticks = {y: f"{name} ({size:,})" for y, name, size in zip(middles, summary.groups, sizes, strict=True)}
    return replace(chart, y=AxisOptions("", ticks=ticks), borders=ends[:-1].tolist())


def _plot_cohorts(summary: ScheduleSummary) -> Plot:
    marks: list[Mark] = [*_trace({"cohort": summary.cohort_sizes})]
    if summary.probabilities is not None:
        marks.append(Level("y", float(summary.probabilities.sum()), "expected"))
    if len(empty := 1 + np.flatnonzero(summary.cohort_sizes == 0)):
        marks.append(Line(empty, 0 * empty, f"empty ({len(empty):,})", 1, marker="v"))
    y = AxisOptions("clients", (0, 1.1 * max(1, summary.cohort_sizes.max())), is_count=True)
    return Plot("Cohort size", ROUND, y, marks)


def _plot_jobs(stats: UpdateArrivalStatistics) -> Plot:
    """Plot the first client training jobs of an asynchronous run as bars on a time axis.

    The color shows the staleness of each job's update. The fastest clients are on top.
    """
    staleness = {job.number: step.number - 1 - job.version for step in stats.first_steps for job in step.arrived}
    fates = {job.number: "dropped" for step in stats.first_steps for job in step.dropped} | dict.fromkeys(staleness, "")
    jobs = [job for step in stats.first_steps for job in step.dispatched]
    seconds = {job.client: job.end_s - job.start_s for job in jobs}
    ranked = sorted(seconds, key=lambda client: (seconds[client], client))
    ranks = np.linspace(0, len(ranked) - 1, min(len(ranked), MAX_TIMELINE_CLIENTS)).astype(int)
    rows = {ranked[rank]: row for row, rank in enumerate(ranks)}
    unit = choose_time_unit(step.time_s for step in stats.first_steps)
    times = [step.time_s / unit.seconds for step in stats.first_steps]
    marks: list[Mark] = [Line(times, [-1] * len(times), "server step", None, marker="|")]
    for fate, style in (("", 0), ("dropped", 6), ("still running", None)):
        if own := [job for job in jobs if job.client in rows and fates.get(job.number, "still running") == fate]:
            start, end = np.array([(job.start_s, job.end_s) for job in own]).T / unit.seconds
            row = np.array([rows[job.client] for job in own])
            shades = None if fate else [staleness[job.number] for job in own]
            marks.append(Boxes(start, end - start, row - 0.4, 0.8, fate, style, shades, has_edges=True))
    ticks: dict[float, str] = {row: f"{client:,}" for client, row in rows.items() if row % ceil(len(rows) / 14) == 0}
    subset = f", {len(rows)} of {len(ranked):,} active clients" if len(rows) < len(ranked) else ""
    x = AxisOptions(unit.rename("simulated time (s)"), (0, times[-1] or 1.0))
    y = AxisOptions("client, fastest first", (len(rows) - 0.4, -1.7), ticks)
    scale = AxisOptions("staleness", is_log=True, is_count=True)
    return Plot(f"Schedule: the first {len(times):,} steps{subset}", x, y, marks, scale)


def _plot_weights(stats: UpdateArrivalStatistics, target: Vector, effective: Vector | None) -> Plot:
    """Plot how much fast and slow clients influence the global model in an asynchronous run.

    The x-axis is each client's seconds per update. The y-axis shows its share of the updates and its aggregation
    weight, both relative to its weight in the training objective.
    """
    seen = np.flatnonzero((stats.arrivals > 0) & (target > 0))
    seen = seen[:: ceil(len(seen) / MAX_SCATTER_POINTS) or 1]
    seconds = stats.busy_s[seen] / stats.arrivals[seen]
    shares = stats.arrivals[seen] / stats.arrivals.sum()
    marks: list[Mark] = [Level("y", 1, "target"), Line(seconds, shares / target[seen], "share of updates", 4, "o")]
    if effective is not None:
        marks.append(Line(seconds, effective[seen] / target[seen], "effective weight", marker="."))
    unseen = int((stats.arrivals == 0).sum())
    title = "Client weights"
    if unseen:
        title += f"; {unseen:,} clients sent no update"
    x = AxisOptions("seconds per update", is_log=len(seen) > 0 and seconds.max() > 10 * seconds.min() > 0)
    return Plot(title, x, AxisOptions("relative to the target weight"), marks)
