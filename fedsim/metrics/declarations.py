"""Select the metrics that an output shows, from their declarations.

A run's summary records the declarations of custom metrics, because the process that shows the run may lack their file.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from fnmatch import fnmatchcase
from typing import Any, get_args

from fedsim.metrics.measured.sampling import SAMPLING_VARIANCE
from fedsim.metrics.metric import RESULT, EvaluatedModel, Metric, Output, Reduction
from fedsim.metrics.registry import METRICS, get_metric_or_placeholder, is_built_in_metric, is_custom_metric
from fedsim.metrics.sampling_summary import get_section

DECLARATIONS_KEY = "declared_metrics"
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
        return output in RESULT and not metric.tagged and not is_built_in_metric(metric.name)
    return output in metric.shown_in


def select_metrics(
    names: Iterable[str],
    output: Output,
    define: Callable[[str], Metric] = get_metric_or_placeholder,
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
        kinds += [_CUSTOM] if is_custom_metric(name) else []
        return _COLUMN_ORDER.index(kinds[0]) if kinds else len(_COLUMN_ORDER)

    return sorted(dict.fromkeys([*shown, *requested]), key=find_position)


def record_declarations() -> dict[str, Any]:
    """Return the entry of a run's summary that declares the custom metrics, if there are any."""
    declarations = {
        name: {
            "title": metric.title,
            "meaning": metric.meaning,
            "shown_in": [output for output in get_args(Output) if is_shown(metric, output)],
            "model": metric.model,
            "over_rounds": metric.over_rounds,
        }
        for name, metric in METRICS.items()
        if not is_built_in_metric(name)
    }
    return {DECLARATIONS_KEY: declarations} if declarations else {}


def read_declaration(name: str, summaries: Iterable[Any]) -> Metric:
    """Return a metric as these runs declared it. Summaries that were sent to a service can have any form."""
    metric = get_metric_or_placeholder(name)
    is_built_in = is_built_in_metric(name)
    if is_built_in and name == SAMPLING_VARIANCE:
        summaries = list(summaries)
        # A run that has ended says whether the metric of this name is fedsim's.
        if all(summaries) and summaries and not any(map(get_section, summaries)):
            metric = Metric(name, "1", "a custom metric of the run", signed=True, shown_in=RESULT)
            is_built_in = False
    if not is_built_in:
        for summary in summaries:
            better = _get(_get(summary, "better"), metric.name)
            if better in ("higher", "lower") and better != metric.better:
                metric = replace(metric, better=better)
            declared = _get(_get(summary, DECLARATIONS_KEY), metric.name)
            if (
                isinstance(_get(declared, "shown_in"), list)
                and declared.get("model") in (None, *get_args(EvaluatedModel))
                and declared.get("over_rounds") in get_args(Reduction)
            ):
                return replace(
                    metric,
                    title=str(declared.get("title", "")),
                    meaning=str(declared.get("meaning", "")),
                    shown_in=tuple(declared["shown_in"]),
                    model=declared.get("model"),
                    over_rounds=declared["over_rounds"],
                )
    return metric


def _get(section: Any, key: str) -> Any:
    return section.get(key) if isinstance(section, Mapping) else None
