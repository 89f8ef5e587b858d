"""A catalog holds the definitions of metrics, either for one run or for some stored runs.

A run's summary declares its custom metrics, because the process that reads it may lack their files.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Mapping, Sequence, Set
from dataclasses import dataclass, field, replace
from math import inf
from typing import Any, get_args

from fedsim.metrics.measured.groups import define_group_scores
from fedsim.metrics.measured.learning import define_latest_metric
from fedsim.metrics.measured.sampling import SAMPLING_VARIANCE
from fedsim.metrics.metric import (
    RESULT,
    EvaluatedModel,
    Fact,
    Metric,
    MetricDirection,
    Output,
    Reduction,
    define_per_client_metrics,
    define_per_cluster_metrics,
    define_test_metric,
)
from fedsim.metrics.registration import BUILT_IN, SHARED, add_to_shared
from fedsim.metrics.sampling_summary import get_section
from fedsim.metrics.summary_types import Summary
from fedsim.plugins import registrations
from fedsim.task import LearningTask, TaskMetric
from fedsim.task.metrics import configured_metrics, find_builtin_metric

_TASK_METRIC_NAME = re.compile(
    r"(?:latest_)?test_(.+)|cluster_(?:client_)?(.+)|(?:client|personal|last_seen)_(.+?)_"
    r"(?:mean|sd|q10|q50|q90|worst_decile|p[0-9]+|seen|never_seen|held_out|absent)"
)
"""Matches the names derived from a task metric. The matching group is the task metric's own name."""
_LATER_SCORES = ("test_average_precision", "test_balanced_accuracy", "test_precision", "test_recall")
"""A user's code may report these names. A run's `definitions` list them if they are fedsim's."""
_GROUP_SCORE_NAME = re.compile(r"group_(?:personal_)?([^.]+)\..+")
IN_DEVIATIONS = ", in standard deviations"


