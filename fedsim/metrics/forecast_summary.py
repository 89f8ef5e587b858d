"""Describe the section `forecast` of a run's summary, which holds the scores that a forecast has to beat."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

FORECAST: Final = "forecast"


def describe_naive_forecast(section: Any) -> str | None:
    """Return a sentence about the section, or None if the run has none.

    >>> describe_naive_forecast({"last_value": {"mae": 0.5}, "sees_label": True})
    'repeating the last value scores mae 0.5'
    """
    scores = section.get("last_value") if isinstance(section, Mapping) else None
    if not isinstance(scores, Mapping):
        return None
    numbers = ", ".join(f"{name} {value:.4g}" for name, value in scores.items() if isinstance(value, int | float))
    text = f"repeating the last value scores {numbers}"
    return text if section.get("sees_label") else f"{text}; the model cannot see the label's past"
