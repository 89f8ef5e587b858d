"""The colors and matplotlib settings that all figures share."""

from __future__ import annotations

from typing import Any

TEXT_COLOR, AXIS_COLOR = "#2B2B2B", "#9A9A9A"
STYLE: dict[Any, Any] = {
    "text.parse_math": False,
    "font.size": 9.5,
    "axes.titlesize": 11,
    "axes.titleweight": "bold",
    "axes.titlelocation": "left",
    "axes.titlepad": 9,
    "axes.edgecolor": AXIS_COLOR,
    "axes.labelcolor": TEXT_COLOR,
    "axes.spines.top": False,
    "axes.spines.right": False,
    "text.color": TEXT_COLOR,
    "xtick.color": TEXT_COLOR,
    "ytick.color": TEXT_COLOR,
    "legend.frameon": False,
}


def label_log_axis_with_plain_numbers(axis: Any) -> None:
    """Label a plot's logarithmic axis with plain numbers, because fedsim's plot style does not render TeX labels."""

    def format_minor_tick(value: float, _: int) -> str:
        low, high = axis.get_view_interval()
        return f"{value:g}" if high < 10 * low and f"{value:e}"[0] in "25" else ""  # for an axis narrower than a decade

    axis.set_major_formatter(lambda value, _: f"{value:g}")
    axis.set_minor_formatter(format_minor_tick)
