"""Draw a phase map. Each cell has the color of its best strategy, and a larger lead gives a stronger color.

Cells without a significant winner are hatched. Regions are labeled in place, and the colors suit color-blind readers.
"""

from __future__ import annotations

import io
from collections.abc import Sequence
from math import log
from typing import TYPE_CHECKING, Any, Literal

import numpy as np

from fedsim.analysis.phase.cells import PhaseDiagramAxis, PhaseDiagramCell
from fedsim.analysis.render.palette import COLORS
from fedsim.system.plot_style import AXIS_COLOR, STYLE, TEXT_COLOR
from fedsim.system.terminal import escape_control_characters

if TYPE_CHECKING:
    from matplotlib.axes import Axes

    from fedsim.analysis.phase.map import PhaseMap

FULL_COLOR_RATIO = 3.0
"""The error ratio between runner-up and winner at which a cell gets the full color."""
CELL_INCHES = 0.62
"""The size of a cell, in inches."""
_STYLE: dict[Any, Any] = STYLE | {"hatch.linewidth": 0.7, "pdf.fonttype": 42}


def render_phase_map(phase_map: PhaseMap, kind: Literal["png", "pdf"]) -> bytes:
    """Draw a 2-D grid of settings, colored by the best strategy in each cell, and return it as PNG or PDF bytes."""
    from matplotlib import rc_context
    from matplotlib.figure import Figure

    columns, rows = len(phase_map.x.values), len(phase_map.y.values)
    width, height = max(5.6, CELL_INCHES * columns + 1.2), CELL_INCHES * rows + 1.7
    with rc_context(_STYLE):
        figure = Figure(figsize=(width, height))
        figure.set_layout_engine("constrained", w_pad=0.1, h_pad=0.08, rect=(0, 0.42 / height, 1, 1 - 0.42 / height))
        axes = figure.add_subplot()
        for cell in phase_map.cells:
            _draw_grid_cell(axes, cell, phase_map.strategies)
        for label in phase_map.strategies:
            _label_best_strategy_region(axes, label, phase_map.cells)
        _mark_cells_with_tested_winner(axes, phase_map)
        _label_axes(axes, phase_map.x, phase_map.y)
        subject = phase_map.num_averaged_updates_text
        axes.set_title(f"Lowest squared error of {subject}, {escape_control_characters(phase_map.name)}")
        figure.text(0.015, 0.1 / height, _format_legend(phase_map), fontsize=8, va="bottom", linespacing=1.4)
        file = io.BytesIO()
        metadata: dict[str, Any] = {"CreationDate": None} if kind == "pdf" else {}
        figure.savefig(
            file, format=kind, dpi=150, metadata=metadata | {"Title": escape_control_characters(phase_map.name)}
        )
    return file.getvalue()


def get_strategy_color(label: str, strategies: Sequence[str]) -> str:
    """Return the plot color of a strategy, which depends on its position in `strategies`."""
    return COLORS[strategies.index(label) % len(COLORS)]


def _draw_grid_cell(axes: Axes, cell: PhaseDiagramCell, strategies: Sequence[str]) -> None:
    """Fill one cell in a 2-D grid of settings with the color of the strategy that is best there.

    The cell is hatched if that strategy's lead is not statistically significant.
    """
    from matplotlib.patches import Rectangle

    corner = (cell.column - 0.5, cell.row - 0.5)
    if not cell.strategies_by_update_error:
        axes.add_patch(Rectangle(corner, 1, 1, facecolor="white", edgecolor=AXIS_COLOR, hatch="xx", lw=0))
        return
    color = get_strategy_color(cell.strategies_by_update_error[0], strategies)
    if cell.winner is None:
        axes.add_patch(Rectangle(corner, 1, 1, facecolor=color, alpha=0.16, lw=0))
        axes.add_patch(Rectangle(corner, 1, 1, fill=False, edgecolor=color, hatch="///", lw=0, alpha=0.55))
        return
    margin = min((ratio.mean for ratio in cell.error_ratios_to_best_strategy.values()), default=FULL_COLOR_RATIO)
    strength = min(1.0, log(max(margin, 1.0)) / log(FULL_COLOR_RATIO))
    axes.add_patch(Rectangle(corner, 1, 1, facecolor=color, alpha=0.45 + 0.5 * strength, edgecolor="white", lw=0.8))


