"""Draw participation as a clients x rounds heat map."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np

from fedsim.analysis.pictures.canvas import create_figure, render_png


def draw_participation_heat_maps(drawn: Sequence[tuple[str, dict[str, Any]]], width: float) -> bytes:
    """Return a PNG with one participation heat map for each (label, rates) pair. Dark cells mark participation.

    The rates are results of `attendance.compute_block_rates`.
    """
    from matplotlib.colors import LinearSegmentedColormap
    from matplotlib.ticker import MaxNLocator

    ramp = LinearSegmentedColormap.from_list("presence", ["#F4F6F9", "#9CC7E4", "#00508A"])
    figure = create_figure(width, 2.9 * len(drawn))
    figure.set_layout_engine("constrained", w_pad=0.13, h_pad=0.12)
    for place, (label, found) in enumerate(drawn):
        axes = figure.add_subplot(len(drawn), 1, place + 1)
        share = np.array(found["share"])
        extent = (found["rounds"][0] - 0.5, found["rounds"][-1] - 0.5, found["clients"][-1] - 0.5, -0.5)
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
