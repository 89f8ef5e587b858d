"""The result of comparing strategies: statistics paired over seeds, as tables and curves.

For each seed, all strategies share the data, the initial parameters and the participation schedule (common random
numbers). Differences within a seed are therefore due to the strategies alone. A run that fails or diverges is listed
and excluded from the means.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import asdict, dataclass, field, replace
from functools import cached_property
from html import escape
from math import floor, log10, nan
from pathlib import Path
from typing import TYPE_CHECKING, Any, ClassVar, Literal

import numpy as np

from fedsim.analysis.frames import COLUMNS, load_runs
from fedsim.analysis.results.confidence_bands import ConfidenceBand, choose_band
from fedsim.analysis.results.grouped import Results
from fedsim.analysis.results.paired_statistics import (
    CONFIDENCE_LEVEL,
    ConfidenceInterval,
    Paired,
    PairedDifference,
    RoundsToTarget,
    compute_extra_rounds_to_target,
    compute_median_rounds_to_target,
    log_rank_p_value,
    rounds_to_target,
)
from fedsim.analysis.results.preparation import Preparation, Preparations
from fedsim.analysis.results.run_set import RunSet
from fedsim.analysis.results.run_sources import describe_run
from fedsim.analysis.results.x_axis import TRAFFIC_METRICS, MetricSeries, plot_against_bytes_sent
from fedsim.analysis.run_result import NOT_RUN, RunResult
from fedsim.analysis.tuning import GridSearchResults
from fedsim.analysis.views.budgets import TrainingBudgetCurves
from fedsim.analysis.views.chart import ForestPlot, MetricSubplot, name_methods
from fedsim.analysis.views.clients import note_training_examples
from fedsim.analysis.views.table import (
    MEAN_HEADING,
    TextTable,
    build_final_values_caption,
    format_difference_with_interval,
    format_mean_with_interval,
    format_number,
    make_html_scrollable,
)
from fedsim.core.config.serialization import serialize_config_value
from fedsim.metrics.declarations import RANKED_ON_REQUEST, is_shown
from fedsim.metrics.measured.sampling import SAMPLING_VARIANCE
from fedsim.metrics.metric import Metric, MetricDirection, Reduction
from fedsim.metrics.registry import MAIN_METRICS, get_display_name, get_metric_or_placeholder, higher_is_better
from fedsim.metrics.validity import NOT_MEASURED
from fedsim.store.database import RunRow
from fedsim.system.terminal import escape_control_characters
from fedsim.system.versions import read_package_versions

if TYPE_CHECKING:
    import pandas as pd
    from matplotlib.figure import Figure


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
class TargetMetricValue:
    """A metric value that runs should reach, such as 90% accuracy.

    `chosen` is True if fedsim chose the value automatically, and False if the user gave it.
    """

    metric: str
    value: float
    chosen: bool = False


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
class Comparison:
    """The result of `fedsim.compare`: the runs of several strategies on the same seeds, and statistics on them.

    `table` has one row per strategy, `rounds` has every metric of every round, and `plot()` draws the curves.

    Attributes
    ----------
    name, folder : the name of the comparison and the folder with its files.
    strategies : the configuration of each strategy, by label.
    baseline : the label of the strategy that the others are compared with.
    seeds : the seeds. Every strategy ran once with each.
    entries : the runs, seed by seed.
    requested_target : the metric value that the user asked the runs to reach, if any.
    last : the number of evaluations at the end of a run that are averaged to give a metric's final value.
    difference_notes : by label, how a variant differs from the others in data, initial parameters or participants.
    extra_metrics : metrics to compare in addition to the default ones.
    tuning : the result of hyperparameter tuning, or None if nothing was tuned.
    paper_names, styles : the name in figures by label, and the curve style by that name.
    simultaneous : whether the intervals of a metric's differences have Bonferroni's correction.

    Examples
    --------
    ::

        comparison = fedsim.compare("scenario.yaml", ["fedavg", "fedstale"], seeds=5)
        comparison.table[["test_accuracy", "test_accuracy_p"]]
    """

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

    @property
    def difference_level(self) -> float:
        """The confidence of each difference's interval."""
        count = max(1, len(self.labels) - 1) if self.simultaneous else 1
        return 1 - (1 - CONFIDENCE_LEVEL) / count

    def format_strategy_label(self, label: str) -> str:
        """Return a strategy's label for result tables.

        A note such as "[different data]" is added if the strategy ran under other conditions than the other strategies.
        """
        return f"{label} [{self.difference_notes[label]}]" if label in self.difference_notes else label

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
    def rounds(self) -> pd.DataFrame:
        """A DataFrame of all metrics of all runs. Columns: label, run, name, strategy, seed, round, metric, value."""
        runs = {e.outcome.summary["run"]: e for e in self.entries if "run" in e.outcome.summary}
        frame = load_runs([entry.outcome for entry in runs.values()])
        return frame.assign(label=frame["run"].map({run: e.label for run, e in runs.items()}))[["label", *COLUMNS]]

    _stored_metric_curves: ClassVar[Mapping[tuple[str, str], Mapping[int, MetricSeries]]] = {}
    """The curves in a comparison that an earlier release pickled, by (metric, label) and seed."""

    @cached_property
    def _results(self) -> Results:
        runs = RunSet(None, [_describe_compared_run(entry) for entry in self.entries])
        by_entry = {(entry.label, entry.seed): run for entry, run in zip(self.entries, runs.runs, strict=True)}
        for (metric, label), curves in self._stored_metric_curves.items():
            runs.add_curves({(by_entry[label, seed].row.run, metric): curve for seed, curve in curves.items()})
        for entry, run in zip(self.entries, runs.runs, strict=True):
            for metric, (rounds, values) in (entry.outcome.curves or {}).items():
                runs.add_curves({(run.row.run, metric): (np.array(rounds, np.int64), np.array(values, np.float64))})
        groups = {label: [run for (own, _), run in by_entry.items() if own == label] for label in self.labels}
        return Results(runs, groups, self.baseline, self.last)

    def series(self, metric: str, label: str) -> list[tuple[Any, Any]]:
        """Return one strategy's curves of a metric, as a (rounds, values) pair for each seed.

        Failed runs are left out, unless all runs of the strategy failed. An unknown label has no curves.
        """
        if label not in self._results.drawn:
            return []
        curves = self._results.read_curves(metric, label, drawn=True)
        return [curves[seed] for seed in self.seeds if seed in curves]

    @cached_property
    def curves_by_time_and_updates(self) -> list[TrainingBudgetCurves]:
        """The main metric, such as test accuracy, as a function of simulated time and of the number of client updates.

        The list is empty unless all compared runs simulate time.
        """
        main = [
            measure.metric
            for measure in self.measures
            if measure.better_direction is not None and not measure.is_mean_over_rounds
        ][:1]
        main = main if self.requested_target is None else [self.requested_target.metric]
        return [curves for metric in main for curves in self._results.build_budget_curves(metric)]

    @cached_property
    def runs_missing_from_database(self) -> list[ComparedRun]:
        """The runs that are missing from the results database.

        Their metrics are read from rounds.csv, which lacks round 0 and the estimates of bias and variance.
        """
        curves = self._results.runs.read_curves(MAIN_METRICS)
        with_round_zero = {run for (run, _), (rounds, _) in curves.items() if rounds[0] == 0}
        trained = (entry for entry in self.entries if entry.outcome.summary.get("rounds"))
        return [entry for entry in trained if entry.outcome.summary.get("run") not in with_round_zero]

    @cached_property
    def measures(self) -> list[ComparisonMetric]:
        """The metrics on which the strategies are compared, such as test accuracy.

        Each entry also says whether a run is scored by the metric's final value or by its mean over all rounds.
        """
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
        by_seed = dict.fromkeys(self.seeds, nan)
        for seed, (rounds, values) in self._results.read_curves(metric, label).items():
            selected = values[(rounds > 0 if at == "best" else rounds == at) & np.isfinite(values)]
            if len(selected):
                by_seed[seed] = float(selected.max() if at == "best" and higher_is_better(metric) else selected.min())
        return list(by_seed.values())

    def count_evaluations_in_final_mean(self, measure: ComparisonMetric) -> int:
        """Return the number of evaluations at the end of a run that are averaged to give a metric's final value.

        The user sets this number with the option `last`. The result is smaller if a run has fewer evaluations.
        """
        curves = (curve for label in self.labels for curve in self._results.read_curves(measure.metric, label).values())
        return min([self.last, *(int((rounds > 0).sum()) for rounds, _ in curves)])

    @cached_property
    def summaries(self) -> dict[str, dict[str, StrategyMetricSummary]]:
        """The statistics of a comparison, for each metric and strategy.

        They are the mean over seeds, its confidence interval, the difference to the baseline strategy, and a p-value
        that is adjusted for multiple tests by Holm's method.
        """
        by_measure = {}
        for measure in self.measures:
            values = {label: dict(enumerate(self.values(measure, label))) for label in self.labels}
            paired = Paired(values, self.baseline, level=self.difference_level)
            by_measure[measure.name] = {
                label: StrategyMetricSummary(interval, paired.differences.get(label), paired.p_holm.get(label, nan))
                for label, interval in paired.intervals.items()
            }
        return by_measure

    @cached_property
    def target(self) -> TargetMetricValue | None:
        """The metric value, such as 90% accuracy, for which the comparison reports the rounds needed to reach it.

        This is the user's target if there is one, and otherwise it is chosen automatically. The automatic target lies
        95% of the way from the metric's initial value to the best strategy's final value, averaged over seeds. If a run
        already meets that target before training, the next metric is tried. The result is None if no metric gives a
        usable target.
        """
        if self.requested_target is not None:
            return self.requested_target
        for measure in self.measures:
            if measure.reduction != "final" or measure.better_direction is None:
                continue
            final_means = [summary.interval.mean for summary in self.summaries[measure.name].values()]
            final_means = [value for value in final_means if np.isfinite(value)]
            curves = [curve for label in self.labels for curve in self.series(measure.metric, label)]
            first = [values[0] for rounds, values in curves if rounds[0] == 0 or not self.runs_missing_from_database]
            if final_means and first and np.isfinite(first).all():
                higher, start = measure.better_direction == "higher", float(np.mean(first))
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
        higher, metric = higher_is_better(self.target.metric), self.target.metric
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
                first_round = rounds_to_target(*series.get(seed, ((), ())), self.target.value, higher_is_better=higher)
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
        return log_rank_p_value(self.rounds_to_target[label], self.rounds_to_target[self.baseline])

    def _is_target_measured(self, label: str) -> bool:
        return self.target is not None and self._results.is_measured(self.target.metric, label)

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
                row |= _build_confidence_interval_columns(measure.name, summary.interval) | {
                    f"{measure.name}_seeds": summary.interval.count
                }
                if summary.difference is not None:
                    row |= _build_confidence_interval_columns(f"{measure.name}_difference", summary.difference)
                    row[f"{measure.name}_p"] = summary.difference.p_value
                    row[f"{measure.name}_p_holm"] = summary.p_holm
            if self.target is not None:
                median = compute_median_rounds_to_target(self.rounds_to_target[label])
                row["rounds_to_target"] = median.round if self._is_target_measured(label) else nan
                row["rounds_to_target_censored"] = median.censored
                row["reached"] = sum(not run.censored for run in self.rounds_to_target[label])
                if label != self.baseline:
                    row |= _build_confidence_interval_columns(
                        "rounds_to_target_difference", self.compute_extra_rounds_to_target(label)
                    )
                    row["rounds_to_target_p_logrank"] = self.compute_log_rank_p_value(label)
            rows.append(row)
        frame = pd.DataFrame(rows).set_index("strategy")
        columns = sorted(map(str, frame.columns), key=self._comes_last)
        return frame[columns]

    def _comes_last(self, column: str) -> int:
        """Return a sort key that puts epsilon and then the sampling variance last, where they move no other column."""
        for position, metric in ((1, "dp_epsilon_mean"), (1, "dp_epsilon"), (2, SAMPLING_VARIANCE)):
            if column.startswith(metric):
                is_moved = metric != SAMPLING_VARIANCE or self._results.describe_averaging(metric)
                return position if is_moved and metric not in self.extra_metrics else 0
        return 0

    def curves(self, metric: str, max_points: int = 100, band: str = "ci") -> dict[str, ConfidenceBand]:
        """Return each strategy's curve of `metric` as a mean over seeds with a confidence band.

        A curve has at most `max_points` points. `band` is `ci`, `sd`, `range` or `none`. The bands are clipped
        to the range of the metric.
        """
        return self._results.compute_bands(metric, band, max_points)

    @cached_property
    def panels(self) -> list[MetricSubplot | ForestPlot]:
        """The subplots of the comparison's figure: accuracy, loss, paired differences, variance and client scores."""
        titles = {
            m.name: m for m in self.measures if any(self._results.is_measured(m.metric, label) for label in self.labels)
        }
        accuracies = [name for name in titles if higher_is_better(name)]
        if any(name.startswith("personal_") for name in accuracies):  # The per-client plots show the others.
            accuracies = [name for name in accuracies if name.startswith("test_") or name.endswith("_mean")]
        first = accuracies or [name for name in titles if name == "distance"]
        others = [name for name in ("test_loss", "node_loss_mean", "consensus_distance") if name in titles]
        has_estimate = SAMPLING_VARIANCE in titles and self._results.describe_averaging(SAMPLING_VARIANCE)
        variances = [SAMPLING_VARIANCE, "objective_tv"] if has_estimate else ["update_variance"]
        variances = [name for name in (*variances, "probe_variance") if name in titles]
        shown = [titles[name] for name in (*first, *others, *variances)]
        band = choose_band(len(self.seeds))
        panels: list[MetricSubplot | ForestPlot] = [
            MetricSubplot(
                ", ".join(filter(None, (m.title, self._results.describe_averaging(m.metric)))),
                self.curves(m.metric, band=band),
                m.metric,
                target=self._get_target_value_of_metric(m),
            )
            for m in shown
        ]
        for name in (first or others)[:1]:
            rows = {label: s.difference for label, s in self.summaries[name].items() if s.difference is not None}
            if any(difference.count for difference in rows.values()):
                panels.insert(2, ForestPlot(f"{titles[name].title}: paired difference to {self.baseline}", rows))
            sent = {
                label: next(filter(None, (self.series(m, label) for m in TRAFFIC_METRICS)), []) for label in self.labels
            }
            bytes_panel = plot_against_bytes_sent(panels[0], sent) if isinstance(panels[0], MetricSubplot) else None
            panels += [] if bytes_panel is None else [bytes_panel]
        return self._results.add_feature_panels(panels, self.curves_by_time_and_updates, band)

    def plot(self) -> Figure:
        """Return a matplotlib figure of each strategy's learning curves and paired differences to the baseline."""
        from fedsim.analysis.notebook import plot

        return plot(self.name, name_methods(self.panels, self.paper_names, self.styles))

    def __repr__(self) -> str:
        return f"Comparison({self.name}: {', '.join(self.labels)}; {len(self.seeds)} seeds; {self.folder})"

    def _repr_html_(self) -> str:
        return render_comparison_html(self)

    def _get_target_value_of_metric(self, measure: ComparisonMetric) -> float | None:
        return self.target.value if self.target is not None and self.target.metric == measure.metric else None

    def as_json(self) -> dict[str, Any]:
        """Return the results of a strategy comparison as a dict for comparison.json.

        The dict includes each run's values, so the statistics can be recomputed.
        """
        strategies = []
        for label, rule in self.strategies.items():
            runs = [
                {
                    "seed": e.seed,
                    "folder": str(e.outcome.folder),
                    "status": e.outcome.status,
                    "exit_code": e.outcome.exit_code,
                    "error": e.outcome.error,
                    **{k: e.outcome.summary.get(k) for k in ("run", "scenario_hash", "schedule_hash", "params_sha256")},
                }
                for e in self.entries
                if e.label == label
            ]
            measures = {
                measure.name: asdict(self.summaries[measure.name][label]) | {"values": self.values(measure, label)}
                for measure in self.measures
            }
            strategy: dict[str, Any] = {
                "label": label,
                **({"mark": self.difference_notes[label]} if label in self.difference_notes else {}),
                "options": serialize_config_value(rule),
                "measures": measures,
                "runs": runs,
            }
            if self.target is not None:
                # Release 0.2 called the evaluation interval `apart`.
                strategy["rounds_to_target"] = [
                    asdict(run) | {"apart": run.evaluation_interval} for run in self.rounds_to_target[label]
                ]
            strategies.append(strategy)
        header = {
            "name": self.name,
            "baseline": self.baseline,
            "seeds": self.seeds,
            "level": CONFIDENCE_LEVEL,
            "difference_level": self.difference_level,
            "last": self.last,
        }
        target = None if self.target is None else asdict(self.target)
        tuning = {} if self.tuning is None else {"tuning": self.tuning.as_json()}
        return {**header, "target": target, **tuning, "strategies": strategies, "versions": read_package_versions()}

    if TYPE_CHECKING:  # Names of release 0.2.
        anew = rerun_reasons
        lost = runs_missing_from_database
        averaged = count_evaluations_in_final_mean
        shown = format_strategy_label
        reached_p = compute_log_rank_p_value
        also: tuple[str, ...] = extra_metrics
        asked: TargetMetricValue | None = requested_target
        reached = rounds_to_target
        marks: Mapping[str, str] = difference_notes
        saved = compute_extra_rounds_to_target