def _label_best_strategy_region(axes: Axes, label: str, cells: Sequence[PhaseDiagramCell]) -> None:
    """Write a strategy's name on the largest region of a 2-D grid of settings in which it is significantly best.

    If there is no such region, use the largest region in which the strategy ranks first.
    """
    from matplotlib.patheffects import withStroke

    won = [cell for cell in cells if cell.winner == label] or [
        cell for cell in cells if cell.strategies_by_update_error[:1] == [label]
    ]
    if not won:
        return
    region = max(_group_adjacent_cells(won), key=len)
    middle = np.mean([(cell.column, cell.row) for cell in region], axis=0)
    anchor = min(region, key=lambda cell: (abs(cell.row - middle[1]), abs(cell.column - middle[0])))
    line = [cell.column for cell in region if cell.row == anchor.row]
    first = last = anchor.column
    while first - 1 in line:
        first -= 1
    while last + 1 in line:
        last += 1
    text = label.replace(":", "\n") if last - first < len(label) * 0.12 else label
    axes.text(
        (first + last) / 2,
        anchor.row,
        text,
        ha="center",
        va="center",
        fontsize=8.5,
        fontweight="bold",
        color=TEXT_COLOR,
        path_effects=[withStroke(linewidth=2.6, foreground="white")],
        zorder=5,
    )


def _group_adjacent_cells(cells: Sequence[PhaseDiagramCell]) -> list[list[PhaseDiagramCell]]:
    """Split grid cells into groups that are connected horizontally or vertically."""
    unvisited = {(cell.column, cell.row): cell for cell in cells}
    regions = []
    while unvisited:
        frontier = [next(iter(unvisited))]
        region = []
        while frontier:
            position = frontier.pop()
            if position in unvisited:
                region.append(unvisited.pop(position))
                column, row = position
                frontier += [(column - 1, row), (column + 1, row), (column, row - 1), (column, row + 1)]
        regions.append(region)
    return regions


def _mark_cells_with_tested_winner(axes: Axes, phase_map: PhaseMap) -> None:
    """Mark the cells of a phase map in which the predicted best strategy was tested by training.

    A dot means that training confirmed the prediction, and a cross means that it did not.
    """
    count: dict[tuple[int, int], int] = {}
    for trial in phase_map.trials:
        if not trial.log_distance_ratio.count:
            continue
        position = (trial.cell.column, trial.cell.row)
        k = count[position] = count.get(position, -1) + 1
        marker: dict[str, Any] = (
            {"marker": "o", "ms": 3.2} if trial.log_distance_ratio.mean < 0 else {"marker": "x", "ms": 4.4, "mew": 1.5}
        )
        axes.plot(position[0] + 0.36 - 0.19 * k, position[1] - 0.36, color=TEXT_COLOR, zorder=6, **marker)


def _label_axes(axes: Axes, x: PhaseDiagramAxis, y: PhaseDiagramAxis) -> None:
    axes.set_xlim(-0.5, len(x.values) - 0.5)
    axes.set_ylim(-0.5, len(y.values) - 0.5)
    axes.set_xticks(range(len(x.values)), [format_axis_value(value) for value in x.values])
    axes.set_yticks(range(len(y.values)), [format_axis_value(value) for value in y.values])
    axes.tick_params(length=0)
    axes.set_xlabel(x.key)
    axes.set_ylabel(y.key)
    for side in axes.spines.values():
        side.set_visible(False)


def format_axis_value(value: Any) -> str:
    """Format a setting's value as a tick label of at most 14 characters."""
    text = f"{value:g}" if isinstance(value, float) else escape_control_characters(str(value))
    return text if len(text) <= 14 else f"{text[:13]}…"


def _format_legend(phase_map: PhaseMap) -> str:
    strength = f"full color: runner-up has at least {FULL_COLOR_RATIO:g} times the error"
    strength += "; hatched: no significant winner (95 %)"
    if not phase_map.trials:
        return strength
    confirmations = phase_map.predictions_confirmed_by_distance
    agree = f"{confirmations.confirmed} of {confirmations.trials} pairs at borders"
    return f"{strength}\n● confirmed by training, × not confirmed: {agree}"
