"""Select the metrics that an output shows, from their declarations.

A run's summary records the declarations of custom metrics, because the process that shows the run may lack their file.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from fnmatch import fnmatchcase
from math import isfinite
from typing import Any, get_args

from fedsim.metrics.catalog import MetricCatalog
from fedsim.metrics.metric import RESULT, Metric, Output
from fedsim.metrics.registration import BUILT_IN
from fedsim.task.plugin import CustomMetric

_SHARED = MetricCatalog()
_CUSTOM = "custom metrics"
_PER_CLIENT = "per-client metrics"
_REQUESTED = "requested metrics"
_COLUMN_ORDER = (
    "personal_*_mean", "test_accuracy", "test_*", "attack_success_rate", "attackers_mean", "attacker_weight",
    "skipped_steps", _CUSTOM, _PER_CLIENT, _REQUESTED, "node_accuracy_mean", "test_loss", "node_loss_mean", "distance",
    "consensus_distance", "update_variance", "probe_variance.this", "probe_bias2.this", "objective_tv",
    "sampling_variance",
)  # fmt: skip
"""The order of the columns that programs may rely on. Other built-in metrics follow by name."""
RANKED_ON_REQUEST = frozenset({"update_variance"})
"""The metrics that default views show without ranking them, because no strategy aims to improve them."""


def is_shown(metric: Metric, output: Output) -> bool:
    """Return whether an output shows a metric without being asked."""
    if metric.shown_in is None:
        return output in RESULT and not metric.tagged and not _is_built_in(metric)
    return output in metric.shown_in


def _is_built_in(metric: Metric) -> bool:
    # Views change a metric's title and direction, but not its meaning.
    return metric.name in BUILT_IN and metric.meaning == BUILT_IN[metric.name].meaning


def select_metrics(
    names: Iterable[str],
    output: Output,
    define: Callable[[str], Metric] = _SHARED.define,
    requested: Sequence[str] = (),
) -> list[str]:
    """Return those of the reported `names` that an output shows, and the `requested` ones, most important first.

    >>> select_metrics(["test_r2", "test_loss", "test_accuracy", "client_r2_mean", "client_r2_q10", "round_s"], "table")
    ['test_accuracy', 'test_r2', 'client_r2_mean', 'test_loss']
    """
    shown = sorted(name for name in {*names} if is_shown(define(name), output))
    if output == "table":  # A table compares runs, so it leaves out a run's estimates for other strategies.
        shown = [name for name in shown if name.endswith(".this") or f"{name.partition('.')[0]}.this" not in shown]

    def find_position(name: str) -> int:
        if name in _COLUMN_ORDER:
            return _COLUMN_ORDER.index(name)
        if name not in shown:
            return _COLUMN_ORDER.index(_REQUESTED)
        kinds = [pattern for pattern in _COLUMN_ORDER if fnmatchcase(name, pattern)]
        kinds += [_PER_CLIENT] if name.startswith(("client_", "personal_", "last_seen_")) else []
        kinds += [_CUSTOM] if _SHARED.is_custom(name) else []
        return _COLUMN_ORDER.index(kinds[0]) if kinds else len(_COLUMN_ORDER)

    return sorted(dict.fromkeys([*shown, *requested]), key=find_position)


def record_directions(catalog: MetricCatalog, reported: Iterable[str]) -> dict[str, str]:
    """Return a summary's `better`: the direction of each metric that another process may not know."""
    names = [name for name in (*catalog.registered, *reported) if "." in name or not catalog.is_built_in(name)]
    return {name: better for name in names if (better := catalog.define(name).better)}


def record_declarations(catalog: MetricCatalog, reported: Iterable[str]) -> dict[str, dict[str, Any]]:
    """Return a summary's `declared_metrics`: the custom metrics, with those that follow from a custom task metric."""
    metrics = [metric for name, metric in catalog.registered.items() if not catalog.is_built_in(name)]
    if any(isinstance(metric, CustomMetric) for metric in catalog.task_metrics.values()):
        metrics += [found for name in reported if (found := catalog.find(name)) and found != _SHARED.find(name)]
    return {
        metric.name: {
            "title": metric.title,
            "meaning": metric.meaning,
            "shown_in": [output for output in get_args(Output) if is_shown(metric, output)],
            "model": metric.model,
            "over_rounds": metric.over_rounds,
            "unit": metric.unit,
            "better": metric.better,
            "tagged": metric.tagged,
            "reproducible": metric.reproducible,
            "signed": metric.signed,
            "most": float(metric.most) if isfinite(metric.most) else None,
        }
        for metric in metrics
    }
