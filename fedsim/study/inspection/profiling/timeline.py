"""Plot one profiled round as a timeline, with a row for the main process and for each worker process (host)."""

from __future__ import annotations

from pathlib import Path

import numpy as np

from fedsim.analysis.render.figures import render_panels_png
from fedsim.analysis.views.chart import AxisOptions, Boxes, Plot, label_positions
from fedsim.study.inspection.profiling.profile import PHASES, RoundTimeProfile, RunTimeProfile
from fedsim.system.owned_files import write_outputs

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
    timing = profile.round_with_median_duration
    timeline = build_timeline_bars(timing)
    scale, unit = (1e3, "ms") if timing.wall_s < 1 else (1.0, "s")
    processes = [*reversed(timeline)]
    marks = []
    for style, phase in enumerate(PHASES):
        if bars := [(row, *bar[1:]) for row, name in enumerate(processes) for bar in timeline[name] if bar[0] == phase]:
            rows, starts, lengths = np.array(bars).T
            texts = [phase if length > 0.08 * timing.wall_s else "" for length in lengths]
            color = None if phase == "idle" else style
            marks.append(Boxes(scale * starts, scale * lengths, rows - 0.35, 0.7, phase, color, texts=texts))
    x = AxisOptions(f"{unit} since round {timing.round} began", (0, scale * timing.wall_s))
    title = f"{profile.name}: a round of {scale * timing.wall_s:.3g} {unit}"
    picture = render_panels_png("", [Plot(title, x, label_positions("", processes), marks)], width=9)
    write_outputs(path.parent, {path.name: picture})
