"""The statistics of a comparison, paired over seeds.

For each seed, all strategies share the data, the initial parameters and the participation schedule (common random
numbers). Differences within a seed are therefore due to the strategies alone. A run that fails or diverges is listed
and excluded from the means.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import asdict, dataclass, field, replace
from functools import cached_property
from math import floor, log10, nan
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal

import numpy as np

from fedsim.analysis.results.confidence_bands import ConfidenceBand
from fedsim.analysis.results.decisions import Paired, compute_level
from fedsim.analysis.results.grouped import Results
from fedsim.analysis.results.methods import Method, assign_styles
from fedsim.analysis.results.own_runs import PlannedRow, read_own_run
from fedsim.analysis.results.paired_statistics import (
    ConfidenceInterval,
    PairedDifference,
    RoundsToTarget,
    compute_extra_rounds_to_target,
    compute_median_rounds_to_target,
    compute_t_confidence_interval,
    log_rank_p_value,
    rounds_to_target,
)
from fedsim.analysis.results.run_set import RunSet
from fedsim.analysis.results.target import TargetMetricValue
from fedsim.analysis.results.update_error import ERROR_RATIO
from fedsim.analysis.run_result import NOT_RUN, RunResult
from fedsim.analysis.tuning import GridSearchResults, describe_preparation, get_margin
from fedsim.metrics.declarations import is_shown
from fedsim.metrics.main_metric import choose_main_metric
from fedsim.metrics.measured.sampling import SAMPLING_VARIANCE
from fedsim.metrics.metric import Metric, MetricDirection, Reduction
from fedsim.metrics.registry import MAIN_METRICS, get_display_name, get_metric_or_placeholder
from fedsim.metrics.summary_types import Summary
from fedsim.run_folder.reader import read_scenario_text
from fedsim.store.database import RunRow
from fedsim.store.run_folders import describe_run

if TYPE_CHECKING:
    import pandas as pd


@dataclass(frozen=True)
class ComparisonMetric:
    """A metric and how to reduce it to one number per run: its mean over all rounds, or its final value."""

    name: str
    metric: str
    is_mean_over_rounds: bool = False
    declaration: Metric | None = field(default=None, compare=False, repr=False)

    @property
    def title(self) -> str:
        """The metric's human-readable name, for table headers and plot titles."""
        return get_display_name(self.metric, self.declaration)

    @property
    def better_direction(self) -> MetricDirection | None:
        """Which values of the metric are better: "higher", "lower", or None if neither are."""
        return (self.declaration or get_metric_or_placeholder(self.metric)).better

    @property
    def reduction(self) -> Reduction:
        """How a run's curve becomes one number."""
        if self.is_mean_over_rounds:
            return "mean"
        declared = (self.declaration or get_metric_or_placeholder(self.metric)).over_rounds
        return "cumulative" if declared == "cumulative" else "final"


@dataclass(frozen=True)
class ComparedRun:
    """One run in a comparison of strategies: the strategy's label, the seed and the run's result."""

    label: str
    seed: int
    outcome: RunResult
    on_validation: bool = field(default=False, kw_only=True)
    """Whether this is a tuning trial, whose `test_` metrics are measured on held-out training data."""


@dataclass(frozen=True)
class StrategyMetricSummary:
    """One strategy's result for one metric: the mean over seeds, and the paired difference to the baseline, if any."""

    interval: ConfidenceInterval
    difference: PairedDifference | None = None
    p_holm: float = nan