def _describe_compared_run(entry: ComparedRun) -> RunRow:
    outcome = entry.outcome
    row = describe_run(outcome.folder, {"run": f"{entry.label}, seed {entry.seed}", **outcome.summary})
    return replace(row, seed=entry.seed, status="failed" if outcome.exit_code else "completed")


def _build_confidence_interval_columns(name: str, interval: ConfidenceInterval) -> dict[str, float]:
    return {name: interval.mean, f"{name}_low": interval.low, f"{name}_high": interval.high}


def build_comparison_tables(comparison: Comparison, *, trials: bool = True) -> list[TextTable]:
    """Return the text tables of a strategy comparison: a fixed grid's trials, each metric, and rounds to the target."""
    tuning = comparison.tuning
    result = [tuning.as_table()] if trials and tuning is not None and tuning.budget is None else []
    measures = sorted(comparison.measures, key=lambda measure: measure.metric in RANKED_ON_REQUEST)
    result += [_build_metric_table(comparison, measure) for measure in measures]
    result += comparison._results.build_feature_tables()
    result += [] if comparison.target is None else [_build_rounds_to_target_table(comparison)]
    return result + [table for _, table in list_time_and_update_count_tables(comparison)]


def list_time_and_update_count_tables(comparison: Comparison) -> list[tuple[str, TextTable]]:
    """Return (metric, table) pairs that compare strategies by simulated time and by number of client updates.

    The tables give the metric after equal time or equally many updates, and the time or updates needed for the target.
    """
    tables, target = [], comparison.target
    for curves in comparison.curves_by_time_and_updates:
        tables.append((curves.metric, curves.tabulate_at_equal_budget(comparison.baseline)))
        if target is not None and target.metric == curves.metric:
            tables.append((curves.metric, curves.tabulate_cost_to_target(comparison.baseline, target.value)))
    return tables


