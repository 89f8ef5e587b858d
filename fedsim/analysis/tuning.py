"""The result of hyperparameter tuning in a comparison: all settings tried for each method, and the best one.

A setting is scored on a validation split of the training data. The search names its choice, which comes first. Of the
others, one with more seeds ranks higher, and one with an unfinished run last. Ties go to the setting tried first.
"""

from __future__ import annotations

from collections.abc import Container, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from math import isfinite
from typing import TYPE_CHECKING, Any

from fedsim.analysis.results.digits import choose_digits
from fedsim.analysis.results.methods import COLLAPSED, Preparation, TuningMargin
from fedsim.analysis.results.paired_statistics import compute_t_confidence_interval
from fedsim.analysis.views.chart import TileMap
from fedsim.analysis.views.search_map import chart_trials
from fedsim.analysis.views.table import (
    MEAN_HEADING,
    Table,
    build_final_values_caption,
    format_hyperparameter_value,
    format_mean_with_interval,
    format_settings,
)
from fedsim.core import Strategy
from fedsim.core.addresses import hide_option
from fedsim.metrics.catalog import MetricCatalog, get_process_catalog
from fedsim.metrics.metric import Metric
from fedsim.metrics.passwords import hide_nested_passwords
from fedsim.metrics.registry import describe_if_higher_or_lower_is_better, get_display_name
from fedsim.metrics.validity import UNDEFINED

if TYPE_CHECKING:
    import pandas as pd
    from matplotlib.figure import Figure

TUNING_FILE = "tuning.csv"
BRACKETED = "bracketed"
BUDGET_SPENT = "budget spent"
ALL_DIVERGED = "all diverged"
NOT_LEARNED = "did not learn"
CLOSED = "closed"
AT_CAP = "cap"
NOISY = "noise"
PLATEAU = "plateau"
BESIDE_CLIFF = "cliff"
MOMENTUM = "strategy.server_optimizer.momentum"
_OPEN_ENDINGS = {
    AT_CAP: "the cap on runs ended the tuning; a larger `tune.budget` with `tune.until` continues it",
    NOISY: "its trials are too noisy for a smaller tuning margin; raise `tune.seeds` or `validation`, not the budget",
    BESIDE_CLIFF: "slightly larger rates collapse, and its tuning margin includes that risk",
    PLATEAU: "its tuning margin is unknown, because the trials near its choice score alike or did not finish",
}
_RATE_NAMES = {"client.lr": "client rate", "strategy.server_lr": "server rate"}

CHOSEN_BY_AUTO = "`auto` needs no tuning; to tune it, list it under `tune.entries`"


def name_open_keys(keys: Sequence[str]) -> str:
    """Return what tables say of a choice that is not bracketed.

    >>> name_open_keys(["strategy.server_lr"]), name_open_keys(["client.lr", "strategy.server_lr", "strategy.beta"])
    ('server rate open', 'both rates and beta open')
    """
    rates = [name for key, name in _RATE_NAMES.items() if key in keys]
    options = [key.removeprefix("strategy.") for key in keys if key not in _RATE_NAMES]
    names = ["both rates", *options] if len(rates) == 2 else [*rates, *options]
    return f"{' and '.join(names)} open"


def rank_scores(scores: Sequence[float]) -> tuple[int, float]:
    """Return a key that is greatest for the best setting, given scores of which higher ones are better."""
    mean = sum(scores) / len(scores)
    return (len(scores), mean) if isfinite(mean) else (0, 0.0)


@dataclass(frozen=True)
class TuningCandidateResult:
    """The result of one combination of hyperparameters for one method: a score per seed, NaN if the run failed."""

    label: str
    values: Mapping[str, Any]
    results: tuple[float, ...]
    run_ids: tuple[str, ...] = field(default=(), compare=False)
    failure: str = field(default="", compare=False)
    """The cause, if a run failed for another reason than divergence."""
    is_undefined: bool = field(default=False, compare=False)
    """Whether a run finished, but the metric has no value for it, as the precision without a positive prediction."""

    @property
    def settings_text(self) -> str:
        """The hyperparameter values as text, such as `client.lr=0.1, strategy.beta=0.5`."""
        return format_settings(self.values)

    @property
    def mean(self) -> float:
        """The mean score over its seeds."""
        return sum(self.results) / len(self.results)

    @property
    def has_score(self) -> bool:
        """Whether all of its runs finished."""
        return all(map(isfinite, self.results))


