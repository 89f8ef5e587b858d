"""The `figure:` section of a scenario, which sets the default axes and layout for `fedsim figure`."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from math import isfinite
from typing import Annotated, Literal, get_args

from annotated_types import Ge, MinLen

ROUND = "round"
Width = Literal["column", "text"]
WIDTHS: tuple[Width, ...] = get_args(Width)
Band = Literal["ci", "sd", "range", "none"]
BANDS: tuple[Band, ...] = get_args(Band)


@dataclass(frozen=True, kw_only=True)
class Figure:
    """The plot that `fedsim figure` draws, and that `compare` and `sweep` write to figure.pdf."""

    x: str = ROUND
    """The quantity on the x axis: `round`, a metric such as virtual_s, client_updates or bytes_up, or a setting such as
    data.partition.alpha. Bytes and seconds are summed over the rounds so far. A setting shows the final values."""
    y: Annotated[tuple[str, ...], MinLen(1)] | None = None
    """The metrics to plot, one panel each. The default is the runs' main test metric, such as test_accuracy."""
    panels: str | None = None
    """A scenario key such as data.partition.alpha, or several with commas. The figure has one panel for each of their
    values. The default is the axes of `across:`."""
    width: Width | None = None
    """The figure's width in a two-column paper. The default is `column` for up to three panels, else `text`."""
    band: Band | None = None
    """The band around the mean over seeds: the 95% confidence interval, the standard deviation, or the range. The
    default is `range` for up to three seeds, else `ci`."""
    smooth: Annotated[int, Ge(1)] = 1
    """Plot the mean of each run's last `smooth` values."""
    percent: bool = False
    """Show fractions, such as an accuracy, in percent."""
    xlim: tuple[float, float] | None = None
    """The lower and the upper limit of the x axis."""
    ylim: tuple[float, float] | None = None
    """The lower and the upper limit of the y axis, in percent with `percent`."""
    title: str | None = None
    """A title above the figure."""
    xlabel: str | None = None
    """The title of the x axis."""
    ylabel: str | None = None
    """The title of the y axis."""

    def find_problems(self) -> Iterator[tuple[str, str]]:
        """Yield (key, error message) for each axis whose limits are not two ascending numbers."""
        for key, limits in (("xlim", self.xlim), ("ylim", self.ylim)):
            if limits is not None and not (len(limits) == 2 and isfinite(sum(limits)) and limits[0] < limits[1]):
                yield key, f"give a lower and a higher number, got {', '.join(map(str, limits))}"