def build_failed_or_empty_runs_table(comparison: Comparison) -> TextTable | None:
    """Return a table of the runs that failed, stopped learning or are missing from the database, or None."""
    rows = [(e.label, str(e.seed), f"{e.outcome.status}: {e.outcome.error}") for e in comparison.failed]
    empty = ((e, e.outcome.summary.get("empty") or e.outcome.summary.get("unchanged")) for e in comparison.entries)
    rows += [(entry.label, str(entry.seed), str(reason)) for entry, reason in empty if reason]
    missing_note = "missing from the results database, so probes and round 0 are unavailable; rerun it with --overwrite"
    rows += [(entry.label, str(entry.seed), missing_note) for entry in comparison.runs_missing_from_database]
    return TextTable("Runs with problems", ("", "seed", ""), tuple(rows)) if rows else None


def name_difference(comparison: Comparison) -> str:
    """Return the heading of a column of paired differences."""
    return f"difference to {comparison.baseline}" + " (simultaneous)" * comparison.simultaneous


def _build_metric_table(comparison: Comparison, measure: ComparisonMetric) -> TextTable:
    results, metric = comparison._results, measure.metric
    period = build_final_values_caption(comparison.last, comparison.count_evaluations_in_final_mean(measure))
    if measure.reduction != "final":
        period = results.describe_mean(metric) if measure.is_mean_over_rounds else "the whole run"
    summaries, seeds = comparison.summaries[measure.name], len(comparison.seeds)
    has_missing_seeds = any(summary.interval.count < seeds for summary in summaries.values())
    is_tested = results.is_tested(metric, comparison.extra_metrics)
    rows = []
    for label in comparison.labels:
        summary = summaries[label]
        cells = [comparison.format_strategy_label(label), format_mean_with_interval(summary.interval, metric)]
        cells += [f"{summary.interval.count}/{seeds}"] if has_missing_seeds else []
        if is_tested and summary.difference is None:
            cells += ["baseline", "", ""]
        elif is_tested and summary.difference is not None:
            cells += [
                format_difference_with_interval(summary.difference, metric),
                _format_p_value(summary.difference),
                format_number(summary.p_holm, ".2g"),
            ]
        rows.append(tuple(cells))
    header = ["", MEAN_HEADING, *["seeds"] * has_missing_seeds]
    header += [name_difference(comparison), "p", "p (Holm)"] if is_tested else []
    note = note_training_examples(metric, (entry.outcome.summary for entry in comparison.entries))
    direction = f"; {measure.better_direction} is better" if measure.better_direction else ""
    title = f"{measure.title}{note} ({period}{direction if is_tested else '; not ranked'})"
    return TextTable(title, tuple(header), tuple(rows), tuple(results.list_notes(metric)))


