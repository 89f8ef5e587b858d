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

from fedsim.analysis.paired_statistics import compute_t_confidence_interval
from fedsim.analysis.tables import (
    TextTable,
    build_final_values_caption,
    format_hyperparameter_value,
    format_mean_with_interval,
    format_settings,
)
from fedsim.metrics.registry import describe_if_higher_or_lower_is_better, get_display_name, higher_is_better

if TYPE_CHECKING:
    import pandas as pd

TUNING_FILE = "tuning.csv"


@dataclass(frozen=True)
class TuningCandidateResult:
    """The result of one combination of hyperparameters for one method: a score per seed, NaN if the run failed."""

    label: str
    values: Mapping[str, Any]
    results: tuple[float, ...]

    @property
    def settings_text(self) -> str:
        """The hyperparameter values as text, such as `client.lr=0.1, strategy.beta=0.5`."""
        return format_settings(self.values)


@dataclass(frozen=True)
class GridSearchResults:
    """The results of the grid search that chose each method's hyperparameters before a comparison.

    Attributes
    ----------
    metric : the metric that was optimized.
    validation_fraction : the fraction of the training data that was held out for scoring. None if no data was held
        out, because the objective can be computed exactly.
    axes : the candidate values of each tuned key.
    seeds : the seeds of the tuning runs. The comparison uses different ones.
    grid_points : the result of every combination of values, method by method.
    skip_reasons : by (method, key), the reason why the key was not tuned for that method.
    last, num_averaged : the requested and the actual number of final evaluations that a result averages.
    """

    metric: str
    validation_fraction: float | None
    axes: Mapping[str, tuple[Any, ...]]
    seeds: tuple[int, ...]
    grid_points: tuple[TuningCandidateResult, ...]
    skip_reasons: Mapping[tuple[str, str], str] = field(default_factory=dict)
    last: int = 1
    num_averaged: int = 1

    @cached_property
    def best_settings_by_method(self) -> dict[str, TuningCandidateResult]:
        """The best combination of hyperparameters for each tuned method, by the method's label."""
        best: dict[str, TuningCandidateResult] = {}
        for point in self.grid_points:
            if point.label not in best or self._compute_ranking_score(point) > self._compute_ranking_score(
                best[point.label]
            ):
                best[point.label] = point
        return best

    def _compute_ranking_score(self, point: TuningCandidateResult) -> float:
        mean = sum(point.results) / len(point.results)
        return (mean if higher_is_better(self.metric) else -mean) if isfinite(mean) else float("-inf")

    def find_hyperparameters_at_grid_edge(self, point: TuningCandidateResult) -> tuple[str, ...]:
        """Return the hyperparameters whose value in one grid-search combination is the smallest or largest value tried.

        A better value of such a hyperparameter may lie outside the grid.
        """
        edges = []
        for key, value in point.values.items():
            tried = [other.values[key] for other in self.grid_points if other.label == point.label]
            is_numeric = all(isinstance(other, int | float) and not isinstance(other, bool) for other in tried)
            if is_numeric and min(tried) < max(tried) and value in (min(tried), max(tried)):
                edges.append(key)
        return tuple(edges)

    def describe_candidate_selection(self, point: TuningCandidateResult) -> str:
        """Return a table note that says whether grid search picked a hyperparameter combination.

        The note also says if the combination has the smallest or largest value tried for a hyperparameter.
        """
        if self.best_settings_by_method[point.label] is not point:
            return ""
        if self._compute_ranking_score(point) == float("-inf"):
            return "picked, although every setting had an unfinished run"
        edges = self.find_hyperparameters_at_grid_edge(point)
        return f"picked; at the edge of {', '.join(edges)}" if edges else "picked"

    @property
    def selection_metric_text(self) -> str:
        """Text that names the metric by which hyperparameters were chosen, and the data on which it was measured."""
        on = (
            "the objective itself"
            if self.validation_fraction is None
            else f"{self.validation_fraction:.3g} of the training examples, held out"
        )
        return f"{get_display_name(self.metric)} on {on}"

    @property
    def summary_lines(self) -> list[str]:
        """Lines of text that give the hyperparameters picked for each method, and the keys that were not tuned."""
        lines = []
        for label, point in self.best_settings_by_method.items():
            remark = self.describe_candidate_selection(point).removeprefix("picked").lstrip(";, ")
            lines.append(f"picked for {label}: {point.settings_text}" + (f" ({remark})" if remark else ""))
        return [
            *lines,
            *(f"{key} not tuned for {label}: {reason}" for (label, key), reason in self.skip_reasons.items()),
        ]

    def as_table(self) -> TextTable:
        """Return a table with the validation score of every combination of hyperparameters that was tried."""
        keys = list(self.axes)
        rows = [
            (
                point.label,
                *(format_hyperparameter_value(point.values[key]) if key in point.values else "" for key in keys),
                format_mean_with_interval(compute_t_confidence_interval(list(point.results)))
                if self._compute_ranking_score(point) > float("-inf")
                else "–",
                self.describe_candidate_selection(point),
            )
            for point in self.grid_points
        ]
        others = dict.fromkeys(label for label, _ in self.skip_reasons if label not in self.best_settings_by_method)
        rows += [(label, *("" for _ in keys), "", "not tuned") for label in others]
        end, seeds = build_final_values_caption(self.last, self.num_averaged), ", ".join(map(str, self.seeds))
        direction = describe_if_higher_or_lower_is_better(self.metric)
        title = f"tuning: {self.selection_metric_text} ({end}{direction}; seeds {seeds})"
        return TextTable(title, ("", *keys, "mean ± 95 %", ""), tuple(rows))

    @property
    def frame(self) -> pd.DataFrame:
        """A DataFrame with one row per tuning run: strategy, settings, seed, score, and whether it was picked."""
        import pandas as pd

        return pd.DataFrame(
            {
                "strategy": point.label,
                **{key: _to_dataframe_value(point.values.get(key)) for key in self.axes},
                "seed": seed,
                "metric": self.metric,
                "value": value,
                "picked": self.best_settings_by_method[point.label] is point,
                "edge": self.best_settings_by_method[point.label] is point
                and bool(self.find_hyperparameters_at_grid_edge(point)),
            }
            for point in self.grid_points
            for seed, value in zip(self.seeds, point.results, strict=True)
        )

    def as_json(self) -> dict[str, Any]:
        """Return the results of hyperparameter tuning as a dict for comparison.json."""
        cells = [
            {
                "label": point.label,
                "values": dict(point.values),
                "results": point.results,
                "picked": self.best_settings_by_method[point.label] is point,
                "edges": self.find_hyperparameters_at_grid_edge(point),
            }
            for point in self.grid_points
        ]
        skipped = [{"label": label, "key": key, "why": reason} for (label, key), reason in self.skip_reasons.items()]
        return {
            "metric": self.metric,
            "validation": self.validation_fraction,
            "seeds": self.seeds,
            "tried": cells,
            "kept": skipped,
        }


def _to_dataframe_value(value: Any) -> Any:
    return value if isinstance(value, int | float | str | None) else str(value)