@dataclass(frozen=True)
class GridSearchResults:
    """The results of the tuning that chose each method's hyperparameters before a comparison.

    It prints as a table of the `choices`. `frame` lists all trials, and `plot()` draws their scores.

    Attributes
    ----------
    metric : the metric that was optimized.
    validation_fraction : the fraction of the training data that was held out for scoring. None if no data was held
        out, because the objective can be computed exactly.
    axes : the candidate values of each tuned key, or those at which a search started.
    seeds : the seeds of the tuning runs. The comparison uses different ones.
    grid_points : the result of every combination of values, method by method.
    skip_reasons : by (method, key), the reason why the key was not tuned for that method.
    last, num_averaged : the requested and the actual number of final evaluations that a result averages.
    budget : the runs that each method could spend on a search. None for a fixed grid.
    open_keys : by method, the keys that were not tried on both sides of the choice, with all other keys as chosen.
    metrics : by method, the metric that scored it, if it does not report `metric`.
    choices : by method, the values that were chosen.
    verdicts : by method, a verdict that does not follow from `open_keys`.
    caveats : sentences about the limits of this tuning, which every table repeats.
    edge_keys : by method, the open keys that have a side without any trial nearby.
    untried : by bracketed method, the values next to its choice that the search did not try.
    margins : by method, an allowance for what more tuning could still gain, in its metric's unit. None is unknown.
    endings : by method, why a search under `until`, `auto` or `momentum` ended: its margin `closed`, it met its `cap`,
        the `noise` or a `cliff` keeps its margin open, or it is on a `plateau`.
    """

    metric: str
    validation_fraction: float | None
    axes: Mapping[str, tuple[Any, ...]]
    seeds: tuple[int, ...]
    grid_points: tuple[TuningCandidateResult, ...]
    skip_reasons: Mapping[tuple[str, str], str] = field(default_factory=dict)
    last: int = 1
    num_averaged: int = 1
    budget: int | None = None
    open_keys: Mapping[str, tuple[str, ...]] | None = None
    metrics: Mapping[str, str] = field(default_factory=dict)
    choices: Mapping[str, Mapping[str, Any]] = field(default_factory=dict)
    verdicts: Mapping[str, str] = field(default_factory=dict)
    caveats: tuple[str, ...] = ()
    edge_keys: Mapping[str, tuple[str, ...]] | None = None
    untried: Mapping[str, tuple[Mapping[str, float], ...]] = field(default_factory=dict)
    margins: Mapping[str, float | None] = field(default_factory=dict)
    endings: Mapping[str, str] = field(default_factory=dict)
    validation_source: str = "training"
    _names: Mapping[str, str] | None = field(default=None, kw_only=True, compare=False)
    _catalogs: Mapping[str, MetricCatalog] | None = field(default=None, kw_only=True, compare=False, repr=False)

    def _define(self, label: str | None = None) -> Metric:
        """Return the metric that scored a method, or else `metric`, as the trials declared it."""
        catalogs = self._catalogs or {}
        name = self.metric if label is None else self._get_metric(label)
        return (catalogs.get(label or "") or next(iter(catalogs.values()), get_process_catalog())).define(name)

    def _get_title(self, label: str | None = None) -> str:
        return get_display_name(self.metric if label is None else self._get_metric(label), self._define(label))

    def _name_method(self, label: str) -> str:
        return (self._names or {}).get(label, label)

    def plot(self) -> Figure:
        """Return a Matplotlib figure with each method's validation scores over its rates, as in tuning.png."""
        from fedsim.analysis.render.layout import draw_screen_figure

        charts = [chart_tuning(self._name_method(label), self, label) for label in self.best_settings_by_method]
        return draw_screen_figure("", charts)

    def _tabulate_choices(self) -> Table:
        rows = []
        for label, best in self.best_settings_by_method.items():
            count = sum(len(point.results) for point in self.grid_points if point.label == label)
            score = _describe_trial(best, self._define(label))["score"]
            rows.append(
                (self._name_method(label), str(count), score, best.settings_text, describe_outcome(self, label))
            )
        title = f"Tuned by {self.selection_metric_text}"
        title += "".join(f"; {self._name_method(one)} by {self._get_title(one)}" for one in self.metrics)
        return Table(title, ("", "trials", "score", "chosen", ""), tuple(rows), prose=2)

    def __repr__(self) -> str:
        return self._tabulate_choices().as_text()

    def _repr_html_(self) -> str:
        return self._tabulate_choices().as_html()

    @property
    def failures(self) -> list[TuningCandidateResult]:
        """The settings with a run that failed for another reason than divergence."""
        return [point for point in self.grid_points if point.failure]

    def of_method(self, label: str) -> GridSearchResults:
        """Return the results of one method, under the metric that scored it."""
        points = tuple(point for point in self.grid_points if point.label == label)
        return replace(self, metric=self._get_metric(label), grid_points=points, metrics={})

    def _get_metric(self, label: str) -> str:
        return self.metrics.get(label, self.metric)

    @cached_property
    def best_settings_by_method(self) -> dict[str, TuningCandidateResult]:
        """The best combination of hyperparameters for each tuned method, by the method's label."""
        labels = dict.fromkeys(point.label for point in self.grid_points)
        return {label: self.rank_trials(label)[0] for label in labels}

    def rank_trials(self, label: str) -> list[TuningCandidateResult]:
        """Return the settings that a method tried, the best first."""
        sign = 1 if self._define(label).better == "higher" else -1
        points = [point for point in self.grid_points if point.label == label]
        points.sort(key=lambda point: rank_scores([sign * value for value in point.results]), reverse=True)
        return sorted(points, key=lambda point: point.values != self.choices.get(label))

    def find_open_keys(self, label: str) -> tuple[str, ...]:
        """Return the keys of a method for which a better value may lie beyond those tried."""
        if self.open_keys is None:
            return self.find_hyperparameters_at_grid_edge(self.best_settings_by_method[label])
        return self.open_keys[label]

    def _find_edge_keys(self, label: str) -> tuple[str, ...]:
        return self.find_open_keys(label) if self.edge_keys is None else self.edge_keys[label]

    def get_verdict(self, label: str) -> str:
        """Return "bracketed", "budget spent", "did not learn", "collapsed" or "all diverged" for a tuned method."""
        if not self.best_settings_by_method[label].has_score:
            return ALL_DIVERGED
        if label in self.verdicts:
            return self.verdicts[label]
        return BUDGET_SPENT if self.find_open_keys(label) else BRACKETED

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
        if not point.has_score:
            return "picked, although every setting had an unfinished run"
        if self.verdicts.get(point.label) == NOT_LEARNED:
            return "picked, although it scores no better than the untrained model"
        edges = (
            self.find_hyperparameters_at_grid_edge(point) if self.budget is None else self._find_edge_keys(point.label)
        )
        return f"picked; at the edge of {', '.join(edges)}" if edges else "picked"

    @property
    def selection_metric_text(self) -> str:
        """Text that names the metric by which hyperparameters were chosen, and the data on which it was measured."""
        on = (
            "the objective itself"
            if self.validation_fraction is None
            else f"{self.validation_fraction:.3g} of the {self.validation_source} examples, held out"
        )
        return f"{self._score_name} on {on}"

    @property
    def _score_name(self) -> str:
        name = self._get_title()
        return name if self.validation_fraction is None else name.replace("test ", "validation ")

    def as_table(self) -> Table:
        """Return a table with the validation score of every combination of hyperparameters that was tried."""
        keys = list(self.axes)
        rows = [
            (
                point.label,
                *(
                    format_hyperparameter_value(hide_option(key, point.values[key])) if key in point.values else ""
                    for key in keys
                ),
                format_mean_with_interval(compute_t_confidence_interval(list(point.results)), self._define(point.label))
                if point.has_score
                else "–",
                self.describe_candidate_selection(point),
            )
            for point in self.grid_points
        ]
        others = dict.fromkeys(label for label, _ in self.skip_reasons if label not in self.best_settings_by_method)
        rows += [(label, *("" for _ in keys), "", "not tuned") for label in others]
        end = build_final_values_caption(self.last, self.num_averaged)
        seeds = ", ".join(map(str, self.seeds))
        direction = describe_if_higher_or_lower_is_better(self.metric, self._define())
        title = f"tuning: {self.selection_metric_text} ({end}{direction}; seeds {seeds})"
        title += "".join(f"; {label} by {self._get_title(label)}" for label in self.metrics)
        return Table(title, ("", *keys, MEAN_HEADING, ""), tuple(rows), prose=1)

    @property
    def frame(self) -> pd.DataFrame:
        """A DataFrame with one row per tuning run: strategy, settings, seed, score, and whether it was picked."""
        import pandas as pd

        return pd.DataFrame(
            {
                "strategy": point.label,
                **{key: _to_dataframe_value(hide_option(key, point.values.get(key))) for key in self.axes},
                "seed": seed,
                "metric": self._get_metric(point.label),
                "value": value,
                "picked": self.best_settings_by_method[point.label] is point,
                "edge": self.best_settings_by_method[point.label] is point
                and bool(self.find_hyperparameters_at_grid_edge(point)),
            }
            for point in self.grid_points
            for seed, value in zip(self.seeds, point.results, strict=False)
        )

    def as_json(self) -> dict[str, Any]:
        """Return the results of hyperparameter tuning as a dict for comparison.json."""
        cells = [
            {
                "label": point.label,
                "values": hide_nested_passwords(point.values),
                "results": point.results,
                "picked": self.best_settings_by_method[point.label] is point,
                "edges": self.find_hyperparameters_at_grid_edge(point),
                **({"failure": point.failure} if point.failure else {}),
            }
            for point in self.grid_points
        ]
        skipped = [{"label": label, "key": key, "why": reason} for (label, key), reason in self.skip_reasons.items()]
        return {
            "metric": self.metric,
            "validation": self.validation_fraction,
            "seeds": self.seeds,
            "budget": self.budget,
            "verdicts": {label: self.get_verdict(label) for label in self.best_settings_by_method},
            "open_keys": {label: list(self.find_open_keys(label)) for label in self.best_settings_by_method},
            "at_edge": {label: self._find_edge_keys(label) for label in self.best_settings_by_method},
            "margins": {label: self.margins.get(label) for label in self.best_settings_by_method},
            "tried": cells,
            "kept": skipped,
            **({"metrics": dict(self.metrics)} if self.metrics else {}),
            **({"endings": dict(self.endings)} if self.endings else {}),
            **({"untried": dict(self.untried)} if self.untried else {}),
            **({"caveats": self.caveats} if self.caveats else {}),
        }


