"""The result of comparing strategies: statistics paired over seeds, as tables and curves.

For each seed, all strategies share the data, the initial parameters and the participation schedule (common random
numbers). Differences within a seed are therefore due to the strategies alone. A run that fails or diverges is listed
and excluded from the means.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field
from functools import cached_property
from html import escape
from math import floor, log10, nan
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal

import numpy as np

from fedsim.analysis.bands import ConfidenceBand, compute_band
from fedsim.analysis.budgets import SOURCES, BudgetCurves, arrange_panels, place_on_budgets
from fedsim.analysis.curves.x_axis import SENT, Measured, plot_against_bytes
from fedsim.analysis.figures import ForestPlot, Panel
from fedsim.analysis.frames import COLUMNS, load_runs
from fedsim.analysis.outcome import RunResult
from fedsim.analysis.paired import (
    LEVEL,
    ConfidenceInterval,
    PairedDifference,
    RoundsToTarget,
    adjust_by_holm,
    compute_median_rounds,
    compute_rounds_difference,
    log_rank,
    paired_difference,
    rounds_to_target,
    t_interval,
)
from fedsim.analysis.per_client import (
    build_client_panels,
    find_stand_in,
    put_personal_first,
    read_final_scores,
    scores_untrained,
)
from fedsim.analysis.staleness import build_staleness_panels
from fedsim.analysis.tables import (
    TextTable,
    describe_final_values,
    format_difference,
    format_number,
    format_with_interval,
    make_scrollable,
)
from fedsim.analysis.tuned import Tuning
from fedsim.core.config.plain import plain_value
from fedsim.metrics.metric import Better
from fedsim.metrics.registry import (
    describe_direction,
    get_display_name,
    get_metric_bounds,
    get_metric_or_placeholder,
    higher_is_better,
    select_task_metrics,
)
from fedsim.system.terminal import escape_control_characters
from fedsim.system.versions import read_versions

if TYPE_CHECKING:
    import pandas as pd
    from matplotlib.figure import Figure


@dataclass(frozen=True)
class Measure:
    """A metric reduced to one number per run: its mean over rounds if `per_round`, otherwise its final value."""

    name: str
    metric: str
    per_round: bool = False

    @property
    def title(self) -> str:
        """The display name of the metric."""
        return get_display_name(self.metric)

    @property
    def better(self) -> Better | None:
        """Whether "higher" or "lower" values are better, or None if neither is."""
        return get_metric_or_placeholder(self.metric).better


LAST = ("test_accuracy", "node_accuracy_mean", "test_loss", "node_loss_mean", "distance", "consensus_distance")
OVER_ROUNDS = ("update_variance", "probe_variance", "probe_bias2", "probe_variance_exact", "probe_bias2_exact")
"""Metrics that are averaged over rounds, with any tag."""
MEASURES = (
    *(Measure(metric, metric) for metric in LAST),
    Measure("update_variance", "update_variance", per_round=True),
    Measure("probe_variance", "probe_variance.this", per_round=True),
    Measure("probe_bias2", "probe_bias2.this", per_round=True),
    Measure("objective_tv", "objective_tv"),
)


@dataclass(frozen=True)
class Target:
    """A target value of a metric. `chosen` is True if fedsim chose it automatically."""

    metric: str
    value: float
    chosen: bool = False


@dataclass(frozen=True)
class ComparedRun:
    """One run of a comparison."""

    label: str
    seed: int
    outcome: RunResult


@dataclass(frozen=True)
class MeasureSummary:
    """One strategy's result for one metric: the mean over seeds, and the paired difference to the baseline, if any."""

    interval: ConfidenceInterval
    difference: PairedDifference | None = None
    p_holm: float = nan


