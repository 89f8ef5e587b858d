"""Every number that a run reports, found in the files of the room `measured`, and asked for by name."""

from __future__ import annotations

import re
from collections.abc import Iterable, Set
from importlib import import_module
from math import inf
from pkgutil import iter_modules

from fedsim.metrics import measured
from fedsim.metrics.measured import SUBJECTS
from fedsim.metrics.metric import Fact, Metric, of_clients, of_clusters, of_task
from fedsim.plugins.suggestions import did_you_mean
from fedsim.task.metrics import brought, known

METRICS: dict[str, Metric] = {}
"""All metrics of the files by name, in the order in which rounds.csv shows them; a task may bring others."""

_CLIENTS = ("client_", "personal_")
_OF_TASK = re.compile(
    r"test_(.+)|(?:client|personal)_(.+?)_(?:mean|sd|q10|q50|q90|worst_decile|p[0-9]+)|cluster_(?:client_)?(.+)"
)
"""What a task's metric is reported as; the metric itself is a group."""

HEADLINES = ("test_accuracy", "node_accuracy_mean", "test_loss", "node_loss_mean", "distance", "consensus_distance")
"""What a run is judged by at a glance: the first of these that it reports, or all of them where there is room."""


def register(metric: Metric) -> Metric:
    """Add a metric. A second one of the same name, or a name against the conventions, is a mistake of ours."""
    assert re.fullmatch(r"[a-z][a-z0-9]*(_[a-z0-9]+)*", metric.name), f"{metric.name}: not snake_case"
    assert metric.name not in METRICS, f"{metric.name}: registered twice"
    assert (metric.unit == "s") == metric.name.endswith("_s"), f"{metric.name}: _s is the suffix of seconds"
    assert metric.unit, f"{metric.name}: needs a unit"
    assert metric.meaning, f"{metric.name}: needs a meaning"
    assert not (metric.tagged and metric.column), f"{metric.name}: a family is no column"
    METRICS[metric.name] = metric
    return metric


def find(name: str) -> Metric:
    """Return the metric that a reported name belongs to: `probe_variance.fedvarp` -> `probe_variance`.

    >>> find("probe_variance.fedvarp").unit
    'norm^2'
    """
    metric = metric_of(name)
    assert metric is not None, f"{name}: not a registered metric"
    assert metric.tagged == (metric.name != name), f"{name}: a tag belongs to tagged metrics, and only to them"
    return metric


def metric_of(name: str) -> Metric | None:
    """Return the metric that a name belongs to, None when there is none; a task's as the latest task has it.

    >>> metric_of("test_top_7").name, metric_of("test_top_0"), metric_of("probe_variance.fedvarp").tagged
    ('test_top_7', None, True)
    """
    base = name.split(".", 1)[0]
    parts = _OF_TASK.fullmatch(base)
    metric = None if parts is None else known(str(parts[parts.lastindex or 0]))
    told = () if metric is None else (of_task(metric), *of_clients(metric), *of_clusters(metric))
    return next((one for one in told if one.name == base), None) or METRICS.get(base)


def reported(name: str) -> Metric:
    """Return the metric of a name that runs have; of a task's own in another process nobody here knows more.

    >>> reported("test_hits").better, reported("test_hits").words
    (None, 'test hits')
    """
    return metric_of(name) or Metric(name.split(".", 1)[0], "1", "known to its runs alone", signed=True)


def unknown(name: str, *others: str) -> str | None:
    """Return that there is no metric of a name, and which was meant, it or one of the `others`; None when there is.

    >>> unknown("test_acuracy")
    "'test_acuracy' is no metric; did you mean 'test_accuracy'?"
    """
    if metric_of(name) is not None:
        return None
    return f"{name!r} is no metric{did_you_mean(name, (*METRICS, *(f'test_{own}' for own in brought), *others))}"


def no_goal(name: str) -> str | None:
    """Return why nothing can be judged by a metric, None when it can: it must be known which way is better.

    >>> no_goal("params_norm")
    'of params_norm neither more nor less is better, so that nothing can be judged by it'
    """
    metric = metric_of(name)
    if metric is None or metric.better is not None:
        return unknown(name)
    if metric.name not in METRICS:
        return f"{name} does not say which way is better; give the metric an attribute `better`, 'higher' or 'lower'"
    return f"of {name} neither more nor less is better, so that nothing can be judged by it"


