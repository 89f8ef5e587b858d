"""The benchmark's figure of the gains over FedAvg, and its caption, for `papers.py`."""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Sequence
from pathlib import Path
from string import ascii_lowercase

import numpy as np
from fleets import MOMENTUM_METHODS, MUON, SIMULATED, Setting
from matplotlib import rc_context
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from rare_clients import RECENT, UNDERTUNED

from fedsim.analysis.render.layout import STYLE
from fedsim.analysis.render.palette import COLORS, GRID_COLOR, TEXT_COLOR

LEGEND = {
    MUON[0]: (MUON[0], "^", COLORS[6], 0.012),
    MUON[1]: (MUON[1], "v", COLORS[7], 0.024),
    "FedAvgM": ("FedAvgM", "o", COLORS[0], -0.012),
    RECENT: (RECENT, "s", COLORS[1], 0),
    "FedAdam": ("FedAdam", "p", "gray", -0.024),
    "FedAU": ("FedAU", "D", COLORS[2], -0.024),
    "FedStale": ("FedStale", "P", COLORS[3], 0.012),
    "FedVARP": ("FedVARP", "X", COLORS[4], 0),
    "Gossip with balance": ("Gossip", "*", COLORS[5], 0),
}
"""Each label's name, marker and color, and the offset that keeps its bar clear of the others."""
SPREAD = {"unequal": -0.028, "daily": 0.028}
"""Offsets for the simulated patterns that have the shift of `long absences`."""


def _assign_panels(settings: Sequence[Setting]) -> dict[str, list[Setting]]:
    """Return each panel's letter and settings. Without FedAvg, a task has no panel."""
    tasks = defaultdict(list)
    for setting in settings:
        if setting.has_fedavg:
            tasks[setting.task].append(setting)
    return dict(zip(ascii_lowercase, tasks.values(), strict=False))


def _list_drawn(setting: Setting) -> list[str]:
    """Return the methods in the figure. Three simulated patterns have the same shift, so only two methods fit."""
    labels = MOMENTUM_METHODS if setting.card == SIMULATED else LEGEND
    return [label for label in labels if label in setting.scores.differences]


def describe_margins(settings: Sequence[Setting]) -> str:
    """Return the caption's sentence on the figure's undertuned methods."""
    panels = _assign_panels(settings)
    undertuned: dict[str, set[str]] = defaultdict(set)
    for letter, panel in panels.items():
        for setting in panel:
            for label in ("FedAvg", *_list_drawn(setting)):
                if setting.scores.margins[label] > UNDERTUNED:
                    undertuned[LEGEND.get(label, (label,))[0]].add(letter)
    listed = ", ".join(f"{name} ({', '.join(sorted(letters))})" for name, letters in undertuned.items())
    (simulated,) = (letter for letter, panel in panels.items() if panel[0].card == SIMULATED)
    return (
        "*Bars are 95% intervals over ten seeds. Overlapping points are moved sideways, and the rows' scales differ. "
        f"Panel {simulated} omits further methods. "
        f"More tuning might add over {UNDERTUNED} points in these panels: {listed}.*"
    )


def draw_gains(settings: Sequence[Setting], path: Path) -> None:
    """Draw the gains over FedAvg against the label shift. The file's description holds the values, as JSON."""
    values = []
    with rc_context(STYLE):
        figure = Figure((10.4, 6), layout="constrained")
        grid = figure.subplots(2, 4, sharex=True, sharey="row", height_ratios=(3, 2))
        for axes, (letter, panel) in zip(grid.flat, _assign_panels(settings).items(), strict=False):
            values += _draw_panel(axes, letter, panel)
        figure.supxlabel("label shift: how far the classes that training sees are from those of all data", size=11)
        figure.supylabel("gain over FedAvg (percentage points)", size=11)
        _draw_legend(grid)
        figure.savefig(path, dpi=130, metadata={"Description": json.dumps(values)})


def _draw_legend(grid: np.ndarray) -> None:
    """Name the methods of all panels, in the place that no panel takes."""
    handles = {}
    for axes in grid.flat:
        for handle, name in zip(*axes.get_legend_handles_labels(), strict=True):
            handles[name] = handle
    names = [name for name, *_ in LEGEND.values() if name in handles]
    grid[-1, -1].set_axis_off()
    grid[0, -1].tick_params(labelbottom=True)
    legend = grid[-1, -1].legend([handles[name] for name in names], names, loc="center", fontsize=10, handlelength=1)
    legend.set_in_layout(False)


def _draw_panel(axes: Axes, letter: str, settings: Sequence[Setting]) -> list[dict[str, object]]:
    values: list[dict[str, object]] = []
    for label, (name, marker, color, offset) in LEGEND.items():
        drawn = [setting for setting in settings if label in _list_drawn(setting)]
        if not drawn:
            continue
        gains = [setting.scores.differences[label] for setting in drawn]
        places = [setting.shift + offset + SPREAD.get(setting.name, 0) for setting in drawn]
        style = {"color": color, "marker": marker, "label": name, "lw": 0, "elinewidth": 1.3}
        axes.errorbar(places, [gain.mean for gain in gains], [gain.high - gain.mean for gain in gains], **style)
        for setting, gain in zip(drawn, gains, strict=True):
            point = {"card": setting.card, "setting": setting.name, "method": label, "shift": setting.shift}
            values.append(point | {"low": gain.low, "gain": gain.mean, "high": gain.high})
    axes.axhline(0, color=TEXT_COLOR, lw=1)
    axes.grid(axis="y", color=GRID_COLOR)
    unit = "" if settings[0].metric == "test_accuracy" else " (F1)"
    axes.set_title(f"{letter}. {settings[0].task}{unit}", size=11)
    return values