def _build_rounds_to_target_table(comparison: Comparison) -> TextTable:
    assert comparison.target is not None, "the comparison has no target"
    target, rows = comparison.target, []
    sign = "at least" if higher_is_better(target.metric) else "at most"
    remarks = "; 95 % of the best strategy's improvement" if target.chosen else ""
    for label in comparison.labels:
        reached = comparison.rounds_to_target[label]
        count = sum(not run.censored for run in reached)
        cells = [
            comparison.format_strategy_label(label),
            str(compute_median_rounds_to_target(reached)),
            f"{count}/{len(reached)}",
        ]
        if not comparison._is_target_measured(label):
            cells[1:] = [NOT_MEASURED, "–"]
        if label == comparison.baseline:
            cells += ["baseline", ""]
        else:
            cells += [
                format_difference_with_interval(comparison.compute_extra_rounds_to_target(label)),
                format_number(comparison.compute_log_rank_p_value(label), ".2g"),
            ]
        rows.append(tuple(cells))
    header = ("", "median", "reached", name_difference(comparison), "p (log-rank)")
    note = " (>: not reached by this round; –: undefined because a run missed the target)"
    all_runs = [run for runs in comparison.rounds_to_target.values() for run in runs]
    censored, resolution = any(run.censored for run in all_runs), max(run.evaluation_interval for run in all_runs)
    remarks += f"; known to within {resolution} rounds" if resolution > 1 else ""
    name = get_display_name(target.metric)
    title = f"rounds until {name} is {sign} {target.value:.10g}{remarks}{note if censored else ''}"
    return TextTable(title, header, tuple(rows))