def describe_verdict(tuning: GridSearchResults, label: str) -> str:
    """Return a verdict in the words of tables and figures, which name the open keys."""
    verdict = tuning.get_verdict(label)
    if verdict == ALL_DIVERGED and tuning.best_settings_by_method[label].is_undefined:
        return UNDEFINED
    return name_open_keys(tuning.find_open_keys(label)) if verdict == BUDGET_SPENT else verdict


def get_margin(tuning: GridSearchResults | None, label: str) -> TuningMargin | None:
    """Return a method's margin with its metric, or None if it is unknown."""
    if tuning is None or (value := tuning.margins.get(label)) is None:
        return None
    return TuningMargin(tuning._get_metric(label), value)


def describe_outcome(tuning: GridSearchResults, label: str) -> str:
    """Return a method's margin in words, or else its verdict."""
    if (margin := get_margin(tuning, label)) is None:
        return describe_verdict(tuning, label)
    text = f"margin {choose_digits(margin.value, tuning._define(label)).format(margin.value)}"
    return f"{text}, ended by the cap" if tuning.endings.get(label) == AT_CAP else text


def chart_tuning(name: str, tuning: GridSearchResults, label: str) -> TileMap:
    """Return the map of a method's trials, under its name and its margin."""
    return chart_trials(f"{name}: {describe_outcome(tuning, label)}", tuning.of_method(label), label)