def of_tasks(names: Iterable[str]) -> list[str]:
    """Return those names that a task's metrics have, but for accuracy, by name, then what is first told of clients.

    >>> of_tasks(["test_r2", "test_accuracy", "client_r2_mean", "client_r2_q10", "test_loss", "test_mse"])
    ['test_mse', 'test_r2', 'client_r2_mean']
    """
    names = {*names}
    told = {name for name in names if name.startswith("test_")} - {"test_accuracy", "test_loss"}
    wanted = {name for name in names if name.startswith(_CLIENTS) and name.endswith(("_mean", "_worst_decile"))}
    return sorted(told) + sorted(wanted)


def unit_words(name: str) -> str:
    """Return the unit of a metric as an axis shows it; nothing for a pure number.

    >>> unit_words("update_variance"), unit_words("virtual_s"), unit_words("test_accuracy")
    ('norm²', 's', '')
    """
    unit = reported(name).unit
    return "" if unit in ("1", "0/1") else unit.replace("^2", "²")


def called(name: str) -> str:
    """Return what terminal, reports, pages and figures call a metric; the tag `this` is the run's own update.

    >>> called("test_accuracy"), called("virtual_s"), called("probe_variance.this"), called("probe_variance.fedvarp")
    ('test accuracy', 'simulated time (s)', 'variance of the applied update', 'variance of the applied update, fedvarp')
    """
    words, tag = reported(name).words, name.partition(".")[2]
    return words if tag in ("", "this") else f"{words}, {tag}"


def bounds(name: str) -> tuple[float, float]:
    """Return the least and the greatest value that a metric can have.

    >>> bounds("test_accuracy"), bounds("test_loss"), bounds("weight_bias")
    ((0.0, 1.0), (0.0, inf), (-inf, inf))
    """
    metric = reported(name)
    return -inf if metric.signed else 0.0, metric.most


def out_of_reach(name: str, target: float) -> str | None:
    """Return why a metric can never have a value, None when it can.

    >>> out_of_reach("test_accuracy", 90)
    'test_accuracy is a share, between 0 and 1: it never reaches 90'
    >>> out_of_reach("test_loss", -1)
    'test_loss is never below 0: it never reaches -1'
    >>> out_of_reach("test_accuracy", 0.9)
    """
    low, high = bounds(name)
    if (low, high) == (0, 1) and not low <= target <= high:
        return f"{name} is a share, between 0 and 1: it never reaches {target:g}"
    if target > high:
        return f"{name} is never above {high:g}: it never reaches {target:g}"
    if target < low:
        return f"{name} is never below 0: it never reaches {target:g}"
    return None


def check(names: Iterable[str]) -> None:
    """Assert that every name is registered."""
    for name in names:
        metric = METRICS.get(name)
        if metric is None or metric.tagged:
            find(name)


def columns(names: Iterable[str]) -> tuple[str, ...]:
    """Return the header of rounds.csv for a run that reports these metrics: `round` first, then registry order.

    >>> columns(["test_loss", "cohort_size", "probe_variance.fedvarp"])
    ('round', 'cohort_size', 'test_loss')
    """
    wanted = {metric.name for metric in map(find, names) if metric.column} | {"round"}
    return _in_order(wanted)


def _in_order(names: Set[str]) -> tuple[str, ...]:
    """Return names in the order of the registry, then those that a task brought by name."""
    return (*(name for name in METRICS if name in names), *sorted(names - METRICS.keys()))


def appearing(facts: Iterable[Fact], told: Iterable[str] = ()) -> tuple[str, ...]:
    """Return the metrics that a run of this kind reports, without tagged ones; `told` are those its strategy tells.

    >>> "num_late" in appearing(["server"]), "num_late" in appearing(["server", "clock"])
    (False, True)
    """
    held = set(facts)
    there = {name for name, metric in METRICS.items() if held.issuperset(metric.when) and not metric.tagged}
    return _in_order(there | {name for name in told if (metric := metric_of(name)) is not None and not metric.tagged})


def direction(name: str) -> str:
    """Return what a title adds on which way is better, nothing where neither is.

    >>> direction("test_accuracy"), direction("params_norm")
    ('; higher is better', '')
    """
    better = reported(name).better
    return f"; {better} is better" if better else ""


def higher_is_better(name: str) -> bool:
    """Return whether more of a metric is better, and not less, or neither.

    >>> higher_is_better("test_accuracy"), higher_is_better("node_accuracy_std"), higher_is_better("test_loss")
    (True, False, False)
    """
    return reported(name).better == "higher"


def collect() -> None:
    """Register what the files of the room `measured` hold."""
    METRICS.clear()
    found = [module.name for module in iter_modules(measured.__path__)]
    for name in sorted(found, key=lambda name: (SUBJECTS.index(name) if name in SUBJECTS else len(SUBJECTS), name)):
        for metric in import_module(f"{measured.__name__}.{name}").METRICS:
            register(metric)


collect()
