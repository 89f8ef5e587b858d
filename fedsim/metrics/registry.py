"""The registry of all built-in and custom metrics, with functions to look them up by name."""

from __future__ import annotations

import re
from collections.abc import Iterable, Set
from importlib import import_module
from math import inf
from pkgutil import iter_modules
from typing import get_args

from fedsim.compat.tables import FIRST_METRICS
from fedsim.metrics import measured
from fedsim.metrics.measured import SUBJECTS
from fedsim.metrics.measured.groups import define_group_scores
from fedsim.metrics.measured.learning import define_latest_metric
from fedsim.metrics.metric import (
    EvaluatedModel,
    Fact,
    Metric,
    Output,
    Reduction,
    define_per_client_metrics,
    define_per_cluster_metrics,
    define_test_metric,
)
from fedsim.plugins.typo_suggestions import did_you_mean
from fedsim.task.metrics import configured_metrics, find_configured_metric

METRICS: dict[str, Metric] = {}
"""The registered metrics by name, in the column order of rounds.csv. A task may define further metrics."""

_reported_by_plugins: set[str] = set()
"""The names that user code has returned without registering them."""
_built_in: set[str] = set()
_replaced: dict[str, Metric] = {}
"""The built-in metrics whose names the user has taken."""

_TASK_METRIC_NAME = re.compile(
    r"(?:latest_)?test_(.+)|cluster_(?:client_)?(.+)|(?:client|personal|last_seen)_(.+?)_"
    r"(?:mean|sd|q10|q50|q90|worst_decile|p[0-9]+|seen|never_seen|held_out|absent)"
)
"""Matches the names derived from a task metric. The matching group is the task metric's own name."""
_GROUP_SCORE_NAME = re.compile(r"group_(?:personal_)?([^.]+)\..+")

MAIN_METRICS = ("test_accuracy", "node_accuracy_mean", "test_loss", "node_loss_mean", "distance", "consensus_distance")
"""The main metrics of a run, most important first. Summaries show the first one reported, or all if space allows."""


def register(metric: Metric) -> Metric:
    """Add a custom metric to the registry. It replaces a built-in one of its name that was added after release 0.1.

    Parameters
    ----------
    metric : the metric's definition. If its field `of` holds a function, fedsim calls that function after each round
        to compute the metric's value.

    Returns
    -------
    The same metric.

    Raises
    ------
    AssertionError : the name is taken, or the metric breaks the conventions in `fedsim.metrics.metric`.

    Examples
    --------
    A metric that is computed from each round::

        register(Metric("max_weight", "1", "largest parameter", of=lambda round: float(round.params.max())))
    """
    assert re.fullmatch(r"[a-z][a-z0-9]*(_[a-z0-9]+)*", metric.name), (
        f"{metric.name}: a metric's name must be snake_case"
    )
    replaces = metric.name in _built_in and metric.name not in FIRST_METRICS
    assert replaces or metric.name not in METRICS, f"{metric.name}: a metric with this name is already registered"
    assert (metric.unit == "s") == metric.name.endswith("_s"), (
        f"{metric.name}: a metric's name must end in _s if and only if its unit is seconds, got unit {metric.unit!r}"
    )
    assert metric.unit, f"{metric.name}: the metric needs a `unit`; use '1' if it has none"
    assert metric.meaning, f"{metric.name}: the metric needs a description in `meaning`"
    assert not (metric.tagged and metric.column), (
        f"{metric.name}: a tagged metric cannot be a column of rounds.csv; pass column=False"
    )
    assert set(metric.shown_in or ()) <= {*get_args(Output)}, (
        f"{metric.name}: `shown_in` must be a tuple with some of {get_args(Output)}, got {metric.shown_in!r}"
    )
    assert metric.model in (None, *get_args(EvaluatedModel)), (
        f"{metric.name}: `model` must be None or one of {get_args(EvaluatedModel)}, got {metric.model!r}"
    )
    assert metric.over_rounds in get_args(Reduction), (
        f"{metric.name}: `over_rounds` must be one of {get_args(Reduction)}, got {metric.over_rounds!r}"
    )
    if replaces:
        _built_in.remove(metric.name)
        _replaced[metric.name] = METRICS.pop(metric.name)
    METRICS[metric.name] = metric
    return metric