@dataclass(frozen=True)
class MetricCatalog:
    """The metrics that all runs share, and those of one run's plugins and task. A name may end in a `.tag`.

    `returned` collects the names that the run's plugins return, which need no definition. `borrowed` has the names
    of the metrics that come from another entry of the run's study. `unit_note` ends the title of each score that has
    the label's unit.

    >>> catalog = MetricCatalog()
    >>> catalog.define("test_top_7").better, catalog.find("test_top_0"), catalog.require("probe_variance.mifa").unit
    ('higher', None, 'norm^2')
    >>> [catalog.is_custom(name) for name in ("backdoor_success", "test_top_7", "client.accuracy")]
    [True, False, False]
    """

    plugin_metrics: Mapping[str, Metric] = field(default_factory=dict)
    task_metrics: Mapping[str, TaskMetric] = field(default_factory=dict)
    returned: set[str] = field(default_factory=set)
    borrowed: Set[str] = frozenset()
    unit_note: str = ""

    @property
    def registered(self) -> dict[str, Metric]:
        """The metrics apart from the task's, in the column order of rounds.csv."""
        return add_to_shared(self.plugin_metrics)

    def _get_registered(self, name: str) -> Metric | None:
        return self.plugin_metrics.get(name) or SHARED.get(name)

    def is_built_in(self, name: str) -> bool:
        """Return whether fedsim defines a metric, and the user has not taken its name."""
        base = name.partition(".")[0]
        return base in BUILT_IN and self._get_registered(base) is BUILT_IN[base]

    def is_custom(self, name: str) -> bool:
        """Return whether a name in a run's results comes from a rule or a hook."""
        if "." in name:
            return False
        if self.is_built_in(name):
            return _is_group_metric(name)
        return self._get_registered(name) is not None or self.find(name) is None

    def find(self, name: str) -> Metric | None:
        """Return a metric's definition, or None if it has none."""
        base = name.partition(".")[0]
        registered = self._get_registered(base)
        if registered is not None and base in BUILT_IN and not self.is_built_in(base):
            return registered if registered.tagged == (base != name) else BUILT_IN[base]
        if name in self.returned and _is_group_metric(name):
            return None
        parts = _TASK_METRIC_NAME.fullmatch(base)
        if registered is None or not registered.tagged:
            parts = parts or _GROUP_SCORE_NAME.fullmatch(name)
        if parts is None:
            return registered
        derived = self._derive_from_task_metric(parts[parts.lastindex or 0])
        return next((metric for metric in derived if metric.name == base), registered)

    def _derive_from_task_metric(self, name: str) -> tuple[Metric, ...]:
        metric = self.task_metrics.get(name) or find_builtin_metric(name)
        if metric is None:
            return ()
        test = define_test_metric(metric)
        return (
            test,
            define_latest_metric(test),
            *define_per_client_metrics(metric),
            *define_per_cluster_metrics(metric),
            *define_group_scores(metric),
        )

    def define(self, name: str) -> Metric:
        """Return a metric's definition, or a placeholder if it has none."""
        metric = self._define(name)
        if self.unit_note and has_label_unit(name):
            return replace(metric, title=metric.display_name + self.unit_note)
        return metric

    def _define(self, name: str) -> Metric:
        if metric := self.find(name):
            return metric
        base = name.partition(".")[0]
        # An unknown task metric is shown where the accuracy would be.
        if parts := _TASK_METRIC_NAME.fullmatch(base) or _GROUP_SCORE_NAME.fullmatch(name):
            start, end = parts.span(parts.lastindex or 0)
            like = BUILT_IN.get(f"{base[:start]}accuracy{base[end:]}")
            if like is not None and like.tagged == (base != name):
                outputs = tuple(output for output in like.shown_in or () if output != "progress")
                return Metric(base, "1", "a task metric of the run", signed=True, shown_in=outputs, model=like.model)
        return _define_placeholder(base)

    def is_defined(self, name: str) -> bool:
        """Return whether `define` knows a metric's unit and range."""
        return self.find(name) is not None

    def require(self, name: str) -> Metric:
        """Return a metric's definition. Raise AssertionError if the run may not report the name."""
        metric = self.find(name)
        if metric is None and name in self.returned:
            return self.define(name)
        assert metric is not None, f"{name}: not a registered metric; add it with fedsim.metrics.register"
        assert metric.tagged == (metric.name != name), (
            f"{name}: a name must have the form `name.tag` if and only if its metric is defined with tagged=True"
        )
        return metric

    def get_title(self, name: str) -> str:
        """Return a metric's label for tables and plots."""
        return format_title(name, self.define(name))

    def get_bounds(self, name: str) -> tuple[float, float]:
        """Return the least and the greatest value that a metric can have."""
        metric = self.define(name)
        return -inf if metric.signed else 0.0, metric.most

    def higher_is_better(self, name: str) -> bool:
        """Return False if lower values are better, or if neither are."""
        return self.define(name).better == "higher"

    def list_reported(self, facts: Iterable[Fact], further: Iterable[str] = ()) -> tuple[str, ...]:
        """Return the untagged metrics of a run with these features, and those of `further` that have a definition."""
        conditions = set(facts)
        metrics = {name: metric for name, metric in self.registered.items() if conditions.issuperset(metric.when)}
        metrics |= {name: found for name in further if (found := self.find(name))}
        return self._sort({name for name, metric in metrics.items() if not metric.tagged})

    def list_columns(self, names: Iterable[str]) -> tuple[str, ...]:
        """Return the header of rounds.csv for a run that reports these metrics."""
        return self._sort({metric.name for metric in map(self.require, names) if metric.column} | {"round"})

    def _sort(self, names: Set[str]) -> tuple[str, ...]:
        registered = self.registered
        return (*(name for name in registered if name in names), *sorted(names - registered.keys()))


@dataclass(frozen=True)
class _StoredCatalog(MetricCatalog):
    """Defines metrics as stored runs declared them. Summaries that were sent to a service can have any form."""

    summaries: Sequence[Summary] = ()

    def _define(self, name: str) -> Metric:
        if self.is_built_in(name) and not self._is_replaced(name):
            return self._define_built_in(name)
        base = name.partition(".")[0]
        metric = super()._define(name)
        for summary in self.summaries:
            better = _get(summary.get("better"), base)
            declared = _get(summary.get("declared_metrics"), base)
            if summary and better is None and declared is None:
                continue
            # A running run has declared nothing yet, and one from before release 0.10 only a part.
            if _get(declared, "unit") is None:
                metric = get_process_catalog().define(name)
            if better in get_args(MetricDirection):
                metric = replace(metric, better=better)
            if _is_declaration(declared):
                return _apply_declaration(metric, declared)
            if better:
                break
        return metric

    def is_defined(self, name: str) -> bool:
        declarations = [_get(summary.get("declared_metrics"), name.partition(".")[0]) for summary in self.summaries]
        if super().is_defined(name) or any(_get(declared, "unit") for declared in declarations):
            return True
        # As in `define`, only this process can complete what is not declared in full.
        is_partial = any(declarations) or not all(self.summaries)
        return is_partial and get_process_catalog().is_defined(name)

    def _is_replaced(self, name: str) -> bool:
        if not self.summaries:
            return False
        return all(_get(summary.get("declared_metrics"), name) for summary in self.summaries)

    def _define_built_in(self, name: str) -> Metric:
        summaries = self.summaries
        # A run that has ended says whether the metric of this name is fedsim's.
        if name == SAMPLING_VARIANCE and summaries and all(summaries) and not any(map(get_section, summaries)):
            return replace(_define_placeholder(name), shown_in=RESULT)
        if _is_group_metric(name) and any(_get(summary.get("final"), name) is not None for summary in summaries):
            return _define_placeholder(name)
        for summary in summaries if name in _LATER_SCORES else ():
            is_reported = summary.get("status") and _get(summary.get("final"), name) is not None
            if is_reported and not _get(summary.get("definitions"), name.removeprefix("test_")):
                better = _get(summary.get("better"), name)
                better = better if better in get_args(MetricDirection) else None
                return replace(
                    super()._define(name), meaning="a metric of the run", better=better, signed=True, most=inf
                )
        return super()._define(name)


