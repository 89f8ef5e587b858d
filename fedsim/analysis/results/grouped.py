"""Groups of runs with a baseline. Comparisons, reports, tables, figures and the REST API are views of this model.

A group counts the latest successful run of each seed. If none succeeded, it has no numbers, but its curves are drawn.
"""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from math import isnan, nan

import numpy as np

from fedsim.analysis.results.confidence_bands import ConfidenceBand, compute_confidence_band
from fedsim.analysis.results.decisions import Limit, Paired
from fedsim.analysis.results.digits import choose_digits
from fedsim.analysis.results.methods import Method
from fedsim.analysis.results.run_grouping import label_groups
from fedsim.analysis.results.run_set import (
    RecordedRun,
    RunSet,
    get_global_model_metric,
    note_training_examples,
    pick_run_per_seed,
)
from fedsim.analysis.results.update_error import ERROR_RATIO
from fedsim.analysis.results.variance import (
    AVERAGED,
    average_between,
    average_recent_rounds,
    describe_rounds,
    describe_second_half,
    is_estimate,
)
from fedsim.analysis.results.vectors import read_client_scores, read_folder_client_scores
from fedsim.analysis.results.x_axis import BUDGET_METRICS
from fedsim.metrics.client_scores import ClientScores
from fedsim.metrics.collapse import Ends
from fedsim.metrics.declarations import RANKED_ON_REQUEST, select_metrics
from fedsim.metrics.measured.sampling import SAMPLING_VARIANCE
from fedsim.metrics.metric import Metric, Reduction
from fedsim.metrics.sampling_summary import find_second_half
from fedsim.metrics.summary_types import Summary
from fedsim.metrics.validity import is_global_model_untrained, is_measured, is_undefined
from fedsim.store.queries import Series

Summaries = Mapping[str, Iterable[Summary]]
"""The summaries of the runs of each label, one per seed."""


def reduce_curve(curve: Series, how: Reduction, last: int = 1) -> float:
    """Return a run's one number for a metric. Round 0 is the untrained model, and counts only if it is all there is.

    >>> [reduce_curve((np.arange(4), np.array([0.0, 1, 2, 6])), how, 2) for how in ("final", "mean", "cumulative")]
    [4.0, 3.0, 6.0]
    """
    rounds, values = curve
    if rounds[-1] == 0:
        return nan if how == "mean" else float(values[-1])
    trained = values[rounds > 0]
    count = {"final": last, "mean": len(trained), "cumulative": 1}[how]
    return float(trained[-count:].mean())


def find_ends(curve: Series, how: Reduction, last: int, *, is_higher: bool) -> Ends:
    """Return a run's first, final and best value. The best one averages as many evaluations as the final one."""
    rounds, values = curve
    count = min(last, len(values))
    means = np.convolve(values, np.ones(count) / count, "valid")
    best = means.max() if is_higher else means.min()
    return Ends(values[0] if rounds[0] == 0 else nan, reduce_curve(curve, how, last), float(best))


def find_last(runs: Iterable[RecordedRun]) -> int:
    """Return the number of final evaluations that the runs' studies averaged, or 1 if they disagree."""
    counts = {run.entry.design.last for run in runs if run.entry}
    return counts.pop() if len(counts) == 1 else 1


def find_second_halves(runs: Iterable[RecordedRun]) -> dict[RecordedRun, tuple[int, int]]:
    """Return the rounds over which each run's variance is averaged. One setting of a study shares them."""
    halves = {}
    settings: dict[object, list[RecordedRun]] = {}
    for run in runs:
        if run.succeeded and run.entry and run.entry.is_current:
            settings.setdefault((run.row.folder.rpartition(os.sep)[0], *run.entry.setting.items()), []).append(run)
        else:
            halves[run] = find_second_half([run.row.round])
    for rivals in settings.values():
        halves |= dict.fromkeys(rivals, find_second_half(run.row.round for run in rivals))
    return halves


def mark_if_told(method: Method, name: str) -> str:
    """Return a row's name, which says if the method was given the true probabilities of participation."""
    is_told = method.preparation is not None and method.preparation.knows_probabilities
    return f"{name} [true p]" if is_told else name


def _describe_method(name: str, style: int, runs: Sequence[RecordedRun]) -> Method:
    """The plan of a method's latest run says how it was tuned."""
    for run in sorted(runs, key=lambda run: run.row.started, reverse=True):
        if run.entry and run.entry.preparation:
            return Method(name, style, run.entry.preparation, margin=run.entry.margin)
    return Method(name, style)