def find_metric(name: str) -> Metric:
    """Return the definition of a metric, whose name may end in a `.tag`. Raise AssertionError if it is unknown.

    >>> find_metric("probe_variance.fedvarp").unit
    'norm^2'
    """
    metric = get_metric_definition(name)
    if metric is None and name in _reported_by_plugins:
        return get_metric_or_placeholder(name)
    assert metric is not None, f"{name}: not a registered metric; add it with fedsim.metrics.register"
    assert metric.tagged == (metric.name != name), (
        f"{name}: a name must have the form `name.tag` if and only if its metric is defined with tagged=True"
    )
    return metric


def accept_metric_names(names: Iterable[str]) -> None:
    """Let runs report these names without a definition. The names stay free for `register`."""
    _reported_by_plugins.update(names)


def is_built_in_metric(name: str) -> bool:
    """Return whether fedsim itself defines a metric, whose name may end in a `.tag`."""
    return name.partition(".")[0] in _built_in


def is_custom_metric(name: str) -> bool:
    """Return whether a name in a run's results comes from a rule or a hook, and is not one of fedsim's own.

    >>> is_custom_metric("backdoor_success"), is_custom_metric("test_top_7"), is_custom_metric("client.accuracy")
    (True, False, False)
    """
    if "." in name or name in _built_in:
        return _is_group_metric(name)
    return name in METRICS or get_metric_definition(name) is None


def _is_group_metric(name: str) -> bool:
    # fedsim reports these only with a tag, so the bare name stays free for a user's metric.
    return name in _built_in and "groups" in METRICS[name].when


def list_custom_directions(reported: Iterable[str]) -> dict[str, str]:
    """Return whether higher or lower is better for the metrics that another process may not know."""
    definitions = {name: get_metric_definition(name) for name in (*METRICS, *reported) if name not in _built_in}
    return {name: metric.better for name, metric in definitions.items() if metric and metric.better}


def get_metric_definition(name: str) -> Metric | None:
    """Return the definition of a reported metric name, or None if the name is unknown.

    Some names, such as `test_top_7`, refer to an evaluation metric from the `task:` section of a scenario. For those,
    the most recently loaded `task:` section is used.

    >>> get_metric_definition("test_top_7").name
    'test_top_7'
    >>> get_metric_definition("test_top_0")
    >>> get_metric_definition("probe_variance.fedvarp").tagged
    True
    """
    base = name.split(".", 1)[0]
    if base in _replaced:
        return METRICS[base] if METRICS[base].tagged == (base != name) else _replaced[base]
    if name in _reported_by_plugins and _is_group_metric(name):
        return None
    parts = _TASK_METRIC_NAME.fullmatch(base)
    if base not in METRICS or not METRICS[base].tagged:
        parts = parts or _GROUP_SCORE_NAME.fullmatch(name)
    metric = None if parts is None else find_configured_metric(str(parts[parts.lastindex or 0]))
    task_metrics = (
        ()
        if metric is None
        else (
            define_test_metric(metric),
            define_latest_metric(define_test_metric(metric)),
            *define_per_client_metrics(metric),
            *define_per_cluster_metrics(metric),
            *define_group_scores(metric),
        )
    )
    return next((candidate for candidate in task_metrics if candidate.name == base), None) or METRICS.get(base)


