"""Plot one profiled round as a timeline, with a row for the main process and for each worker process (host)."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from fedsim.study.profiling.profile import PHASES, RoundTimeProfile, RunTimeProfile

_COLORS = dict(
    zip(
        PHASES,
        ("#0072B2", "#009E73", "#56B4E9", "#E69F00", "#D55E00", "#CC79A7", "#F0E442", "#7A5195", "#ECECEC"),
        strict=True,
    )
)
"""A colorblind-safe palette based on Okabe and Ito (2008). Idle time is pale."""
_DRIVER_PHASES = {
    "driver": ("choose", "ship", "idle", "step", "record", "evaluate", "save"),
    "this process": ("choose", "ship", "train", "reduce", "step", "record", "evaluate", "save"),
}
_HOST_PHASES = ("train", "reduce", "idle")

TimelineBar = tuple[str, float, float]
"""(phase, start, duration), in seconds from the start of the round."""


def build_timeline_bars(timing: RoundTimeProfile) -> dict[str, list[TimelineBar]]:
    """Return, for each process, the (phase, start, duration) bars of a timeline chart of one profiled round.

    The chart is simplified in two ways. A worker really alternates between training clients and summing their updates,
    but each of these phases is drawn as one bar. All time spent on communication is drawn before the workers start.
    """
    driver = timing.phases.get("driver", {})
    begin = driver.get("choose", 0.0) + driver.get("ship", 0.0)
    timeline: dict[str, list[TimelineBar]] = {}
    for process, phases in timing.phases.items():
        start = 0.0 if process in _DRIVER_PHASES else begin
        bars: list[TimelineBar] = [] if process in _DRIVER_PHASES else [("idle", 0.0, begin)]
        for phase in _DRIVER_PHASES.get(process, _HOST_PHASES):
            length = phases.get(phase, 0.0)
            if process not in _DRIVER_PHASES and phase == "idle":
                length = max(0.0, timing.wall_s - start)
            bars.append((phase, start, length))
            start += length
        timeline[process] = [bar for bar in bars if bar[2] > 0]
    return timeline


def draw_timeline(profile: RunTimeProfile, path: Path) -> None:
    """Plot a timeline of the profiled round with the median duration, and save it as a PNG file."""
    from matplotlib.figure import Figure
    from matplotlib.patches import Patch

    timing = profile.round_with_median_duration
    timeline = build_timeline_bars(timing)
    scale, unit = (1e3, "ms") if timing.wall_s < 1 else (1.0, "s")
    figure = Figure(figsize=(9, 1.9 + 0.55 * len(timeline)), layout="constrained")
    axes: Any = figure.add_subplot()
    for row, (process, bars) in enumerate(timeline.items()):
        for phase, start, length in bars:
            axes.barh(row, scale * length, left=scale * start, height=0.7, color=_COLORS[phase], linewidth=0)
            if length > 0.08 * timing.wall_s and phase != "idle":
                axes.text(scale * (start + length / 2), row, phase, ha="center", va="center", fontsize=8)
        axes.text(-0.01, row, process, ha="right", va="center", fontsize=9, transform=axes.get_yaxis_transform())
    axes.set_yticks([])
    axes.set_xlim(0, scale * timing.wall_s)
    axes.set_ylim(len(timeline) - 0.5, -0.5)
    axes.set_xlabel(f"{unit} since round {timing.round} began")
    axes.set_title(
        f"{profile.name}: a round of {scale * timing.wall_s:.3g} {unit}",
        loc="left",
        fontsize=11,
        weight="bold",
        parse_math=False,  # A name may contain a dollar sign.
    )
    axes.spines[["top", "right", "left"]].set_visible(False)
    shown = [phase for phase in PHASES if any(bar[0] == phase for bars in timeline.values() for bar in bars)]
    handles = [Patch(color=_COLORS[phase], label=phase) for phase in shown]
    figure.legend(handles=handles, loc="outside lower center", ncols=len(handles), frameon=False, fontsize=8)
    path.parent.mkdir(parents=True, exist_ok=True)
    figure.savefig(path, dpi=130)