@dataclass(frozen=True)
class Comparison:
    """The result of `fedsim.compare`.

    `table` has one row per strategy, `rounds` has every metric of every round, and `plot()` draws the curves.

    Attributes
    ----------
    name, folder : the name of the comparison and the folder with its files.
    strategies : the configuration of each strategy, by label.
    baseline : the label of the strategy that the others are compared with.
    seeds : the seeds. Every strategy ran once with each.
    entries : the runs, seed by seed.
    asked : the target that the user gave, if any.
    last : final values are means over this many last evaluations.
    marks : by label, what a strategy does not share with the others: data, initial parameters or participation.
    also : additional metrics to compare.
    tuning : the result of hyperparameter tuning, or None if nothing was tuned.
    """

    name: str
    folder: Path
    strategies: Mapping[str, Any]
    baseline: str
    seeds: tuple[int, ...]
    entries: tuple[ComparedRun, ...]
    asked: Target | None = None
    last: int = 1
    marks: Mapping[str, str] = field(default_factory=dict)
    also: tuple[str, ...] = ()
    tuning: Tuning | None = None

    def shown(self, label: str) -> str:
        """Return a strategy's name for tables: its label, plus a note on what it does not share with the others."""
        return f"{label} [{self.marks[label]}]" if label in self.marks else label

    @property
    def labels(self) -> list[str]:
        """The labels of the strategies, in the order given."""
        return list(self.strategies)

    @property
    def failed(self) -> list[ComparedRun]:
        """The runs that did not finish."""
        return [entry for entry in self.entries if entry.outcome.exit_code]

    @property
    def anew(self) -> tuple[str, ...]:
        """Descriptions of the input changes that caused existing runs to be trained again."""
        return tuple(dict.fromkeys(entry.outcome.anew for entry in self.entries if entry.outcome.anew))

    @property
    def exit_code(self) -> int:
        """0 if all runs succeeded, otherwise the highest exit code."""
        return max((entry.outcome.exit_code for entry in self.entries), default=0)

    @cached_property
    def rounds(self) -> pd.DataFrame:
        """A frame with every metric of every run. Columns: label, run, name, strategy, seed, round, metric, value."""
        return self._read_frame(None)

    def _read_frame(self, metrics: Sequence[str] | None) -> pd.DataFrame:
        runs = {e.outcome.summary["run"]: e for e in self.entries if "run" in e.outcome.summary}
        frame = load_runs([entry.outcome for entry in runs.values()], metrics)
        return frame.assign(label=frame["run"].map({run: e.label for run, e in runs.items()}))[["label", *COLUMNS]]

    @cached_property
    def _stored_series(self) -> dict[tuple[str, str], dict[int, tuple[Any, Any]]]:
        """The stored (rounds, values) series that the comparison needs, by (metric, label) and then by seed."""
        wanted = {*SENT, *SOURCES, *(one.metric for one in self._candidate_measures)} | (
            {self.asked.metric} if self.asked else set()
        )
        found: dict[tuple[str, str], dict[int, tuple[Any, Any]]] = {}
        frame = self._read_frame(sorted({*wanted, *map(find_stand_in, wanted)}))
        for key, rows in frame.sort_values("round").groupby(["metric", "label", "seed"], sort=False):
            metric, label, seed = map(str, key)
            found.setdefault((metric, label), {})[int(seed)] = (rows["round"].to_numpy(), rows["value"].to_numpy())
        return found

    @cached_property
    def _series(self) -> dict[tuple[str, str], dict[int, tuple[Any, Any]]]:
        """The stored series, adjusted so that runs with and without personal models can be compared."""
        found, wanted = dict(self._stored_series), {metric for metric, _ in self._stored_series}
        for metric in wanted:
            for label in self.labels:
                # Without personal models, each client's model is the global one.
                if (metric, label) not in found and (find_stand_in(metric), label) in found:
                    found[metric, label] = found[find_stand_in(metric), label]
        untrained = {(m, e.label) for e in self.entries for m in wanted if scores_untrained(m, e.outcome.summary)}
        return {key: seeds for key, seeds in found.items() if key not in untrained}

    def series(self, metric: str, label: str) -> list[tuple[Any, Any]]:
        """Return a strategy's (rounds, values) for each seed. Failed runs are excluded unless all runs failed."""
        return list((self._read_completed(metric, label) or self._series.get((metric, label), {})).values())

    def _read_completed(self, metric: str, label: str) -> dict[int, Measured]:
        failed = {entry.seed for entry in self.failed if entry.label == label}
        return {seed: one for seed, one in self._series.get((metric, label), {}).items() if seed not in failed}

    @cached_property
    def budgets(self) -> list[BudgetCurves]:
        """The main metric against simulated time and client updates. Empty unless all runs simulate time."""
        main = [one.metric for one in self.measures if one.better is not None and not one.per_round][:1]
        main = main if self.asked is None else [self.asked.metric]
        return [found for metric in main for found in place_on_budgets(metric, self.labels, self._read_completed)]

    @cached_property
    def lost(self) -> list[ComparedRun]:
        """The runs that are missing from their store. They lack probes and round 0, which are not in rounds.csv."""
        begun = {
            (label, seed)
            for (_, label), found in self._stored_series.items()
            for seed, (rounds, _) in found.items()
            if rounds[0] == 0
        }
        trained = (entry for entry in self.entries if entry.outcome.summary.get("rounds"))
        return [entry for entry in trained if (entry.label, entry.seed) not in begun]

    @cached_property
    def measures(self) -> list[Measure]:
        """The compared metrics that these runs report, each with its reduction to one number per run."""
        reported = {metric for metric, _ in self._series}
        return [measure for measure in self._candidate_measures if measure.metric in reported]

    @cached_property
    def _candidate_measures(self) -> list[Measure]:
        """All candidate measures: accuracy, then the task's metrics and those in `also`, then the other defaults."""
        task_metrics = select_task_metrics(name for entry in self.entries for name in entry.outcome.final)
        more = [name for name in self.also if name not in {*task_metrics, *(m.name for m in MEASURES)}]
        named = [Measure(name, name, name.partition(".")[0] in OVER_ROUNDS) for name in (*task_metrics, *more)]
        measures = {measure.metric: measure for measure in (*MEASURES[:1], *named, *MEASURES[1:])}
        return [measures[metric] for metric in put_personal_first(measures)]

    def values(self, measure: Measure, label: str) -> list[float]:
        """Return a strategy's final or mean value of a metric for each seed. The value is NaN if the run failed."""
        series = self._read_completed(measure.metric, label)
        return [self._reduce_series(measure, *series[seed]) if seed in series else nan for seed in self.seeds]

    def values_at(self, metric: str, label: str, at: int | Literal["best"]) -> list[float]:
        """Return a strategy's value of a metric in one round, or its best value in any round, for each seed.

        The value is NaN for a run that failed or was not evaluated in that round.
        """
        found = dict.fromkeys(self.seeds, nan)
        for seed, (rounds, values) in self._read_completed(metric, label).items():
            kept = values[(rounds > 0 if at == "best" else rounds == at) & np.isfinite(values)]
            if len(kept):
                found[seed] = float(kept.max() if at == "best" and higher_is_better(metric) else kept.min())
        return list(found.values())

    def _reduce_series(self, measure: Measure, rounds: Any, values: Any) -> float:
        if measure.name == "objective_tv":
            return float(values[-1])  # This metric is cumulative, so its last value covers the whole run.
        trained = values[rounds > 0]  # Round 0 is the untrained model.
        kept = trained if measure.per_round else trained[-self.last :]
        return float(np.mean(kept)) if len(kept) else nan

    def averaged(self, measure: Measure) -> int:
        """Return how many evaluations a final value averages: `last`, or fewer if a run has fewer evaluations."""
        ended = ((self._series.get((measure.metric, e.label), {}), e) for e in self.entries if not e.outcome.exit_code)
        return min([self.last, *(int((found[e.seed][0] > 0).sum()) for found, e in ended if e.seed in found)])

    @cached_property
    def summaries(self) -> dict[str, dict[str, MeasureSummary]]:
        """The statistics by metric and strategy: mean, interval, difference to the baseline, Holm-adjusted p-value."""
        found = {}
        for measure in self.measures:
            values = {label: self.values(measure, label) for label in self.labels}
            others = [label for label in self.labels if label != self.baseline]
            differences = {label: paired_difference(values[label], values[self.baseline]) for label in others}
            adjusted = dict(zip(others, adjust_by_holm([differences[label].p_value for label in others]), strict=True))
            found[measure.name] = {
                label: MeasureSummary(t_interval(values[label]), differences.get(label), adjusted.get(label, nan))
                for label in self.labels
            }
        return found

    @cached_property
    def target(self) -> Target | None:
        """The target for rounds-to-target: the requested one, or one chosen automatically.

        The automatic target lies 95% of the way from the initial value to the best final mean. A metric is skipped if a
        run already starts at that level. The result is None if no metric qualifies.
        """
        if self.asked is not None:
            return self.asked
        for measure in self.measures:
            if measure.per_round or measure.name == "objective_tv" or measure.better is None:
                continue
            ends = [summary.interval.mean for summary in self.summaries[measure.name].values()]
            ends = [value for value in ends if np.isfinite(value)]
            begun = [one for label in self.labels for one in self.series(measure.metric, label)]
            first = [values[0] for rounds, values in begun if rounds[0] == 0 or not self.lost]
            if ends and first and np.isfinite(first).all():
                higher, start = measure.better == "higher", float(np.mean(first))
                way = (max(ends) if higher else min(ends)) - start
                level = start + 0.95 * way
                if way and (level > max(first) if higher else level < min(first)):
                    return Target(measure.metric, round(level, 3 - floor(log10(abs(way)))), chosen=True)
        return None

    @cached_property
    def reached(self) -> dict[str, list[RoundsToTarget]]:
        """By label, the round in which each seed reached the target. The round is censored if the seed never did.

        A run that failed or gave up before the target is censored at the last round in which any run was evaluated.
        """
        if self.target is None:
            return {}
        higher, metric = higher_is_better(self.target.metric), self.target.metric
        measured = (runs for (name, _), runs in self._series.items() if name == metric)
        horizon = max((int(rounds[-1]) for runs in measured for rounds, _ in runs.values()), default=0)
        never = {(e.label, e.seed) for e in self.entries if e.outcome.exit_code or e.outcome.summary.get("gave_up")}
        found: dict[str, list[RoundsToTarget]] = {}
        for label in self.labels:
            series = self._series.get((metric, label), {})
            for seed in self.seeds:
                one = rounds_to_target(*series.get(seed, ((), ())), self.target.value, higher=higher)
                lost = one.censored and ((label, seed) in never or seed not in series)
                found.setdefault(label, []).append(RoundsToTarget(horizon, censored=True) if lost else one)
        return found

    def saved(self, label: str) -> PairedDifference:
        """Return the rounds that a strategy needs to reach the target, minus those of the baseline, paired by seed.

        The result is NaN if a run missed the target.
        """
        return compute_rounds_difference(self.reached[label], self.reached[self.baseline])

    def reached_p(self, label: str) -> float:
        """Return the p-value of the log-rank test that a strategy and the baseline reach the target equally soon."""
        return log_rank(self.reached[label], self.reached[self.baseline])

    @cached_property
    def table(self) -> pd.DataFrame:
        """One row for each strategy: every measure with its interval and its paired difference to the baseline."""
        import pandas as pd

        rows = []
        for label in self.labels:
            failed = sum(entry.label == label for entry in self.failed)
            row: dict[str, Any] = {"strategy": label, "seeds": len(self.seeds), "failed": failed}
            for measure in self.measures:
                summary = self.summaries[measure.name][label]
                row |= _build_interval_columns(measure.name, summary.interval) | {
                    f"{measure.name}_seeds": summary.interval.count
                }
                if summary.difference is not None:
                    row |= _build_interval_columns(f"{measure.name}_difference", summary.difference)
                    row[f"{measure.name}_p"] = summary.difference.p_value
                    row[f"{measure.name}_p_holm"] = summary.p_holm
            if self.target is not None:
                median = compute_median_rounds(self.reached[label])
                row["rounds_to_target"] = median.round
                row["rounds_to_target_censored"] = median.censored
                row["reached"] = sum(not one.censored for one in self.reached[label])
                if label != self.baseline:
                    row |= _build_interval_columns("rounds_to_target_difference", self.saved(label))
                    row["rounds_to_target_p_logrank"] = self.reached_p(label)
            rows.append(row)
        return pd.DataFrame(rows).set_index("strategy")

    def curves(self, metric: str, places: int = 100) -> dict[str, ConfidenceBand]:
        """Return each strategy's mean curve of `metric` with its confidence band, downsampled to `places` points.

        The bands are clipped to the range of the metric.
        """
        ends = get_metric_bounds(metric)
        found = {
            label: compute_band(self.series(metric, label), places=places).clip_to_range(*ends) for label in self.labels
        }
        return {label: curve for label, curve in found.items() if len(curve.rounds)}

    @cached_property
    def panels(self) -> list[Panel | ForestPlot]:
        """The panels of the figure: accuracy, loss, paired differences, variance, bytes, and curves over clients."""
        titles = {m.name: m for m in self.measures}
        accuracies = [name for name in titles if higher_is_better(name)]
        if any(name.startswith("personal_") for name in accuracies):  # The panels over clients show the rest.
            accuracies = [name for name in accuracies if name.startswith("test_") or name.endswith("_mean")]
        first = accuracies or [name for name in titles if name == "distance"]
        others = [name for name in ("test_loss", "node_loss_mean", "consensus_distance") if name in titles]
        variances = [name for name in ("update_variance", "probe_variance") if name in titles]
        shown = [titles[name] for name in (*first, *others, *variances)]
        panels: list[Panel | ForestPlot] = [
            Panel(m.title, self.curves(m.metric), m.metric, target=self._target_of(m)) for m in shown
        ]
        for name in (first or others)[:1]:
            rows = {label: s.difference for label, s in self.summaries[name].items() if s.difference is not None}
            if any(found.count for found in rows.values()):
                panels.insert(2, ForestPlot(f"{titles[name].title}: paired difference to {self.baseline}", rows))
            sent = {label: next(filter(None, (self.series(m, label) for m in SENT)), []) for label in self.labels}
            bytes_too = plot_against_bytes(panels[0], sent) if isinstance(panels[0], Panel) else None
            panels += [] if bytes_too is None else [bytes_too]
        summaries = {label: [e.outcome.summary for e in self.entries if e.label == label] for label in self.labels}
        staleness = build_staleness_panels(summaries)
        return [
            *arrange_panels(panels, self.budgets, self._read_completed, self.labels),
            *staleness,
            *self._build_client_panels(),
        ]

    def _build_client_panels(self) -> list[Panel]:
        completed = [entry for entry in self.entries if not entry.outcome.exit_code]
        runs = {label: [entry.outcome for entry in completed if entry.label == label] for label in self.labels}
        return build_client_panels({label: read_final_scores(results) for label, results in runs.items()})

    def plot(self) -> Figure:
        """Return a matplotlib figure with the curves, their confidence bands, and the paired differences."""
        from fedsim.analysis.notebook import plot

        return plot(self.name, self.panels)

    def __repr__(self) -> str:
        return f"Comparison({self.name}: {', '.join(self.labels)}; {len(self.seeds)} seeds; {self.folder})"

    def _repr_html_(self) -> str:
        return render_comparison_html(self)

    def _target_of(self, measure: Measure) -> float | None:
        return self.target.value if self.target is not None and self.target.metric == measure.metric else None

    def as_json(self) -> dict[str, Any]:
        """Return the content of comparison.json. It has each run's values, so the statistics can be recomputed."""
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
            found: dict[str, Any] = {
                "label": label,
                **({"mark": self.marks[label]} if label in self.marks else {}),
                "options": plain_value(rule),
                "measures": measures,
                "runs": runs,
            }
            if self.target is not None:
                found["rounds_to_target"] = [asdict(one) for one in self.reached[label]]
            strategies.append(found)
        about = {"name": self.name, "baseline": self.baseline, "seeds": self.seeds, "level": LEVEL, "last": self.last}
        target = None if self.target is None else asdict(self.target)
        tuning = {} if self.tuning is None else {"tuning": self.tuning.as_json()}
        return {**about, "target": target, **tuning, "strategies": strategies, "versions": read_versions()}


