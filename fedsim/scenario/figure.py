"""The section `figure:` of a scenario, and what `fedsim figure` is asked for."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Annotated, Literal, get_args

from annotated_types import MinLen

from fedsim.metrics.registry import unknown

ROUND = "round"
Width = Literal["column", "text"]
WIDTHS: tuple[Width, ...] = get_args(Width)


@dataclass(frozen=True, kw_only=True)
class Figure:
    """The figure that `compare` and `sweep` leave as figure.pdf, and `fedsim figure` draws: metrics over anything."""

    x: str = ROUND
    """What curves go over: round, or a metric such as virtual_s or bytes_up; bytes and seconds of rounds add up."""
    y: Annotated[tuple[str, ...], MinLen(1)] | None = None
    """Metrics, a panel each; the default is the first of test_accuracy, test_loss and the like that the runs have."""
    panels: str | None = None
    """A key of the scenario such as data.partition.alpha: a panel for each of its values."""
    width: Width | None = None
    """Of a two-column paper; the default is a column for up to three panels."""

    def problems(self) -> Iterator[tuple[str, str]]:
        """Yield (key, message) for names that are no metrics."""
        for key, names in (("x", () if self.x == ROUND else (self.x,)), ("y", self.y or ())):
            for name in names:
                if (why := unknown(name)) is not None:
                    yield key, why