def summarize_tuning(tuning: GridSearchResults, names: Mapping[str, str], without: Container[str] = ()) -> list[str]:
    """Return lines with the values picked for each method, under its name, and the keys that were not tuned."""
    lines = []
    for label, point in tuning.best_settings_by_method.items():
        if label in without:
            continue
        remark = tuning.describe_candidate_selection(point).removeprefix("picked").lstrip(";, ")
        if tuning.margins.get(label) is not None:
            remark = describe_outcome(tuning, label)
        lines.append(f"picked for {names.get(label, label)}: {point.settings_text}" + (remark and f" ({remark})"))
    skipped = [(option, reason) for option, reason in tuning.skip_reasons.items() if option[0] not in without]
    return lines + [f"{key} not tuned for {names.get(label, label)}: {reason}" for (label, key), reason in skipped]


def _to_dataframe_value(value: Any) -> Any:
    return value if isinstance(value, int | float | str | None) else str(value)


def describe_preparation(label: str, strategy: Strategy, tuning: GridSearchResults | None) -> Preparation:
    """Describe an entry of a comparison."""
    knows = strategy is not None and bool((strategy.rule or strategy).needs_probabilities())
    if tuning is None or label not in tuning.best_settings_by_method:
        return Preparation(knows)
    tuning = tuning.of_method(label)
    verdict = describe_verdict(tuning, label)
    if verdict not in (ALL_DIVERGED, COLLAPSED, NOT_LEARNED, UNDEFINED) and (edges := tuning._find_edge_keys(label)):
        verdict += f", at the edge of {', '.join(edges)}"
    if label in tuning.untried and verdict != COLLAPSED:
        verdict += ", with untried values"
    trials = tuple(_describe_trial(point, tuning._define(label)) for point in tuning.rank_trials(label))
    if verdict == COLLAPSED:
        trials[0]["smaller"] = _suggest_smaller_rate(tuning, label)
    caveats = [*tuning.caveats, *_describe_failures(tuning.failures)]
    if ending := tuning.endings.get(label):
        trials[0]["ending"] = ending
        # Without this note, FedAvg with momentum would pass for FedAvg.
        if tuning.choices[label].get(MOMENTUM):
            caveats.append("the tuned settings include server momentum")
    if ending in _OPEN_ENDINGS and verdict != COLLAPSED:
        caveats.append(_OPEN_ENDINGS[ending])
    return Preparation(knows, tuning.selection_metric_text, verdict, trials, tuple(caveats))