def get_metric_or_placeholder(name: str) -> Metric:
    """Return the metric for a name found in a stored run, or a placeholder if this process does not know it.

    >>> get_metric_or_placeholder("test_hits").better, get_metric_or_placeholder("test_hits").display_name
    (None, 'test hits')
    """
    if metric := get_metric_definition(name):
        return metric
    base = name.split(".", 1)[0]
    # An unknown task metric is shown where the accuracy would be.
    if parts := _TASK_METRIC_NAME.fullmatch(base) or _GROUP_SCORE_NAME.fullmatch(name):
        start, end = parts.span(parts.lastindex or 0)
        like = METRICS.get(f"{base[:start]}accuracy{base[end:]}")
        if like is not None and like.tagged == (base != name):
            outputs = tuple(output for output in like.shown_in or () if output != "progress")
            return Metric(base, "1", "a task metric of the run", signed=True, shown_in=outputs, model=like.model)
    return Metric(base, "1", "a custom metric of the run", signed=True)


def check_metric_name(name: str, *others: str) -> str | None:
    """Return an error message if `name` is not a metric, else None. The message suggests a similar name.

    `others` are further names that may be suggested.

    >>> check_metric_name("test_acuracy")
    "'test_acuracy' is not a metric; did you mean 'test_accuracy'?"
    """
    if get_metric_definition(name) is not None:
        return None
    candidates = (*METRICS, *(f"test_{task_metric}" for task_metric in configured_metrics), *others)
    return f"{name!r} is not a metric{did_you_mean(name, candidates)}"


def explain_unrankable_metric(name: str) -> str | None:
    """Return an error message if runs cannot be ranked by this metric, else None.

    >>> explain_unrankable_metric("params_norm")
    'params_norm cannot be used to rank runs, because neither higher nor lower is better; choose another metric'
    """
    metric = get_metric_definition(name)
    if metric is None or metric.better is not None:
        return check_metric_name(name)
    if metric.name not in METRICS:
        return (
            f"{name} does not say whether higher or lower is better; "
            "set the metric's attribute `better` to 'higher' or 'lower'"
        )
    return f"{name} cannot be used to rank runs, because neither higher nor lower is better; choose another metric"


def format_unit(name: str) -> str:
    """Return a metric's unit for an axis label, or an empty string if it is dimensionless.

    >>> format_unit("update_variance"), format_unit("virtual_s"), format_unit("test_accuracy")
    ('norm²', 's', '')
    """
    unit = get_metric_or_placeholder(name).unit
    return "" if unit in ("1", "0/1") else unit.replace("^2", "²")


def get_display_name(name: str, metric: Metric | None = None) -> str:
    """Return a metric's label for tables and plots.

    A tag (the part of the name after the dot) is appended, except for `this`, which means the run's own strategy.

    >>> get_display_name("test_accuracy")
    'test accuracy'
    >>> get_display_name("virtual_s")
    'simulated time (s)'
    >>> get_display_name("probe_variance.this")
    'variance of the applied update'
    >>> get_display_name("probe_variance.fedvarp")
    'variance of the applied update, fedvarp'
    """
    label = (metric or get_metric_or_placeholder(name)).display_name
    tag = name.partition(".")[2]
    return label if tag in ("", "this") else f"{label}, {tag}"


def get_metric_bounds(name: str) -> tuple[float, float]:
    """Return the least and the greatest value that a metric can have.

    >>> get_metric_bounds("test_accuracy"), get_metric_bounds("test_loss"), get_metric_bounds("weight_bias")
    ((0.0, 1.0), (0.0, inf), (-inf, inf))
    """
    metric = get_metric_or_placeholder(name)
    return -inf if metric.signed else 0.0, metric.most


def check_target_in_metric_range(name: str, target: float) -> str | None:
    """Return an error message if `target` is outside the metric's range, else None.

    >>> check_target_in_metric_range("test_accuracy", 90)
    'test_accuracy is a fraction between 0 and 1, so it never reaches 90'
    >>> check_target_in_metric_range("test_loss", -1)
    'test_loss is never below 0, so it never reaches -1'
    >>> check_target_in_metric_range("test_accuracy", 0.9)
    """
    low, high = get_metric_bounds(name)
    if (low, high) == (0, 1) and not low <= target <= high:
        return f"{name} is a fraction between 0 and 1, so it never reaches {target:g}"
    if target > high:
        return f"{name} is never above {high:g}, so it never reaches {target:g}"
    if target < low:
        return f"{name} is never below 0, so it never reaches {target:g}"
    return None