@dataclass(frozen=True)
class ComparisonStatistics:
    """The numbers that the views read. The public `Comparison` describes the fields, and can show itself."""

    name: str
    folder: Path
    strategies: Mapping[str, Any]
    baseline: str
    seeds: tuple[int, ...]
    entries: tuple[ComparedRun, ...]
    requested_target: TargetMetricValue | None = None
    last: int = 1
    difference_notes: Mapping[str, str] = field(default_factory=dict)
    extra_metrics: tuple[str, ...] = ()
    tuning: GridSearchResults | None = None
    paper_names: Mapping[str, str] = field(default_factory=dict)
    styles: Mapping[str, int] = field(default_factory=dict)
    simultaneous: bool = field(default=False, kw_only=True)
    _requested_metric: str | None = field(default=None, kw_only=True)

    def _read_own_runs(self) -> list[RunRow] | None:
        """Describe the runs as they were planned. Return None if a card's records stand in for some."""
        if any(entry.outcome.curves is not None for entry in self.entries):
            return None
        rows: list[RunRow] = []
        # Writing the study's files has read its plan, before a later study could change it.
        for entry, run in zip(self.entries, self._results.runs.runs, strict=True):
            rows.append(PlannedRow(**vars(read_own_run(entry.outcome)), entry=run.entry, position=run.position))
        return rows

    @cached_property
    def _main(self) -> ComparisonMetric | None:
        """The main metric. If the runs have no score, it is the first that they have."""
        name = self._requested_metric or choose_main_metric(
            (entry.outcome.summary for entry in self.entries), self._results.runs.metrics
        )
        return min(self.measures, key=lambda one: (one.metric != name, one.reduction != "final"), default=None)

    @property
    def _main_first(self) -> list[ComparisonMetric]:
        return sorted(self.measures, key=lambda measure: measure != self._main)

    @property
    def difference_level(self) -> float:
        """The confidence of each difference's interval."""
        return compute_level(len(self.labels) - 1 if self.simultaneous else 1)

    @property
    def labels(self) -> list[str]:
        """The labels of the compared strategies, such as `fedstale:beta=0.3`, in the order given."""
        return list(self.strategies)

    @property
    def failed(self) -> list[ComparedRun]:
        """The runs of the strategy comparison that failed or diverged."""
        return [entry for entry in self.entries if entry.outcome.exit_code]

    @property
    def rerun_reasons(self) -> tuple[str, ...]:
        """The reasons why the comparison retrained runs already in its output folder, such as a changed input file."""
        return tuple(dict.fromkeys(entry.outcome.rerun_reason for entry in self.entries if entry.outcome.rerun_reason))

    @property
    def exit_code(self) -> int:
        """The process exit code for a strategy comparison: 0 if all runs succeeded, otherwise their highest code."""
        return max((entry.outcome.exit_code for entry in self.entries), default=0)

    @cached_property
    def _results(self) -> Results:
        runs = RunSet(None, [_describe_compared_run(entry) for entry in self.entries])
        by_entry = {(entry.label, entry.seed): run for entry, run in zip(self.entries, runs.runs, strict=True)}
        for entry, run in zip(self.entries, runs.runs, strict=True):
            for metric, (rounds, values) in (entry.outcome.curves or {}).items():
                runs.add_curves({(run.row.run, metric): (np.array(rounds, np.int64), np.array(values, np.float64))})
        groups = {label: [run for (own, _), run in by_entry.items() if own == label] for label in self.labels}
        return Results(runs, groups, self.baseline, self.last, described=self._describe_methods())

    def _describe_methods(self) -> dict[str, Method]:
        names = {label: self.paper_names.get(label, label) for label in self.labels}
        styles = assign_styles(names.values(), self.styles)
        methods = {}
        begun = {entry.label for entry in self.entries if entry.outcome.status != NOT_RUN}
        for label, name in names.items():
            preparation = describe_preparation(label, self.strategies[label], self.tuning)
            known = preparation if label in begun or preparation.trials else None
            conditions = self.difference_notes.get(label, "")
            methods[label] = Method(name, styles[name], known, conditions, get_margin(self.tuning, label))
        return methods

    def _pair(self, measure: ComparisonMetric) -> Paired:
        values = {label: dict(zip(self.seeds, self.values(measure, label), strict=True)) for label in self.labels}
        paired = self._results.pair(
            measure.metric, values, measure.better_direction, is_final=measure.reduction == "final"
        )
        return replace(paired, level=self.difference_level, family=len(self.labels) - 1)

    def series(self, metric: str, label: str) -> list[tuple[Any, Any]]:
        """Return one strategy's curves of a metric, as a (rounds, values) pair for each seed.

        Failed runs are left out, unless all runs of the strategy failed. An unknown label has no curves.
        """
        if label not in self._results.drawn:
            return []
        curves = self._results.read_curves(metric, label, drawn=True)
        return [curves[seed] for seed in self.seeds if seed in curves]

    @cached_property
    def runs_missing_from_database(self) -> list[ComparedRun]:
        """The runs that have no event log, and are missing from the results database.

        Their metrics are read from rounds.csv, which lacks round 0 and the estimates of bias and variance.
        """
        curves = self._results.runs.read_curves(MAIN_METRICS)
        with_round_zero = {run for (run, _), (rounds, _) in curves.items() if rounds[0] == 0}
        trained = (entry for entry in self.entries if entry.outcome.summary.get("rounds"))
        return [entry for entry in trained if entry.outcome.summary.get("run") not in with_round_zero]

    @cached_property
    def measures(self) -> list[ComparisonMetric]:
        """The metrics on which the strategies are compared, each with the way in which it scores a run."""
        measures = []
        for metric in self._results.list_table_metrics(self.extra_metrics):
            declaration = self._results.define(metric, self.extra_metrics)
            name = metric.removesuffix(".this") if is_shown(declaration, "table") else metric
            picklable = replace(declaration, of=None)
            measures.append(ComparisonMetric(name, metric, declaration.over_rounds == "mean", picklable))
        return measures

    def values(self, measure: ComparisonMetric, label: str) -> list[float]:
        """Return a strategy's final or mean value of a metric for each seed. The value is NaN if the run failed."""
        by_seed = self._results.read_values(measure.metric, label, measure.reduction)
        return [by_seed.get(seed, nan) for seed in self.seeds]

    def get_metric_values_at_round(self, metric: str, label: str, at: int | Literal["best"]) -> list[float]:
        """Return a strategy's value of a metric in one round, or its best value in any round, for each seed.

        The value is NaN for a run that failed or was not evaluated in that round.
        """
        higher = self._results.runs.catalog.higher_is_better(metric)
        by_seed = dict.fromkeys(self.seeds, nan)
        for seed, (rounds, values) in self._results.read_curves(metric, label).items():
            selected = values[(rounds > 0 if at == "best" else rounds == at) & np.isfinite(values)]
            if len(selected):
                by_seed[seed] = float(selected.max() if at == "best" and higher else selected.min())
        return list(by_seed.values())

    def count_evaluations_in_final_mean(self, measure: ComparisonMetric) -> int:
        """Return how many evaluations give a metric's final value: `last`, or fewer if a run has no more."""
        return self._results.count_averaged(measure.metric)

    @cached_property
    def summaries(self) -> dict[str, dict[str, StrategyMetricSummary]]:
        """Each strategy's mean and its difference to the baseline, by the name of the measure and by label."""
        by_measure = {}
        for measure in self.measures:
            paired = self._pair(measure)
            by_measure[measure.name] = {
                label: StrategyMetricSummary(interval, paired.differences.get(label), paired.p_holm.get(label, nan))
                for label, interval in paired.intervals.items()
            }
        return by_measure

    @cached_property
    def target(self) -> TargetMetricValue | None:
        """The value whose rounds the comparison reports: the user's target, or else one that fedsim chooses, or None.

        That lies 95% of the way from the initial value to the best final mean, in the first metric where no run meets
        it before training.
        """
        if self.requested_target is not None:
            main = "" if self._main is None else self._main.metric
            return replace(self.requested_target, metric=self.requested_target.metric or main)
        for measure in self._main_first:
            if measure.reduction != "final" or measure.better_direction is None:
                continue
            final_means = [summary.interval.mean for summary in self.summaries[measure.name].values()]
            final_means = [value for value in final_means if np.isfinite(value)]
            curves = [curve for label in self.labels for curve in self.series(measure.metric, label)]
            first = [values[0] for rounds, values in curves if rounds[0] == 0 or not self.runs_missing_from_database]
            if final_means and first and np.isfinite(first).all():
                higher = measure.better_direction == "higher"
                start = float(np.mean(first))
                improvement = (max(final_means) if higher else min(final_means)) - start
                level = start + 0.95 * improvement
                if improvement and (level > max(first) if higher else level < min(first)):
                    return TargetMetricValue(
                        measure.metric, round(level, 3 - floor(log10(abs(improvement)))), chosen=True
                    )
        return None

    @cached_property
    def rounds_to_target(self) -> dict[str, list[RoundsToTarget]]:
        """For each strategy and seed, the first round in which the metric reached the target value.

        A run that never reached the target is marked as `censored` at its last round. If such a run failed or stopped
        early, the last round in which any compared run was evaluated is used instead.
        """
        if self.target is None:
            return {}
        higher = self._results.runs.catalog.higher_is_better(self.target.metric)
        metric = self.target.metric
        curves = {
            label: {run.seed: curve for run in runs if (curve := self._results.read_curve(run, metric))}
            for label, runs in self._results.groups.items()
        }
        horizon = max((int(rounds[-1]) for runs in curves.values() for rounds, _ in runs.values()), default=0)
        ended_early = {
            (e.label, e.seed) for e in self.entries if e.outcome.exit_code or e.outcome.summary.get("gave_up")
        }
        by_label: dict[str, list[RoundsToTarget]] = {}
        for label in self.labels:
            series: Mapping[int, tuple[Any, Any]] = curves[label]
            for seed in self.seeds:
                is_finished = seed in self._results.counted[label]
                level = self.target.find_level(series.get(seed) if is_finished else None, self.last, higher=higher)
                first_round = rounds_to_target(*series.get(seed, ((), ())), level, higher_is_better=higher)
                is_cut_short = first_round.censored and ((label, seed) in ended_early or seed not in series)
                by_label.setdefault(label, []).append(
                    RoundsToTarget(horizon, censored=True) if is_cut_short else first_round
                )
        return by_label

    def compute_extra_rounds_to_target(self, label: str) -> PairedDifference:
        """Return how many more rounds than the baseline a strategy needs to reach the target value, paired by seed.

        The result is NaN if a run missed the target.
        """
        rounds = self.rounds_to_target
        return compute_extra_rounds_to_target(rounds[label], rounds[self.baseline], level=self.difference_level)

    def compute_log_rank_p_value(self, label: str) -> float:
        """Return the p-value of the log-rank test that a strategy and the baseline reach the target equally soon."""
        if not (self._is_target_measured(label) and self._is_target_measured(self.baseline)):
            return nan
        return log_rank_p_value(self._list_measured_rounds(label), self._list_measured_rounds(self.baseline))

    def _is_target_measured(self, label: str) -> bool:
        if self.target is None or not self._list_measured_rounds(label):
            return False
        return self._results.is_measured(self.target.metric, label)

    def _lacks_target_metric(self, label: str, seed: int) -> bool:
        """Return whether a run has ended without the target's metric, and so has not missed the target either."""
        run = self._results.counted[label].get(seed)
        if self.target is None or run is None or not run.succeeded or not run.row.summary.get("status"):
            return False
        return not self._results.read_curve(run, self.target.metric)

    def _list_measured_rounds(self, label: str) -> list[RoundsToTarget]:
        by_seed = zip(self.seeds, self.rounds_to_target[label], strict=True)
        return [rounds for seed, rounds in by_seed if not self._lacks_target_metric(label, seed)]

    @cached_property
    def table(self) -> pd.DataFrame:
        """A DataFrame with one row per strategy: each metric's mean, interval and paired difference to the baseline."""
        import pandas as pd

        rows = []
        for label in self.labels:
            failed = sum(entry.label == label for entry in self.failed)
            row: dict[str, Any] = {"strategy": label, "seeds": len(self.seeds), "failed": failed}
            for measure in self.measures:
                summary = self.summaries[measure.name][label]
                row |= summary.interval.as_columns(measure.name) | {f"{measure.name}_seeds": summary.interval.count}
                if summary.difference is not None:
                    row |= summary.difference.as_columns(f"{measure.name}_difference")
                    row[f"{measure.name}_p"] = summary.difference.p_value
                    row[f"{measure.name}_p_holm"] = summary.p_holm
            if self.target is not None:
                measured = self._list_measured_rounds(label)
                median = compute_median_rounds_to_target(measured or self.rounds_to_target[label])
                row["rounds_to_target"] = median.round if self._is_target_measured(label) else nan
                row["rounds_to_target_censored"] = median.censored
                row["reached"] = sum(not run.censored for run in measured) if measured else nan
                if label != self.baseline:
                    row |= self.compute_extra_rounds_to_target(label).as_columns("rounds_to_target_difference")
                    row["rounds_to_target_p_logrank"] = self.compute_log_rank_p_value(label)
            rows.append(row)
        frame = pd.DataFrame(rows).set_index("strategy")
        columns = sorted(map(str, frame.columns), key=self._comes_last)
        return frame[columns]

    def _list_marks(self, measure: ComparisonMetric, label: str) -> dict[str, str]:
        return self._results.runs.list_marks(measure.metric, self._results.counted[label].values())

    def _summarize_second_half(self, measure: ComparisonMetric, label: str) -> dict[str, Any]:
        """Return the field that comparison.json has for the variance of the closing table."""
        if not self._results.describe_averaging(measure.metric):
            return {}
        by_seed = self._results.read_late_variances(label)
        values = [by_seed.get(seed, nan) for seed in self.seeds]
        interval = asdict(compute_t_confidence_interval(values))
        return {"second_half": {"rounds": self._results.second_half, "interval": interval, "values": values}}

    @cached_property
    def _last_columns(self) -> dict[str, list[Any]]:
        """The further columns of the CSV files: marks such as `sampling_variance_unreliable`, and the second half."""
        columns: dict[str, list[Any]] = {}
        for measure in self.measures:
            for row, label in enumerate(self.labels):
                for mark, text in self._list_marks(measure, label).items():
                    columns.setdefault(f"{measure.name}_{mark}", [""] * len(self.labels))[row] = text
        for measure in self.measures:
            for label in self.labels:
                for name, part in self._summarize_second_half(measure, label).items():
                    columns.setdefault(f"{measure.name}_{name}", []).append(part["interval"]["mean"])
        return columns

    def _comes_last(self, column: str) -> int:
        """Return a sort key that puts epsilon, the variance and the update error last, where they move no column."""
        for position, metric in ((1, "dp_epsilon_mean"), (1, "dp_epsilon"), (2, SAMPLING_VARIANCE), (3, ERROR_RATIO)):
            if column.startswith(metric):
                is_moved = metric != SAMPLING_VARIANCE or self._results.describe_averaging(metric)
                return position if is_moved and metric not in self.extra_metrics else 0
        return 0

    def curves(self, metric: str, max_points: int = 100, band: str = "ci") -> dict[str, ConfidenceBand]:
        """Return each strategy's curve of `metric` as a mean over seeds with a confidence band.

        A curve has at most `max_points` points. `band` is `ci`, `sd`, `range` or `none`. The bands are clipped
        to the range of the metric.
        """
        bands = self._results.compute_bands(metric, band, max_points)
        if not bands:
            # Runs that are gone must not pass for runs without this metric.
            self._read_own_runs()
        return bands

    def format_strategy_label(self, label: str) -> str:
        """Return a strategy's label, with a note such as "[different data]" if it ran under other conditions."""
        return f"{label} [{self.difference_notes[label]}]" if label in self.difference_notes else label

    @property
    def _budget_metric(self) -> str:
        scores = (m.metric for m in self._main_first if m.better_direction and not m.is_mean_over_rounds)
        return (self.requested_target and self.requested_target.metric) or next(scores, "")


def _describe_compared_run(entry: ComparedRun) -> RunRow:
    outcome = entry.outcome
    summary: Summary = {"run": f"{entry.label}, seed {entry.seed}", **outcome.summary}
    scenario = outcome.recorded_scenario or read_scenario_text(outcome.folder)[0]
    row = describe_run(outcome.folder, summary, scenario)
    return replace(row, seed=entry.seed, status="failed" if outcome.exit_code else "completed")
