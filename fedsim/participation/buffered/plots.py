"""Plot an asynchronous server's schedule: a timeline of training jobs, update staleness and client weights."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

import numpy as np

from fedsim.core.contracts import Ids, Vector
from fedsim.participation.buffered.statistics import UpdateArrivalStatistics
from fedsim.participation.schedules.plots import (
    BLUE,
    GREEN,
    NOTE_STYLE,
    ORANGE,
    add_horizontal_grid,
    save_plots_and_overview_grid,
)
from fedsim.system.plot_style import AXIS_COLOR, TEXT_COLOR, label_log_axis_with_plain_numbers

if TYPE_CHECKING:
    from matplotlib.axes import Axes

MAX_TIMELINE_CLIENTS = 40
"""The maximum number of clients in the timeline of training jobs."""
MAX_SCATTER_POINTS = 5000
"""The maximum number of clients in the scatter plot of client weights."""


def write_arrival_plots(
    folder: Path,
    title: str,
    stats: UpdateArrivalStatistics,
    target: Vector,
    effective: Vector | None,
    groups: Mapping[str, Mapping[str, float]] | None = None,
) -> list[Path]:
    """Save the plots of an asynchronous schedule, separately and together as participation.png. Return the paths."""
    panels: dict[str, Callable[[Axes], None]] = {
        "schedule": partial(draw_client_training_timeline, stats=stats),
        "staleness": partial(draw_staleness, histogram=stats.staleness_histogram),
        "weights": partial(draw_aggregation_weight_by_speed, stats=stats, target=target, effective=effective),
    }
    layout = [["schedule", "schedule"], ["staleness", "weights"]]
    if groups:
        panels["groups"] = partial(draw_group_shares, groups=groups)
        layout = [["schedule"] * 3, ["staleness", "weights", "groups"]]
    return save_plots_and_overview_grid(folder, title, panels, layout, height=8.4, height_ratios=[1.25, 1.0])


def draw_group_shares(axes: Axes, groups: Mapping[str, Mapping[str, float]]) -> None:
    """Draw each named group's share of the clients beside its share of the updates."""
    positions = np.arange(len(groups))
    sizes = np.array([group["clients"] for group in groups.values()])
    axes.bar(positions - 0.2, sizes / sizes.sum(), 0.38, color="#BDBDBD", label="clients")
    axes.bar(positions + 0.2, [group["update_share"] for group in groups.values()], 0.38, color=BLUE, label="updates")
    axes.set(xticks=positions, xticklabels=list(groups), ylabel="share", ylim=(0, 1.15), title="Groups")
    axes.legend(loc="upper right", ncols=2, borderaxespad=0.1)
    add_horizontal_grid(axes)