def check_metrics_registered(names: Iterable[str]) -> None:
    """Raise AssertionError if one of the names is not a registered metric."""
    for name in names:
        metric = METRICS.get(name)
        if metric is None or metric.tagged:
            find_metric(name)


def list_csv_columns(names: Iterable[str]) -> tuple[str, ...]:
    """Return the header of rounds.csv for a run that reports the given metrics.

    Parameters
    ----------
    names : the reported metric names. Metrics without a column are skipped, such as those that have several
        values per round.

    Returns
    -------
    The column names: `round` first, then the metrics in the order in which they were registered.

    Raises
    ------
    AssertionError : a name is not a registered metric.

    Examples
    --------
    >>> list_csv_columns(["test_loss", "cohort_size", "probe_variance.fedvarp"])
    ('round', 'cohort_size', 'test_loss')
    """
    selected = {metric.name for metric in map(find_metric, names) if metric.column} | {"round"}
    return _sort_metric_names(selected)


def _sort_metric_names(names: Set[str]) -> tuple[str, ...]:
    """Sort metric names: first the registered metrics in registration order, then the others alphabetically."""
    return (*(name for name in METRICS if name in names), *sorted(names - METRICS.keys()))


def list_reported_metrics(facts: Iterable[Fact], strategy_metrics: Iterable[str] = ()) -> tuple[str, ...]:
    """Return the names of the metrics that a run reports, given the features that it uses, such as a virtual clock.

    Metrics with several values per round, such as one value per strategy, are left out.

    Parameters
    ----------
    facts : the names of the features that the run uses, such as "clock". The constant `FACTS` lists all such names.
    strategy_metrics : the names of further metrics that the run's strategy reports.

    Returns
    -------
    The metric names, in the order in which the metrics were registered.

    Examples
    --------
    >>> "num_late" in list_reported_metrics(["server"]), "num_late" in list_reported_metrics(["server", "clock"])
    (False, True)
    """
    conditions = set(facts)
    reported = {name for name, metric in METRICS.items() if conditions.issuperset(metric.when) and not metric.tagged}
    return _sort_metric_names(
        reported
        | {
            name
            for name in strategy_metrics
            if (metric := get_metric_definition(name)) is not None and not metric.tagged
        }
    )


def describe_if_higher_or_lower_is_better(name: str) -> str:
    """Return a title suffix that says whether higher or lower values of a metric are better, or "" if neither.

    >>> describe_if_higher_or_lower_is_better("test_accuracy"), describe_if_higher_or_lower_is_better("params_norm")
    ('; higher is better', '')
    """
    better = get_metric_or_placeholder(name).better
    return f"; {better} is better" if better else ""


def higher_is_better(name: str) -> bool:
    """Return whether higher values of a metric are better.

    Parameters
    ----------
    name : the metric's name.

    Returns
    -------
    True if higher is better. False if lower is better, if neither is, or if the metric is unknown.

    Examples
    --------
    >>> higher_is_better("test_accuracy"), higher_is_better("node_accuracy_std"), higher_is_better("test_loss")
    (True, False, False)
    """
    return get_metric_or_placeholder(name).better == "higher"


def load_builtin_metrics() -> None:
    """Rebuild the registry of metrics from the modules in `fedsim.metrics.measured`."""
    METRICS.clear()
    _built_in.clear()
    _replaced.clear()
    modules = [module.name for module in iter_modules(measured.__path__)]
    for name in sorted(modules, key=lambda name: (SUBJECTS.index(name) if name in SUBJECTS else len(SUBJECTS), name)):
        for metric in import_module(f"{measured.__name__}.{name}").METRICS:
            register(metric)
    _built_in.update(METRICS)


load_builtin_metrics()