def build_catalog(
    task: LearningTask | None, plugin_files: Collection[str], other_files: Collection[str] = ()
) -> MetricCatalog:
    """Return the catalog of a run. If two of its files register one name, the first file's definition holds.

    Of the `other_files`, it has only the metrics with a function, because the run's code returns no others.
    """
    plugin_metrics: dict[str, Metric] = {}
    for file in plugin_files:
        for name, metric in registrations.get_registered(file).items():
            plugin_metrics.setdefault(name, metric)
    own = {*plugin_metrics}
    for file in other_files:
        for name, metric in registrations.get_registered(file).items():
            if metric.of is not None:
                plugin_metrics.setdefault(name, metric)
    task_metrics = None if task is None else task.metrics
    return MetricCatalog(
        plugin_metrics, {metric.name: metric for metric in task_metrics or ()}, borrowed=plugin_metrics.keys() - own
    )


def read_catalog(summaries: Iterable[Summary], unit_note: str = "") -> MetricCatalog:
    """Return the catalog whose `define` follows these runs' summaries. The first run that declares a metric decides."""
    return _StoredCatalog(summaries=[one if isinstance(one, Mapping) else {} for one in summaries], unit_note=unit_note)


def get_process_catalog() -> MetricCatalog:
    """Return every metric that this process has loaded, for callers without a run. The latest definition holds."""
    return MetricCatalog(registrations.merge_all(), configured_metrics)


def format_title(name: str, metric: Metric) -> str:
    """Return a metric's label with the name's tag, except for `this`, which means the run's own strategy."""
    tag = name.partition(".")[2]
    return metric.display_name if tag in ("", "this") else f"{metric.display_name}, {tag}"


def has_label_unit(name: str) -> bool:
    """Return whether a score of a regression changes with the label's unit. A user's metric is taken to.

    >>> [has_label_unit(name) for name in ("client_mae_q10", "test_pinball", "test_loss", "test_r2", "group_weight.a")]
    [True, True, False, False, False]
    """
    base = name.partition(".")[0]
    parts = _TASK_METRIC_NAME.fullmatch(base) or _GROUP_SCORE_NAME.fullmatch(name)
    if parts is None:
        return False
    score = parts[parts.lastindex or 0]
    return score in ("mae", "mse", "rmse") or BUILT_IN.keys().isdisjoint((base, f"test_{score}"))


def _is_group_metric(name: str) -> bool:
    # fedsim reports these only with a tag, so the bare name stays free for a user's metric.
    return name in BUILT_IN and "groups" in BUILT_IN[name].when


def _define_placeholder(name: str) -> Metric:
    return Metric(name, "1", "a custom metric of the run", signed=True)


def _is_declaration(declared: object) -> bool:
    return (
        isinstance(_get(declared, "shown_in"), list)
        and _get(declared, "model") in (None, *get_args(EvaluatedModel))
        and _get(declared, "over_rounds") in get_args(Reduction)
    )


def _apply_declaration(metric: Metric, declared: Mapping[str, Any]) -> Metric:
    if isinstance(unit := declared.get("unit"), str):
        better = declared.get("better")
        most = declared.get("most")
        metric = Metric(
            metric.name,
            unit,
            metric.meaning,
            better if better in get_args(MetricDirection) else None,
            tagged=declared.get("tagged") is True,
            reproducible=declared.get("reproducible") is not False,
            signed=declared.get("signed") is not False,
            most=most if isinstance(most, float) else inf,
        )
    return replace(
        metric,
        title=str(declared.get("title", "")),
        meaning=str(declared.get("meaning", "")),
        shown_in=tuple(output for output in get_args(Output) if output in declared["shown_in"]),
        model=declared.get("model"),
        over_rounds=declared["over_rounds"],
    )


def _get(section: object, key: str) -> Any:
    return section.get(key) if isinstance(section, Mapping) else None