def _format_p_value(difference: PairedDifference) -> str:
    return "<1e-16" if difference.p_value < 1e-16 else format_number(difference.p_value, ".2g")


def render_comparison_html(comparison: Comparison) -> str:
    """Return the result tables and the failed runs of a strategy comparison as HTML for a notebook."""
    body = "".join(table.as_html() for table in build_comparison_tables(comparison))
    prepared = list_preparations({"": comparison})
    body += "" if prepared.table is None else prepared.table.as_html()
    body += "".join(f"<p>{escape(note)}</p>" for note in prepared.notes)
    failures = [f"{entry.label}, seed {entry.seed}: {entry.outcome.error}" for entry in comparison.failed]
    name, folder = escape(comparison.name), escape(str(comparison.folder))
    title = f"<p><b>{name}</b>, {len(comparison.seeds)} seeds, in <code>{folder}</code></p>"
    return make_html_scrollable(
        escape_control_characters(title + body + "".join(f"<p>{escape(line)}</p>" for line in failures))
    )


def list_preparations(comparisons: Mapping[str, Comparison]) -> Preparations:
    """Return how each method was prepared, given the comparisons by setting. Methods that did not run are left out."""
    methods = {}
    for setting, comparison in comparisons.items():
        for label, strategy in comparison.strategies.items():
            has_run = any(entry.label == label and entry.outcome.status != NOT_RUN for entry in comparison.entries)
            if has_run or (comparison.tuning is not None and label in comparison.tuning.best_settings_by_method):
                methods[label, setting] = Preparation.of(label, strategy, comparison.tuning)
    return Preparations(methods)
