"""The `figure:` section of a scenario. The options of `fedsim figure` override it."""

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
    """The x axis: round, or a metric such as virtual_s, client_updates or bytes_up. Per-round bytes and seconds are
    accumulated."""
    y: Annotated[tuple[str, ...], MinLen(1)] | None = None
    """The metrics to plot, one panel each. The default is the runs' main test metric, such as test_accuracy."""
    panels: str | None = None
    """A scenario key such as data.partition.alpha. The figure has one panel for each of its values."""
    width: Width | None = None
    """The figure's width in a two-column paper. The default is `column` for up to three panels, else `text`."""

    def problems(self) -> Iterator[tuple[str, str]]:
        """Yield (key, message) for each unknown metric."""
        for key, names in (("x", () if self.x == ROUND else (self.x,)), ("y", self.y or ())):
            for name in names:
                if (why := check_metric_name(name)) is not None:
                    yield key, why