def _suggest_smaller_rate(tuning: GridSearchResults, label: str) -> str:
    """Return half of one of the chosen rates: that whose trial ranks best, or else the first."""
    choice, *others = (trial.values for trial in tuning.rank_trials(label))
    halves = [{key: choice[key] / 2} for key in _RATE_NAMES if key in choice]
    if not halves:
        return "a smaller client.lr"
    tried = (half for values in others for half in halves if values == {**choice, **half})
    return format_settings(next(tried, halves[0]))


def _describe_failures(points: Sequence[TuningCandidateResult]) -> Iterator[str]:
    by_cause: dict[str, list[TuningCandidateResult]] = {}
    for point in points:
        # Each trial has its own file with the traceback.
        by_cause.setdefault(point.failure.partition("; the traceback")[0], []).append(point)
    for same in by_cause.values():
        settings = " and at ".join(point.settings_text for point in same)
        yield f"a trial ranks last because it failed, at {settings}: {same[0].failure}"


def _describe_trial(point: TuningCandidateResult, metric: Metric) -> dict[str, Any]:
    if point.has_score:
        score = choose_digits(point.mean, metric).format(point.mean)
    elif point.failure:
        score = "failed"
    elif point.is_undefined:
        score = UNDEFINED
    else:
        score = "diverged"
    return {"values": point.settings_text, "score": score, "runs": [*point.run_ids] or [""] * len(point.results)}