def draw_client_training_timeline(axes: Axes, stats: UpdateArrivalStatistics) -> None:
    """Plot the first client training jobs of an asynchronous run as bars on a time axis.

    The color shows the staleness of each job's update. The fastest clients are on top.
    """
    from matplotlib.cm import ScalarMappable
    from matplotlib.colors import PowerNorm
    from matplotlib.ticker import MaxNLocator

    end_s = stats.first_steps[-1].time_s
    staleness = {job.number: step.number - 1 - job.version for step in stats.first_steps for job in step.arrived}
    dropped = {job.number for step in stats.first_steps for job in step.dropped}
    jobs = [job for step in stats.first_steps for job in step.dispatched]
    seconds = {job.client: job.end_s - job.start_s for job in jobs}
    ranked = sorted(seconds, key=lambda client: (seconds[client], client))
    shown = [
        ranked[rank] for rank in np.linspace(0, len(ranked) - 1, min(len(ranked), MAX_TIMELINE_CLIENTS)).astype(int)
    ]
    rows = {client: row for row, client in enumerate(shown)}
    jobs = [job for job in jobs if job.client in rows]
    scale = ScalarMappable(PowerNorm(0.5, 0, max([1, *staleness.values()])), "viridis")
    for label, bars in (
        (None, [job for job in jobs if job.number in staleness]),
        ("dropped", [job for job in jobs if job.number in dropped]),
        ("still running", [job for job in jobs if job.number not in staleness and job.number not in dropped]),
    ):
        if bars:
            color = {"dropped": "#D55E00", "still running": "#C8C8C8"}.get(label or "")
            axes.barh(
                [rows[job.client] for job in bars],
                [job.end_s - job.start_s for job in bars],
                0.8,
                [job.start_s for job in bars],
                color=color or scale.to_rgba(np.array([staleness[job.number] for job in bars])),
                edgecolor="white",
                linewidth=0.5,
                label=label,
            )
    times = [step.time_s for step in stats.first_steps]
    axes.plot(times, np.full(len(times), -1.0), ls="", marker="|", ms=7, color=TEXT_COLOR, label="server step")
    axes.set(xlabel="simulated time (s)", ylabel="client, fastest first", title="Schedule")
    axes.set(xlim=(0, end_s or 1.0), ylim=(len(shown) - 0.4, -1.7))
    every = -(-len(shown) // 14) or 1
    axes.set_yticks(range(0, len(shown), every), [f"{client:,}" for client in shown[::every]])
    subset_note = "" if len(shown) == len(ranked) else f", {len(shown)} of {len(ranked):,} active clients"
    axes.set_title(f"the first {len(times):,} steps{subset_note}", **NOTE_STYLE)
    axes.legend(loc="upper right", bbox_to_anchor=(1, -0.07), ncols=3, borderaxespad=0, columnspacing=0.8)
    bar = axes.figure.colorbar(scale, ax=axes, pad=0.015, fraction=0.04, label="staleness")
    bar.locator = MaxNLocator(5, integer=True)
    bar.outline.set_visible(False)


def draw_staleness(axes: Axes, histogram: Ids) -> None:
    """Draw a histogram of the staleness of the updates that the server aggregated."""
    from matplotlib.ticker import MaxNLocator

    width = -(-len(histogram) // 60)
    starts = np.arange(0, len(histogram), width)
    shares = np.add.reduceat(histogram, starts) / max(1, histogram.sum())
    axes.bar(starts + (width - 1) / 2, shares, width=0.86 * width, color=GREEN)
    axes.set(xlabel="server steps between dispatch and use", ylabel="share of updates", title="Staleness")
    if width > 1:
        axes.set_title(f"bin width: {width} steps", **NOTE_STYLE)
    if shares.any() and shares.max() > 100 * shares[shares > 0].min():
        axes.set_yscale("log")
        label_log_axis_with_plain_numbers(axes.yaxis)
    axes.xaxis.set_major_locator(MaxNLocator(integer=True))
    add_horizontal_grid(axes)


def draw_aggregation_weight_by_speed(
    axes: Axes, stats: UpdateArrivalStatistics, target: Vector, effective: Vector | None
) -> None:
    """Plot how much fast and slow clients influence the global model in an asynchronous run.

    The x-axis is each client's seconds per update. The y-axis shows its share of the updates and its aggregation
    weight, both relative to its weight in the training objective.
    """
    seen = np.flatnonzero((stats.arrivals > 0) & (target > 0))
    seen = seen[:: -(-len(seen) // MAX_SCATTER_POINTS) or 1]
    seconds, size = stats.busy_s[seen] / stats.arrivals[seen], 30 if len(seen) <= 200 else 6
    shares = stats.arrivals[seen] / stats.arrivals.sum()
    axes.axhline(1.0, color=AXIS_COLOR, lw=1, ls="--", label="target")
    axes.scatter(seconds, shares / target[seen], size, facecolors="none", edgecolors=ORANGE, label="share of updates")
    if effective is not None:
        axes.scatter(seconds, effective[seen] / target[seen], size / 2, BLUE, label="effective weight")
    if len(seen) and seconds.max() > 10 * seconds.min() > 0:
        axes.set_xscale("log")
        label_log_axis_with_plain_numbers(axes.xaxis)
    axes.set(xlabel="seconds per update", ylabel="relative to the target weight", title="Client weights")
    axes.set_ylim(bottom=min(0.0, axes.get_ylim()[0]))
    if unseen := int((stats.arrivals == 0).sum()):
        axes.set_title(f"{unseen:,} clients sent no update", **NOTE_STYLE)
    axes.legend(loc="best")
