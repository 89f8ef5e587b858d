"""A chart axis: the mapping from values to positions, and the tick labels."""

from __future__ import annotations

from dataclasses import dataclass
from math import ceil, floor, log10
from typing import Any

import numpy as np
import numpy.typing as npt

Vector = npt.NDArray[np.float64]


@dataclass(frozen=True)
class ChartAxis:
    """An axis of an HTML chart that covers the values from `low` to `high`, on a logarithmic scale if `log` is True.

    The two limits are finite and distinct. On a logarithmic scale, they are also positive.
    """

    low: float
    high: float
    log: bool = False
    integer_ticks: bool = False
    """Whether ticks are restricted to integers."""

    @classmethod
    def from_values(
        cls, values: Vector, *, log: bool = False, integer_ticks: bool = False, margin: float = 0.04
    ) -> ChartAxis:
        """Return an axis that covers the finite `values` with a small margin."""
        finite = values[np.isfinite(values)]
        low, high = (float(finite.min()), float(finite.max())) if len(finite) else (0.0, 1.0)
        if log:
            return cls(low / 1.15, high * 1.15, True, integer_ticks)
        padding = margin * (high - low) or 0.5 * abs(high) * bool(margin) or 0.5
        return cls(low - padding, high + padding, False, integer_ticks)

    def map_values_to_positions(self, values: Any) -> Vector:
        """Map data values to positions along a chart's axis: 0 at its low end and 1 at its high end."""
        points, limits = np.asarray(values, np.float64), np.array([self.low, self.high])
        if self.log:
            with np.errstate(divide="ignore", invalid="ignore"):
                points, limits = np.log10(points), np.log10(limits)
        return np.asarray((points - limits[0]) / (limits[1] - limits[0]), np.float64)

    def compute_ticks(self, max_ticks: int = 6) -> list[tuple[float, str]]:
        """Return the position (0 to 1) and the label of each tick on a chart's axis.

        >>> ChartAxis(0, 1).compute_ticks(4)
        [(0.0, '0'), (0.25, '0.25'), (0.5, '0.5'), (0.75, '0.75'), (1.0, '1')]
        >>> [text for _, text in ChartAxis(0.9, 30, log=True).compute_ticks()]
        ['1', '2', '5', '10', '20']
        """
        from matplotlib.ticker import MaxNLocator

        if self.log:
            decades = range(floor(log10(self.low)), ceil(log10(self.high)) + 1)
            steps = (1, 2, 5) if self.high / self.low < 100 else (1,)
            ticks = [step * 10.0**decade for decade in decades for step in steps]
        else:
            locator = MaxNLocator(max_ticks, steps=[1, 2, 2.5, 5, 10], integer=self.integer_ticks)
            ticks = [float(value) for value in locator.tick_values(self.low, self.high)]
        # A tick at the end of the axis may lie outside it by a rounding error.
        inside = [value for value in ticks if self.low <= value * (1 + 1e-12) and value <= self.high * (1 + 1e-12)]
        return [(round(float(self.map_values_to_positions(value)), 6), _format_tick(value)) for value in inside]


def _format_tick(value: float) -> str:
    """Format a tick label, with the suffixes M, G and T for large numbers.

    >>> [_format_tick(value) for value in (0.1 + 0.2, 1500, 2_000_000, 1e-7, -0.0)]
    ['0.3', '1,500', '2M', '1e-07', '0']
    """
    if abs(value) >= 1e6:
        unit, letter = next(
            (size, letter) for size, letter in ((1e12, "T"), (1e9, "G"), (1e6, "M")) if abs(value) >= size
        )
        return f"{value / unit:.6g}{letter}"
    return f"{value + 0.0:,.0f}" if value == int(value) else f"{value:.6g}"  # -0.0 + 0.0 is 0.0
