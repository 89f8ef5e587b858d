"""The chart of a phase map. Each cell has the color of its best strategy, and a larger lead gives a stronger color.

Cells without a significant winner are hatched. Regions are labeled in place.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from itertools import groupby
from math import log
from typing import TYPE_CHECKING, Any

from fedsim.analysis.results.methods import assign_styles
from fedsim.analysis.views.chart import Tile, TileMap, label_positions, shorten_names
from fedsim.system.terminal import escape_control_characters

if TYPE_CHECKING:
    from fedsim.analysis.phase.map import PhaseMap


FULL_COLOR_RATIO = 3.0
"""The error ratio between runner-up and winner at which a cell gets the full color."""


def chart_phase_map(phase_map: PhaseMap) -> TileMap:
    """Return the best strategy of each cell, with a mark for each training run that tested it."""
    names = {label: (phase_map.paper_names or {}).get(label, label) for label in phase_map.strategies}
    styles = assign_styles(names.values())
    tiles = {}
    for cell in phase_map.cells:
        ratios = (trial.log_distance_ratio for trial in phase_map.trials if trial.cell is cell)
        marks = "".join("●" if ratio.mean < 0 else "×" for ratio in ratios if ratio.count)
        style = next((styles[names[label]] for label in cell.strategies_by_update_error), None)
        lead = min([FULL_COLOR_RATIO, *(ratio.mean for ratio in cell.error_ratios_to_best_strategy.values())])
        won = Tile(style, 0.45 + 0.5 * log(lead, FULL_COLOR_RATIO), marks=marks)
        tiles[cell.column, cell.row] = won if cell.winner else Tile(style, is_hatched=True)
    x, y = (label_positions(axis.key, _format_axis_values(axis.values)) for axis in (phase_map.x, phase_map.y))
    title = f"Lowest squared error of {phase_map.num_averaged_updates_text}"
    if phase_map._doubts:
        title += ", unreliable"
    return TileMap(title, x, y, tiles, (*_format_legend(phase_map).splitlines(),), _place_names(phase_map, names))


def _place_names(phase_map: PhaseMap, names: Mapping[str, str]) -> dict[tuple[float, int], str]:
    """Put each name on the longest stretch of a row that the strategy wins, or else in which it ranks first."""
    ranked = (cell for cell in phase_map.cells if cell.strategies_by_update_error)
    stretches = [[*same] for _, same in groupby(ranked, lambda c: (c.row, c.winner, c.strategies_by_update_error[0]))]
    stretches.sort(key=lambda cells: (cells[0].winner is not None, len(cells)))
    longest = {names[cells[0].strategies_by_update_error[0]]: cells for cells in stretches}
    return {
        ((cells[0].column + cells[-1].column) / 2, cells[0].row): name
        if 8 * len(cells) > len(name)
        else name.replace(" (", "\n(")
        for name, cells in longest.items()
    }


def format_axis_value(value: Any) -> str:
    """Format a setting's value as a label of at most 14 characters."""
    return _format_axis_values([value])[0]


def _format_axis_values(values: Iterable[Any]) -> list[str]:
    texts = [f"{value:g}" if isinstance(value, float) else escape_control_characters(str(value)) for value in values]
    return shorten_names(texts, 14)


def _format_legend(phase_map: PhaseMap) -> str:
    strength = f"full color: runner-up has at least {FULL_COLOR_RATIO:g} times the error"
    strength += "; hatched: no significant winner (95 %)"
    if not phase_map.trials:
        return strength
    confirmations = phase_map.predictions_confirmed_by_distance
    agree = f"{confirmations.confirmed} of {confirmations.trials} pairs at borders"
    return f"{strength}\n● confirmed by training, × not confirmed: {agree}"
