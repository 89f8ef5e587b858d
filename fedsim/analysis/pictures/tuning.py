"""Draw each tuned method's validation score against its rates."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from math import ceil
from textwrap import fill
from typing import TYPE_CHECKING, Any

import numpy as np

from fedsim.analysis.pictures.canvas import create_figure, render_png
from fedsim.analysis.results.digits import choose_digits
from fedsim.analysis.tuning import GridSearchResults, TuningCandidateResult
from fedsim.analysis.views.table import format_hyperparameter_value
from fedsim.metrics.registry import higher_is_better
from fedsim.system.terminal import escape_control_characters

if TYPE_CHECKING:
    from matplotlib.axes import Axes

PICTURE_FILE = "tuning.png"
COLUMNS = 3
WIDTH, HEIGHT = 4.2, 3.1
"""The inches of one panel, with its labels."""
FOOTER = 0.5


def draw_tuning(searches: Mapping[str, tuple[GridSearchResults, str]]) -> bytes:
    """Return a PNG with a panel for each (results, method's label), by title."""
    columns = min(COLUMNS, len(searches))
    rows = ceil(len(searches) / columns)
    width, height = WIDTH * max(2, columns), HEIGHT * rows + FOOTER
    figure = create_figure(width, height)
    for index, (title, (tuning, label)) in enumerate(searches.items()):
        row, column = divmod(index, columns)
        left, bottom = WIDTH * column + 0.85, height - HEIGHT * (row + 1) + 0.55
        axes = figure.add_axes((left / width, bottom / height, (WIDTH - 1) / width, (HEIGHT - 0.95) / height))
        _draw_trials(axes, tuning.rank_trials(label), tuning.metric)
        heading = escape_control_characters(fill(f"{title}: {tuning.get_verdict(label)}", 44, max_lines=2))
        axes.set_title(heading, loc="left", fontsize=9, fontweight="bold", parse_math=False)
    caption = (
        f"Score: {tuning.selection_metric_text}. Darker is better; ×: diverged; framed: chosen.\n"
        "A cell shows its best trial's mean. A search chooses among the trials to which it gave the most seeds."
    )
    figure.text(0.15 / width, 0.1 / height, caption, fontsize=8, color="#555555", parse_math=False)
    return render_png(figure)


def _draw_trials(axes: Axes, ranked: Sequence[TuningCandidateResult], metric: str) -> None:
    from matplotlib import colormaps
    from matplotlib.patches import Rectangle

    keys = sorted(ranked[0].values, key=lambda key: (key != "client.lr", key != "strategy.server_lr"))[:2]
    ticks = [_list_ticks([trial.values[key] for trial in ranked]) for key in keys]
    cells: dict[tuple[int, ...], TuningCandidateResult] = {}
    for trial in ranked:
        place = [values.index(trial.values[key]) for key, values in zip(keys, ticks, strict=True)]
        cells.setdefault((*place, 0)[:2], trial)
    # Ranks, because one collapsed trial would otherwise give all good ones the same color.
    sign = 1 if higher_is_better(metric) else -1
    order = np.unique([sign * trial.mean for trial in cells.values() if trial.has_score])
    size = min(8, 58 / len(ticks[0]))
    for (x, y), trial in cells.items():
        depth = (1 + np.searchsorted(order, sign * trial.mean)) / len(order) if trial.has_score else 0
        color = colormaps["Blues"](0.08 + 0.8 * depth) if trial.has_score else "#EEEEEE"
        axes.add_artist(Rectangle((x - 0.48, y - 0.48), 0.96, 0.96, facecolor=color, linewidth=0))
        text = choose_digits(trial.mean, metric).format(trial.mean) if trial.has_score else "×"
        axes.text(x, y, text, ha="center", va="center", fontsize=size, color="white" if depth > 0.65 else "black")
    x, y = next(iter(cells))
    axes.add_artist(
        Rectangle((x - 0.5, y - 0.5), 1, 1, fill=False, edgecolor="#E69F00", linewidth=2.5, clip_on=False, zorder=3)
    )
    axes.set(xlim=(-0.5, len(ticks[0]) - 0.5), ylim=(-0.5, len(ticks[1]) - 0.5 if keys[1:] else 0.5), yticks=[])
    for axis, key, values in zip((axes.xaxis, axes.yaxis), keys, ticks, strict=False):
        labels = [f"{value:.3g}" if type(value) is float else format_hyperparameter_value(value) for value in values]
        axis.set_ticks(range(len(values)), labels, fontsize=size, parse_math=False)
        axis.set_label_text(key, fontsize=8.5, parse_math=False)
    axes.tick_params(length=0)
    axes.spines[:].set_color("#CCCCCC")


def _list_ticks(values: Sequence[Any]) -> list[Any]:
    distinct = [value for index, value in enumerate(values) if value not in values[:index]]
    return sorted(distinct) if all(isinstance(value, int | float) for value in distinct) else sorted(distinct, key=str)