def _build_interval_columns(name: str, found: ConfidenceInterval) -> dict[str, float]:
    return {name: found.mean, f"{name}_low": found.low, f"{name}_high": found.high}


def build_tables(found: Comparison) -> list[TextTable]:
    """Return a comparison's text tables: tuning results, one table per metric, and the cost to reach the target."""
    result = [] if found.tuning is None else [found.tuning.as_table()]
    result += [_measure_table(found, k) for k in range(len(found.measures))]
    result += [] if found.target is None else [_build_target_table(found)]
    return result + [table for _, table in list_budget_tables(found)]


def list_budget_tables(found: Comparison) -> list[tuple[str, TextTable]]:
    """Return (metric, table) pairs that compare strategies by simulated time and by number of client updates.

    The tables give the metric at an equal budget, and the budget needed to reach the target.
    """
    made, target = [], found.target
    for curves in found.budgets:
        made.append((curves.metric, curves.tabulate_values(found.baseline)))
        if target is not None and target.metric == curves.metric:
            made.append((curves.metric, curves.tabulate_costs(found.baseline, target.value)))
    return made


def build_remarks_table(found: Comparison) -> TextTable | None:
    """Return a table of the runs that failed, had no participants or are missing from the store, or None."""
    rows = [(e.label, str(e.seed), f"{e.outcome.status}: {e.outcome.error}") for e in found.failed]
    empty = ((e, e.outcome.summary.get("empty")) for e in found.entries)
    rows += [(entry.label, str(entry.seed), str(why)) for entry, why in empty if why]
    gone = "missing from its store, so probes and round 0 are unavailable; rerun it with --overwrite"
    rows += [(entry.label, str(entry.seed), gone) for entry in found.lost]
    return TextTable("Runs with problems", ("", "seed", ""), tuple(rows)) if rows else None


