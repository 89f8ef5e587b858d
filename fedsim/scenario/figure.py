"""The `figure:` section of a scenario, which sets the default axes and layout for `fedsim figure`."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Annotated, Literal, get_args

from annotated_types import MinLen

from fedsim.metrics.registry import check_metric_name

ROUND = "round"
Width = Literal["column", "text"]
WIDTHS: tuple[Width, ...] = get_args(Width)


@dataclass(frozen=True, kw_only=True)
class Figure:
    """The plot that `fedsim figure` draws, and that `compare` and `sweep` write to figure.pdf."""

    x: str = ROUND
    """The quantity on the x axis: `round`, or a metric such as virtual_s, client_updates or bytes_up. Bytes and seconds
    are summed over the rounds so far."""
    y: Annotated[tuple[str, ...], MinLen(1)] | None = None
    """The metrics to plot, one panel each. The default is the runs' main test metric, such as test_accuracy."""
    panels: str | None = None
    """A scenario key such as data.partition.alpha. The figure has one panel for each of its values."""
    width: Width | None = None
    """The figure's width in a two-column paper. The default is `column` for up to three panels, else `text`."""

    def find_problems(self) -> Iterator[tuple[str, str]]:
        """Yield (key, error message) for each unknown metric on an axis of the figure."""
        for key, names in (("x", () if self.x == ROUND else (self.x,)), ("y", self.y or ())):
            for name in names:
                if (message := check_metric_name(name)) is not None:
                    yield key, message