@dataclass(frozen=True)
class Results:
    """Runs in groups that differ only in the seed.

    Attributes
    ----------
    runs : all runs, and the source of their metrics.
    groups : the runs by label.
    baseline : the label that the others are compared with. The default is the first.
    last : the number of final evaluations to average.
    any_data : as in `RecordedRun.choose_metric`.
    described : the methods by label. By default, their runs describe them.
    in_percent : whether notes give a fraction in percent, as the view around them does.
    """

    runs: RunSet
    groups: Mapping[str, Sequence[RecordedRun]]
    baseline: str | None = None
    last: int = 1
    any_data: bool = False
    described: Mapping[str, Method] | None = None
    in_percent: bool = False

    @classmethod
    def from_repeats(cls, runs: RunSet, prefix: str = "") -> Results:
        """Group runs by their settings. The labels leave out a `prefix` of the runs' names."""
        groups = runs.group_repeats()
        labels = label_groups([[run.row for run in group] for group in groups], prefix)
        return cls(runs, dict(zip(labels, groups, strict=True)))

    @classmethod
    def from_names(cls, runs: RunSet, groups: Mapping[str, Sequence[RecordedRun]], last: int) -> Results:
        """Take groups that are labeled with their names, for a view that marks stand-ins."""
        described = {name: _describe_method(name, 0, group) for name, group in groups.items()}
        return cls(runs, groups, last=last, any_data=True, described=described)

    @cached_property
    def counted(self) -> dict[str, dict[int, RecordedRun]]:
        """The runs in the statistics, by label and seed."""
        return {label: pick_run_per_seed(run for run in runs if run.succeeded) for label, runs in self.groups.items()}

    @cached_property
    def drawn(self) -> dict[str, dict[int, RecordedRun]]:
        """The runs in the curves, by label and seed."""
        return {label: self.counted[label] or pick_run_per_seed(runs) for label, runs in self.groups.items()}

    def describe_excluded(self, label: str, *, drawn: bool = False) -> str:
        """Count a group's runs that are not counted or drawn, as in "1 failed, 2 superseded"."""
        kept = (self.drawn if drawn else self.counted)[label]
        excluded = (run for run in self.groups[label] if kept.get(run.seed) is not run)
        counts = Counter("superseded" if run.succeeded else run.row.status for run in excluded)
        return ", ".join(f"{count} {status}" for status, count in counts.items())

    @cached_property
    def methods(self) -> Mapping[str, Method]:
        """Each group's description. A group whose name would not be unique is named by its label."""
        if self.described is not None:
            return self.described
        by_run = self.runs.name_series()
        names = {label: by_run.get(runs[0].row.run, label) for label, runs in self.groups.items()}
        uses = Counter(names.values())
        names = {label: name if uses[name] == 1 else label for label, name in names.items()}
        styles = self.runs.choose_styles(names.values())
        return {label: _describe_method(name, styles[name], self.groups[label]) for label, name in names.items()}

    @property
    def titles(self) -> dict[str, str]:
        """Each group's name, with what it does not share with its rivals."""
        return {label: method.title for label, method in self.methods.items()}

    @property
    def row_titles(self) -> dict[str, str]:
        """The `titles`, with a mark for each method that was given the true probabilities."""
        return {label: mark_if_told(method, method.title) for label, method in self.methods.items()}

    def list_table_metrics(self, requested: Sequence[str] = ()) -> list[str]:
        """Return the metrics that declare a table or are `requested`, if a run has a meaningful value of them."""
        known = [name for name in requested if self.runs.has_metric(name)]
        names = select_metrics(self.runs.metrics, "table", self.runs.define, known)
        self.runs.read_curves([*names, *map(get_global_model_metric, names), *BUDGET_METRICS])  # Read each file once.
        # If no personal scores take their place, the scores of an untrained model keep their empty columns.
        kept = {
            name
            for run in self.runs.runs
            if is_global_model_untrained(run.row.summary) and not run.client_evaluation
            for name in run.get_summary_section("final")
        }
        names = [name for name in names if name in kept or any(self.read_curve(run, name) for run in self.runs.runs)]
        return [*names, *self.runs.list_update_error(names)]

    def is_measured(self, metric: str, label: str) -> bool:
        """Return False if a group has runs, but the metric is meaningful for none of them."""
        runs = self.drawn[label].values()
        return not runs or any(is_measured(metric, run.row.summary) or self.read_curve(run, metric) for run in runs)

    def define(self, metric: str, requested: Sequence[str] = ()) -> Metric:
        """Return a metric as a default view treats it. Without a direction, it is neither ranked nor tested."""
        declaration = self.runs.define(metric)
        is_ranked = metric in requested or metric not in RANKED_ON_REQUEST
        return declaration if is_ranked else replace(declaration, better=None)

    def is_tested(self, metric: str, requested: Sequence[str] = ()) -> bool:
        """Return False for a metric that has a direction in general, but not in this view."""
        if metric == ERROR_RATIO:
            return False
        return self.define(metric, requested).better is not None or self.runs.catalog.define(metric).better is None

    def describe_mean(self, metric: str, how: Reduction | None = None) -> str:
        """Say over which rounds `read_values` averages a metric."""
        if how is None and self.describe_averaging(metric):
            return describe_second_half([self.second_half])
        if metric.startswith("probe"):
            return "mean over probes"
        return describe_rounds(curve for label in self.groups for curve in self.read_curves(metric, label).values())

    def get_title(self, metric: str) -> str:
        """Return a metric's name, with a note if it was measured on training examples."""
        return self.runs.get_title(metric) + note_training_examples(metric, self.runs.runs)

    def shows_percent(self, metric: str) -> bool:
        """Return whether notes give this metric in percent."""
        return self.in_percent and self.runs.catalog.define(metric).most == 1

    def format_value(self, value: float, metric: str) -> str:
        """Format a metric's value for a note."""
        if self.shows_percent(metric):
            return f"{100 * value:.1f} %"
        return choose_digits(value, self.runs.define(metric)).format(value)

    def read_curve(self, run: RecordedRun, metric: str) -> Series | None:
        """Return a run's (rounds, values), or None if the metric is not measured."""
        name = run.choose_metric(metric, any_data=self.any_data)
        return None if name is None else self.runs.read_curves([name]).get((run.row.run, name))

    def read_drawn_curve(self, run: RecordedRun, metric: str) -> Series | None:
        """Return a run's curve for a plot, which averages a metric whose single rounds are too noisy."""
        curve = self.read_curve(run, metric)
        return average_recent_rounds(curve) if curve and self.describe_averaging(metric) else curve

    @cached_property
    def _has_estimate(self) -> bool:
        return is_estimate(self.runs.define(SAMPLING_VARIANCE))

    def describe_averaging(self, metric: str) -> str:
        """Say which rounds give a point of a metric's curve, unless it is one."""
        return AVERAGED if metric == SAMPLING_VARIANCE and self._has_estimate else ""

    def get_curve_title(self, metric: str) -> str:
        return ", ".join(filter(None, (self.get_title(metric), self.describe_averaging(metric))))

    def read_curves(self, metric: str, label: str, *, drawn: bool = False) -> dict[int, Series]:
        """Return the curves of a group's counted or drawn runs, by seed."""
        runs = (self.drawn if drawn else self.counted)[label]
        return {seed: curve for seed, run in runs.items() if (curve := self.read_curve(run, metric))}

    def read_values(self, metric: str, label: str, how: Reduction | None = None) -> dict[int, float]:
        """Return one number per seed. By default, the metric declares how, and the variance is a late mean."""
        if how is None and self.describe_averaging(metric):
            return self.read_late_variances(label)
        how = how or self.runs.define(metric).over_rounds
        return {seed: reduce_curve(curve, how, self.last) for seed, curve in self.read_curves(metric, label).items()}

    def count_averaged(self, metric: str) -> int:
        """Return how many evaluations give a final value: `last`, or fewer if a run has no more."""
        curves = (curve for label in self.groups for curve in self.read_curves(metric, label).values())
        return min([self.last, *(int((rounds > 0).sum()) for rounds, _ in curves)])

    @cached_property
    def second_half(self) -> tuple[int, int]:
        """The first and the last round of the second half of the rounds that all counted runs share."""
        return find_second_half(run.row.round for runs in self.counted.values() for run in runs.values())

    def read_late_variances(self, label: str) -> dict[int, float]:
        """Return each seed's mean variance in the `second_half`."""
        curves = self.read_curves(SAMPLING_VARIANCE, label) if self._has_estimate else {}
        late = {seed: average_between(curve, *self.second_half) for seed, curve in curves.items()}
        return {seed: mean for seed, mean in late.items() if not isnan(mean)}

    def compare(self, metric: str, how: Reduction | None = None) -> Paired:
        values = {label: self.read_values(metric, label, how) for label in self.groups}
        declaration = self.runs.define(metric)
        return self.pair(metric, values, declaration.better, is_final=(how or declaration.over_rounds) == "final")

    def pair(
        self, metric: str, values: Mapping[str, Mapping[int, float]], better: str | None, *, is_final: bool
    ) -> Paired:
        """Give one number per run all that its decisions depend on. Tuning margins apply only to final values."""
        runs = [run for group in self.groups.values() for run in group]
        margins = {label: method.margin for label, method in self.methods.items() if is_final}
        rates = {label: method.smaller_rate for label, method in self.methods.items() if is_final}
        return Paired(
            values,
            self.baseline or next(iter(self.groups)),
            # To show only some of a study's methods must not narrow their intervals.
            family=max([len(self.groups), *(run.entry.design.num_methods for run in runs if run.entry)]) - 1,
            better=better,
            margins={label: margin.value for label, margin in margins.items() if margin and margin.metric == metric},
            collapsed={label: rate for label, rate in rates.items() if rate is not None},
            is_undefined=any(is_undefined(metric, run.row.summary) for run in runs),
            lost={label for label, own in values.items() if any(run.seed not in own for run in self.groups[label])},
            obstacles=[*self._find_obstacles(metric, runs, is_final, better)],
        )

    def _find_obstacles(
        self, metric: str, runs: Sequence[RecordedRun], is_final: bool, better: str | None
    ) -> Iterator[Limit]:
        if not self.runs.find_doubts(metric).keys().isdisjoint(run.row.run for run in runs):
            yield "unreliable"
        elif better is None and self.runs.catalog.define(metric).better:
            yield "not ranked"
        elif metric.startswith("dp_epsilon"):
            sections = (run.get_summary_section("privacy") for run in runs)
            if len({(str(one.get("neighbors")), str(one.get("delta"))) for one in sections if one}) > 1:
                yield "not ranked"
        stopping = (run.row for run in runs if is_final and run.get_value("stop.target"))
        if any("stopped" in (row.status, row.summary.get("status")) for row in stopping):
            yield "stopped at target"

    def compute_band(
        self, metric: str, label: str, kind: str = "ci", max_points: int | None = None, *, smooth: bool = False
    ) -> ConfidenceBand:
        """Return a group's mean curve and its band.

        With `smooth`, each point is the final value that a run would have had if it had ended there. The curve then
        ends at the table's number.
        """
        curves = [curve for run in self.drawn[label].values() if (curve := self.read_drawn_curve(run, metric))]
        if smooth and self.runs.define(metric).over_rounds != "cumulative" and not self.describe_averaging(metric):
            curves = [_smooth(curve, self.last) for curve in curves]
        is_finished = bool(self.counted[label])
        band = compute_confidence_band(
            curves, max_points=max_points, is_finished=is_finished, kind=kind, keep_last=smooth
        )
        return band.clip_to_range(*self.runs.catalog.get_bounds(metric))

    def compute_bands(self, metric: str, kind: str, max_points: int) -> dict[str, ConfidenceBand]:
        """Return the mean curve of each group that has the metric."""
        bands = {label: self.compute_band(metric, label, kind, max_points) for label in self.groups}
        return {label: band for label, band in bands.items() if len(band.rounds)}

    def read_budget_curves(self, metric: str, label: str) -> dict[int, Series]:
        """Return a group's counted curves, or that of a lone run even if it is unfinished."""
        return self.read_curves(metric, label, drawn=len(self.runs.runs) == 1)

    @cached_property
    def summaries(self) -> Summaries:
        return {label: [run.row.summary for run in runs.values()] for label, runs in self.drawn.items()}

    def read_client_scores(self) -> dict[str, list[ClientScores]]:
        """Return the latest per-client evaluation of each drawn run, by label."""
        scores = {}
        for store, runs in self.runs.open_databases():
            for run in runs:
                evaluation = None if store is None else read_client_scores(store, run.row.run)
                if store is None and (run.client_evaluation or not run.row.summary):
                    evaluation = read_folder_client_scores(run.row)
                if evaluation:
                    scores[run] = evaluation[1]
                    if is_global_model_untrained(run.row.summary):
                        values = {kind: value for kind, value in scores[run].values.items() if kind != "client"}
                        scores[run] = replace(scores[run], values=values)
        return {label: [scores[run] for run in runs.values() if run in scores] for label, runs in self.drawn.items()}


def _smooth(curve: Series, window: int) -> Series:
    rounds, values = curve
    trained = values[rounds > 0]
    if window == 1 or not len(trained):
        return curve
    sums = np.convolve(trained, np.ones(min(window, len(trained))))[: len(trained)]
    means = sums / np.minimum(np.arange(1, len(trained) + 1), window)
    return rounds, np.concatenate([values[rounds == 0], means])
