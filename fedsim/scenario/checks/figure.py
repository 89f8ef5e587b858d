"""Check the metrics under `figure:`."""

from __future__ import annotations

from typing import Any

from fedsim.core import Strategy
from fedsim.metrics.registry import check_metric_name
from fedsim.plugins.extension_point import PluginConfig
from fedsim.scenario.checks.triggers import ProblemIterator, register_check
from fedsim.scenario.figure import Figure
from fedsim.scenario.sections import EvaluationConfig


@register_check("figure")
def check_figure_metrics(
    figure: Figure, strategy: Strategy, compare: tuple[Strategy, ...] | None, across: Any, evaluate: EvaluationConfig
) -> ProblemIterator:
    """Reject an unknown metric, unless a plugin may report it. Only the run shows what a plugin reports."""
    if evaluate.hooks or any(map(_has_plugin, (strategy, *(compare or ())))):
        return
    # A dotted key on the x axis is a setting, which `fedsim figure` looks up in the runs.
    is_setting = "." in figure.x or figure.x in ("round", "rounds", "seed", "model", "strategy", *(across or ()))
    for key, names in (("x", () if is_setting else (figure.x,)), ("y", figure.y or ())):
        for name in names:
            if (message := check_metric_name(name)) is not None:
                yield ("figure", key), message


def _has_plugin(strategy: Strategy) -> bool:
    rule = strategy.rule
    parts = (strategy,) if rule is None else (rule, rule.get_correction())
    return any(isinstance(part, PluginConfig) for part in parts)
