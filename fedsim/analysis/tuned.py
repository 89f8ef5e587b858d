"""The result of hyperparameter tuning in a comparison: all settings tried for each method, and the best one.

A setting is scored by its mean over the tuning seeds, on a validation split of the training data. A setting with an
unfinished run ranks last. Ties go to the setting that was listed first.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from functools import cached_property
from math import isfinite
from typing import TYPE_CHECKING, Any

from fedsim.analysis.paired import t_interval
from fedsim.analysis.tables import (
    TextTable,
    describe_final_values,
    format_axis_value,
    format_settings,
    format_with_interval,
)
from fedsim.metrics.registry import describe_direction, get_display_name, higher_is_better

if TYPE_CHECKING:
    import pandas as pd

CSV = "tuning.csv"


@dataclass(frozen=True)
class TuningResult:
    """One grid point: a method, its settings by dotted key, and the result of each seed (NaN if unfinished)."""

    label: str
    values: Mapping[str, Any]
    results: tuple[float, ...]

    @property
    def settings_text(self) -> str:
        """The values as text: `client.lr=0.1, strategy.beta=0.5`."""
        return format_settings(self.values)


@dataclass(frozen=True)
class Tuning:
    """The grid search that preceded a comparison.

    Attributes
    ----------
    metric : the metric that was optimized.
    share : the fraction of the training data held out for validation. None if the exact objective is known.
    axes : the candidate values of each tuned key.
    seeds : the seeds of the tuning runs. The comparison uses different ones.
    tried : all grid points, method by method, in grid order.
    kept : by (method, key), the reason why the key was not tuned for that method.
    last, averaged : the requested and the actual number of final evaluations that a result averages.
    """

    metric: str
    share: float | None
    axes: Mapping[str, tuple[Any, ...]]
    seeds: tuple[int, ...]
    tried: tuple[TuningResult, ...]
    kept: Mapping[tuple[str, str], str] = field(default_factory=dict)
    last: int = 1
    averaged: int = 1

    @cached_property
    def best_by_method(self) -> dict[str, TuningResult]:
        """The best grid point of each tuned method, by label."""
        found: dict[str, TuningResult] = {}
        for one in self.tried:
            if one.label not in found or self._get_score(one) > self._get_score(found[one.label]):
                found[one.label] = one
        return found

    def _get_score(self, one: TuningResult) -> float:
        mean = sum(one.results) / len(one.results)
        return (mean if higher_is_better(self.metric) else -mean) if isfinite(mean) else float("-inf")

    def find_keys_at_edge(self, one: TuningResult) -> tuple[str, ...]:
        """Return the keys for which a grid point has the smallest or largest value tried. A wider grid may help."""
        return tuple(
            key
            for key, value in one.values.items()
            if len(self.axes[key]) > 1
            and all(isinstance(other, int | float) and not isinstance(other, bool) for other in self.axes[key])
            and value in (min(self.axes[key]), max(self.axes[key]))
        )

    def describe_point(self, one: TuningResult) -> str:
        """Return a grid point's note in the table: whether it was picked, and whether it lies at the grid's edge."""
        if self.best_by_method[one.label] is not one:
            return ""
        if self._get_score(one) == float("-inf"):
            return "picked, although every setting had an unfinished run"
        edges = self.find_keys_at_edge(one)
        return f"picked; at the edge of {', '.join(edges)}" if edges else "picked"

    @property
    def criterion(self) -> str:
        """A description of the tuning metric and the data it was measured on."""
        on = "the objective itself" if self.share is None else f"{self.share:.3g} of the training examples, held out"
        return f"{get_display_name(self.metric)} on {on}"

    @property
    def summary_lines(self) -> list[str]:
        """One line for each method's picked setting, and one for each key that was not tuned."""
        found = []
        for label, one in self.best_by_method.items():
            more = self.describe_point(one).removeprefix("picked").lstrip(";, ")
            found.append(f"picked for {label}: {one.settings_text}" + (f" ({more})" if more else ""))
        return [*found, *(f"{key} not tuned for {label}: {why}" for (label, key), why in self.kept.items())]

    def as_table(self) -> TextTable:
        """Return a table with one row per grid point."""
        keys = list(self.axes)
        rows = [
            (
                one.label,
                *(format_axis_value(one.values[key]) if key in one.values else "" for key in keys),
                format_with_interval(t_interval(list(one.results))) if self._get_score(one) > float("-inf") else "–",
                self.describe_point(one),
            )
            for one in self.tried
        ]
        others = dict.fromkeys(label for label, _ in self.kept if label not in self.best_by_method)
        rows += [(label, *("" for _ in keys), "", "not tuned") for label in others]
        end, seeds = describe_final_values(self.last, self.averaged), ", ".join(map(str, self.seeds))
        title = f"tuning: {self.criterion} ({end}{describe_direction(self.metric)}; seeds {seeds})"
        return TextTable(title, ("", *keys, "mean ± 95 %", ""), tuple(rows))

    @property
    def frame(self) -> pd.DataFrame:
        """A frame with one row per tuning run: strategy, settings, seed, result, and whether the point was picked."""
        import pandas as pd

        return pd.DataFrame(
            {
                "strategy": one.label,
                **{key: _convert_to_cell(one.values.get(key)) for key in self.axes},
                "seed": seed,
                "metric": self.metric,
                "value": value,
                "picked": self.best_by_method[one.label] is one,
                "edge": self.best_by_method[one.label] is one and bool(self.find_keys_at_edge(one)),
            }
            for one in self.tried
            for seed, value in zip(self.seeds, one.results, strict=True)
        )

    def as_json(self) -> dict[str, Any]:
        """Return the `tuning` entry of comparison.json."""
        cells = [
            {
                "label": one.label,
                "values": dict(one.values),
                "results": one.results,
                "picked": self.best_by_method[one.label] is one,
                "edges": self.find_keys_at_edge(one),
            }
            for one in self.tried
        ]
        kept = [{"label": label, "key": key, "why": why} for (label, key), why in self.kept.items()]
        return {"metric": self.metric, "validation": self.share, "seeds": self.seeds, "tried": cells, "kept": kept}


def _convert_to_cell(value: Any) -> Any:
    return value if isinstance(value, int | float | str | None) else str(value)
