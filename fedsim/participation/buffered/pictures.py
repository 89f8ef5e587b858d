"""Plots of a buffered server's schedule: the jobs over time, the staleness, and the clients' effective weights."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np

from fedsim.core.contracts import Ids, Vector
from fedsim.participation.buffered.statistics import ArrivalStatistics
from fedsim.participation.schedules.pictures import BLUE, GREEN, ORANGE, PICTURE_STYLE, create_figure
from fedsim.system.plot_style import INK, SOFT, set_plain_log_ticks

if TYPE_CHECKING:
    from matplotlib.axes import Axes

MOST_ROWS = 40
"""The most clients whose jobs are drawn."""
MOST_DOTS = 5000
"""The most clients whose weights are drawn."""
NOTE: dict[str, Any] = {"loc": "right", "fontsize": 8.5, "fontweight": "normal", "color": "#6A6A6A"}


def write_arrival_pictures(
    folder: Path, title: str, found: ArrivalStatistics, target: Vector, effective: Vector | None
) -> list[Path]:
    """Write participation.png with all panels, and one file per panel. Return their paths."""
    from matplotlib import rc_context

    panels: dict[str, Callable[[Axes], None]] = {
        "schedule": partial(draw_jobs, found=found),
        "staleness": partial(draw_staleness, histogram=found.staleness),
        "weights": partial(draw_weights, found=found, target=target, effective=effective),
    }
    folder.mkdir(parents=True, exist_ok=True)
    with rc_context(PICTURE_STYLE):
        figures = {"participation": create_figure(12, 8.4)}
        figures["participation"].suptitle(title, x=0.012, ha="left", fontsize=14, fontweight="bold")
        mosaic: list[Any] = [["schedule", "schedule"], ["staleness", "weights"]]
        overview = figures["participation"].subplot_mosaic(mosaic, height_ratios=[1.25, 1.0])
        for name, draw in panels.items():
            figures[name] = create_figure(7.2, 3.9)
            draw(overview[name])
            draw(figures[name].add_subplot())
        for name, figure in figures.items():
            figure.savefig(folder / f"{name}.png", dpi=150)
    return [folder / f"{name}.png" for name in figures]


def draw_jobs(axes: Axes, found: ArrivalStatistics) -> None:
    """Draw the first jobs as bars from dispatch to arrival, colored by staleness. Fast clients are at the top."""
    from matplotlib.cm import ScalarMappable
    from matplotlib.colors import PowerNorm
    from matplotlib.ticker import MaxNLocator

    end_s = found.first[-1].time_s
    staleness = {job.number: step.number - 1 - job.version for step in found.first for job in step.arrived}
    dropped = {job.number for step in found.first for job in step.dropped}
    jobs = [job for step in found.first for job in step.dispatched]
    seconds = {job.client: job.end_s - job.start_s for job in jobs}
    ranked = sorted(seconds, key=lambda client: (seconds[client], client))
    shown = [ranked[place] for place in np.linspace(0, len(ranked) - 1, min(len(ranked), MOST_ROWS)).astype(int)]
    rows = {client: row for row, client in enumerate(shown)}
    jobs = [job for job in jobs if job.client in rows]
    scale = ScalarMappable(PowerNorm(0.5, 0, max([1, *staleness.values()])), "viridis")
    for label, part in (
        (None, [job for job in jobs if job.number in staleness]),
        ("dropped", [job for job in jobs if job.number in dropped]),
        ("in flight", [job for job in jobs if job.number not in staleness and job.number not in dropped]),
    ):
        if part:
            color = {"dropped": "#D55E00", "in flight": "#C8C8C8"}.get(label or "")
            axes.barh(
                [rows[job.client] for job in part],
                [job.end_s - job.start_s for job in part],
                0.8,
                [job.start_s for job in part],
                color=color or scale.to_rgba(np.array([staleness[job.number] for job in part])),
                edgecolor="white",
                linewidth=0.5,
                label=label,
            )
    times = [step.time_s for step in found.first]
    axes.plot(times, np.full(len(times), -1.0), ls="", marker="|", ms=7, color=INK, label="server step")
    axes.set(xlabel="simulated time (s)", ylabel="client, fastest first", title="Schedule")
    axes.set(xlim=(0, end_s or 1.0), ylim=(len(shown) - 0.4, -1.7))
    every = -(-len(shown) // 14) or 1
    axes.set_yticks(range(0, len(shown), every), [f"{client:,}" for client in shown[::every]])
    some = "" if len(shown) == len(ranked) else f", {len(shown)} of {len(ranked):,} active clients"
    axes.set_title(f"the first {len(times):,} steps{some}", **NOTE)
    axes.legend(loc="upper right", bbox_to_anchor=(1, -0.07), ncols=3, borderaxespad=0, columnspacing=0.8)
    bar = axes.figure.colorbar(scale, ax=axes, pad=0.015, fraction=0.04, label="staleness")
    bar.locator = MaxNLocator(5, integer=True)
    bar.outline.set_visible(False)


def draw_staleness(axes: Axes, histogram: Ids) -> None:
    """Draw the distribution of the aggregated updates' staleness."""
    from matplotlib.ticker import MaxNLocator

    width = -(-len(histogram) // 60)
    starts = np.arange(0, len(histogram), width)
    shares = np.add.reduceat(histogram, starts) / max(1, histogram.sum())
    axes.bar(starts + (width - 1) / 2, shares, width=0.86 * width, color=GREEN)
    axes.set(xlabel="server steps between dispatch and use", ylabel="share of updates", title="Staleness")
    if width > 1:
        axes.set_title(f"bin width: {width} steps", **NOTE)
    if shares.any() and shares.max() > 100 * shares[shares > 0].min():
        axes.set_yscale("log")
        set_plain_log_ticks(axes.yaxis)
    axes.xaxis.set_major_locator(MaxNLocator(integer=True))
    axes.grid(axis="y", color="#E8E8E8", lw=0.8)
    axes.set_axisbelow(True)


def draw_weights(axes: Axes, found: ArrivalStatistics, target: Vector, effective: Vector | None) -> None:
    """Draw each client's share of the updates and its effective weight, relative to its target, against speed."""
    seen = np.flatnonzero((found.arrivals > 0) & (target > 0))
    seen = seen[:: -(-len(seen) // MOST_DOTS) or 1]
    seconds, size = found.busy_s[seen] / found.arrivals[seen], 30 if len(seen) <= 200 else 6
    shares = found.arrivals[seen] / found.arrivals.sum()
    axes.axhline(1.0, color=SOFT, lw=1, ls="--", label="target")
    axes.scatter(seconds, shares / target[seen], size, facecolors="none", edgecolors=ORANGE, label="share of updates")
    if effective is not None:
        axes.scatter(seconds, effective[seen] / target[seen], size / 2, BLUE, label="effective weight")
    if len(seen) and seconds.max() > 10 * seconds.min() > 0:
        axes.set_xscale("log")
        set_plain_log_ticks(axes.xaxis)
    axes.set(xlabel="seconds per update", ylabel="relative to the target weight", title="Client weights")
    axes.set_ylim(bottom=min(0.0, axes.get_ylim()[0]))
    if unseen := int((found.arrivals == 0).sum()):
        axes.set_title(f"{unseen:,} never seen", **NOTE)
    axes.legend(loc="best")
