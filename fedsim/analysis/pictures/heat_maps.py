"""Draw participation as a clients x rounds heat map."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np

from fedsim.analysis.pictures.canvas import create_figure, render_png


def draw_participation_heat_maps(grids: Sequence[tuple[str, dict[str, Any]]], width: float) -> bytes:
    """Return a PNG with one participation heat map for each (label, rates) pair. Dark cells mark participation.

    The rates come from `compute_participation_grid`.
    """
    from matplotlib.colors import LinearSegmentedColormap
    from matplotlib.ticker import MaxNLocator

    ramp = LinearSegmentedColormap.from_list("presence", ["#F4F6F9", "#9CC7E4", "#00508A"])
    figure = create_figure(width, 2.9 * len(grids))
    figure.set_layout_engine("constrained", w_pad=0.13, h_pad=0.12)
    for index, (label, grid) in enumerate(grids):
        axes = figure.add_subplot(len(grids), 1, index + 1)
        share = np.array(grid["share"])
        extent = (grid["rounds"][0] - 0.5, grid["rounds"][-1] - 0.5, grid["clients"][-1] - 0.5, -0.5)
        axes.imshow(share, aspect="auto", interpolation="nearest", cmap=ramp, vmin=0, extent=extent)
        axes.set_title(
            "Participation" + (f": {label}" if label else ""),
            loc="left",
            fontsize=11,
            fontweight="bold",
            parse_math=False,
        )
        axes.set(xlabel="round", ylabel="client")
        for axis in (axes.xaxis, axes.yaxis):
            axis.set_major_locator(MaxNLocator(integer=True))
    return render_png(figure)