def _measure_table(found: Comparison, place: int) -> TextTable:
    measure = found.measures[place]
    end = describe_final_values(found.last, found.averaged(measure))
    probed = "mean over probes" if measure.metric.startswith("probe") else "mean over rounds"
    when = "the whole run" if measure.name == "objective_tv" else probed if measure.per_round else end
    rows = []
    summaries, seeds = found.summaries[measure.name], len(found.seeds)
    # If runs failed, add a column with the seed counts.
    short = any(summary.interval.count < seeds for summary in summaries.values())
    for label in found.labels:
        summary = summaries[label]
        cells = [found.shown(label), format_with_interval(summary.interval)]
        cells += [f"{summary.interval.count}/{seeds}"] if short else []
        if summary.difference is None:
            cells += ["baseline", "", ""]
        else:
            cells += [
                format_difference(summary.difference),
                _format_p_value(summary.difference),
                format_number(summary.p_holm, ".2g"),
            ]
        rows.append(tuple(cells))
    header = ("", "mean ± 95 %", *(["seeds"] * short), f"difference to {found.baseline}", "p", "p (Holm)")
    return TextTable(f"{measure.title} ({when}{describe_direction(measure.metric)})", header, tuple(rows))


def _build_target_table(found: Comparison) -> TextTable:
    assert found.target is not None, "the comparison has no target"
    target, rows = found.target, []
    sign = "at least" if higher_is_better(target.metric) else "at most"
    chosen = "; 95 % of the way to the best mean" if target.chosen else ""
    for label in found.labels:
        reached = found.reached[label]
        count = sum(not one.censored for one in reached)
        cells = [found.shown(label), str(compute_median_rounds(reached)), f"{count}/{len(reached)}"]
        if label == found.baseline:
            cells += ["baseline", ""]
        else:
            cells += [format_difference(found.saved(label), ".4g"), format_number(found.reached_p(label), ".2g")]
        rows.append(tuple(cells))
    header = ("", "median", "reached", f"difference to {found.baseline}", "p (log-rank)")
    note = " (>: not reached by this round; –: undefined because a run missed the target)"
    every = [one for each in found.reached.values() for one in each]
    censored, apart = any(one.censored for one in every), max(one.apart for one in every)
    chosen += f"; known to within {apart} rounds" if apart > 1 else ""
    name = get_display_name(target.metric)
    title = f"rounds until {name} is {sign} {target.value:.10g}{chosen}{note if censored else ''}"
    return TextTable(title, header, tuple(rows))


def _format_p_value(found: PairedDifference) -> str:
    return "<1e-16" if found.p_value < 1e-16 else format_number(found.p_value, ".2g")


def render_comparison_html(found: Comparison) -> str:
    """Return a comparison as HTML for a notebook: its tables and its failed runs."""
    body = "".join(table.as_html() for table in build_tables(found))
    lost = [f"{entry.label}, seed {entry.seed}: {entry.outcome.error}" for entry in found.failed]
    title = f"<p><b>{escape(found.name)}</b>, {len(found.seeds)} seeds, in <code>{escape(str(found.folder))}</code></p>"
    return make_scrollable(escape_control_characters(title + body + "".join(f"<p>{escape(line)}</p>" for line in lost)))
