"""The README's figure of the gains over FedAvg, and its caption, for `papers.py`."""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Sequence
from pathlib import Path
from string import ascii_lowercase

from fleets import CANDIDATES, PANELS, SIMULATED, Setting
from matplotlib import rc_context
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from rare_clients import RECENT, UNDERTUNED

from fedsim.analysis.render.layout import STYLE
from fedsim.analysis.render.palette import COLORS, GRID_COLOR, TEXT_COLOR

LEGEND = {
    "FedAvgM": ("FedAvgM", "o", -0.004),
    RECENT: (RECENT, "s", 0.004),
    "FedAU": ("FedAU", "D", -0.012),
    "FedStale": ("FedStale", "P", 0.012),
    "FedVARP": ("FedVARP", "X", -0.004),
    "Gossip with balance": ("Gossip", "*", 0.004),
}
"""Each label's name and marker, and the offset that keeps its bar clear of the others."""
SPREAD = {"unequal": -0.018, "daily": 0.018}
"""Offsets for the simulated patterns that have the shift of `long absences`."""


def _list_drawn(setting: Setting) -> list[str]:
    """Return the methods in the figure. Three simulated patterns have the same shift, so only two methods fit."""
    labels = CANDIDATES if setting.card == SIMULATED else LEGEND
    return [label for label in labels if label in setting.scores.differences]


def describe_margins(settings: Sequence[Setting]) -> str:
    """Return the caption's sentence on the figure's undertuned methods."""
    panels: dict[str, dict[str, None]] = defaultdict(dict)  # By method, in the figure's order.
    for setting in settings:
        for label in ("FedAvg", *_list_drawn(setting)):
            if setting.scores.margins[label] > UNDERTUNED:
                panels[LEGEND.get(label, (label,))[0]][setting.panel] = None
    letters = dict(zip(PANELS, ascii_lowercase, strict=False))
    listed = ", ".join(f"{name} ({', '.join(letters[panel] for panel in found)})" for name, found in panels.items())
    return (
        "*Bars are 95% intervals over ten seeds. Overlapping points are moved sideways, and the rows' scales differ. "
        f"Panel {letters[next(one.panel for one in settings if one.card == SIMULATED)]} omits further methods. "
        f"More tuning might add over {UNDERTUNED} points in these panels: {listed}.*"
    )


def draw_gains(settings: Sequence[Setting], path: Path) -> None:
    """Draw the gains over FedAvg against the label shift. The file's description holds the values, as JSON."""
    values = []
    with rc_context(STYLE):
        figure = Figure((9.6, 6), layout="constrained")
        grid = figure.subplots(2, 3, sharex=True, sharey="row", height_ratios=(3, 2))
        for axes, letter, panel in zip(grid.flat, ascii_lowercase, PANELS, strict=False):
            values += _draw_panel(axes, letter, [setting for setting in settings if setting.panel == panel])
        figure.supxlabel("label shift: how far the classes that training sees are from those of all data", size=11)
        figure.supylabel("gain over FedAvg (percentage points)", size=11)
        figure.legend(
            *grid[0, 0].get_legend_handles_labels(), loc="outside upper center", ncols=len(LEGEND), fontsize=11
        )
        figure.savefig(path, dpi=130, metadata={"Description": json.dumps(values)})


def _draw_panel(axes: Axes, letter: str, settings: Sequence[Setting]) -> list[dict[str, object]]:
    values: list[dict[str, object]] = []
    for color, (label, (name, marker, offset)) in zip(COLORS, LEGEND.items(), strict=False):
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
    unit = "" if settings[0].metric == "test_accuracy" else " (macro F1)"
    axes.set_title(f"{letter}. {settings[0].panel}{unit}", size=11)
    return values
