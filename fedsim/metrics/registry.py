"""Look up a metric by its name alone, among all that this process has loaded.

These functions serve the public API, the checks of input and the labels of axes. Code that has a run, or stored runs,
asks their catalog instead.
"""

from __future__ import annotations

from math import inf

from fedsim.metrics.catalog import MetricCatalog, format_title, get_process_catalog
from fedsim.metrics.metric import Metric
from fedsim.metrics.registration import METRICS as METRICS
from fedsim.metrics.registration import load_builtin_metrics as load_builtin_metrics
from fedsim.metrics.registration import register as register
from fedsim.plugins.typo_suggestions import did_you_mean
from fedsim.task.metrics import configured_metrics

MAIN_METRICS = ("test_accuracy", "node_accuracy_mean", "test_loss", "node_loss_mean", "distance", "consensus_distance")
"""The main metrics of a run, most important first. Summaries show the first one reported, or all if space allows."""
_LOSSES = ("train_loss", "test_loss", "node_loss_mean", "cluster_loss", "domain_loss")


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
    return get_process_catalog().find(name)


def get_metric_or_placeholder(name: str) -> Metric:
    """Return the metric for a name found in a stored run, or a placeholder if this process does not know it.

    >>> get_metric_or_placeholder("test_hits").better, get_metric_or_placeholder("test_hits").display_name
    (None, 'test hits')
    """
    return get_process_catalog().define(name)


def check_metric_name(name: str, *others: str) -> str | None:
    """Return an error message if `name` is not a metric, else None. The message suggests a similar name.

    `others` are further names that may be suggested.

    >>> check_metric_name("test_acuracy")
    "'test_acuracy' is not a metric; did you mean 'test_accuracy'?"
    """
    if get_metric_definition(name) is not None:
        return None
    candidates = (*METRICS, *(f"test_{task_metric}" for task_metric in configured_metrics.copy()), *others)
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


def format_unit(name: str, metric: Metric | None = None) -> str:
    """Return a metric's unit for an axis label, or an empty string if it is dimensionless.

    >>> format_unit("update_variance"), format_unit("virtual_s"), format_unit("test_accuracy")
    ('norm²', 's', '')
    """
    unit = (metric or get_metric_or_placeholder(name)).unit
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
    return format_title(name, metric or get_metric_or_placeholder(name))


def get_metric_bounds(name: str) -> tuple[float, float]:
    """Return the least and the greatest value that a metric can have.

    >>> get_metric_bounds("test_accuracy"), get_metric_bounds("test_loss"), get_metric_bounds("weight_bias")
    ((0.0, 1.0), (0.0, inf), (-inf, inf))
    """
    return get_process_catalog().get_bounds(name)


def get_target_bounds(name: str, catalog: MetricCatalog) -> tuple[float, float]:
    """Return the range of a target. The built-in losses are never negative, but others are, such as Poisson's."""
    low, high = catalog.get_bounds(name)
    is_loss = catalog.define(name).name.removeprefix("latest_") in _LOSSES
    return -inf if is_loss else low, high


def check_target_in_metric_range(name: str, target: float, catalog: MetricCatalog | None = None) -> str | None:
    """Return an error message if `target` is outside the metric's range, else None.

    >>> check_target_in_metric_range("test_accuracy", 90)
    'test_accuracy is a fraction between 0 and 1, so it never reaches 90'
    >>> check_target_in_metric_range("test_mse", -1)
    'test_mse is never below 0, so it never reaches -1'
    >>> check_target_in_metric_range("test_accuracy", 0.9)
    """
    low, high = get_target_bounds(name, catalog or get_process_catalog())
    if (low, high) == (0, 1) and not low <= target <= high:
        return f"{name} is a fraction between 0 and 1, so it never reaches {target:g}"
    if target > high:
        return f"{name} is never above {high:g}, so it never reaches {target:g}"
    if target < low:
        return f"{name} is never below 0, so it never reaches {target:g}"
    return None


def describe_if_higher_or_lower_is_better(name: str, metric: Metric | None = None) -> str:
    """Return a title suffix that says whether higher or lower values of a metric are better, or "" if neither.

    >>> describe_if_higher_or_lower_is_better("test_accuracy"), describe_if_higher_or_lower_is_better("params_norm")
    ('; higher is better', '')
    """
    better = (metric or get_metric_or_placeholder(name)).better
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
    return get_process_catalog().higher_is_better(name)
