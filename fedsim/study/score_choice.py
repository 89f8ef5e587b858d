"""Apply a study's main metric to its target and its tuning, and say how to choose it."""

from __future__ import annotations

from dataclasses import replace

from fedsim.analysis.results.target import TargetMetricValue
from fedsim.core import ScenarioError
from fedsim.metrics.doubts import is_held_out_score
from fedsim.scenario import Scenario
from fedsim.study.tuning.held_out import HELD_OUT_SUFFIX
from fedsim.study.tuning.tuning_options import HyperparameterTuningOptions
from fedsim.task.config import name_score


def tune_for(metric: str | None, tune: HyperparameterTuningOptions | None) -> HyperparameterTuningOptions | None:
    """Let tuning follow `--metric`, if that is a score on held-out data and `tune` names no other."""
    if metric is None or tune is None or tune.metric is not None:
        return tune
    # Held-out clients give the comparison's score, so the clients that train stand in for them.
    if metric.endswith(HELD_OUT_SUFFIX):
        metric = f"{metric.removesuffix(HELD_OUT_SUFFIX)}_mean"
    return replace(tune, metric=metric) if is_held_out_score(metric) or metric == "distance" else tune


def complete_target(target: TargetMetricValue, scenario: Scenario, metric: str | None = None) -> TargetMetricValue:
    """Give a target without a name that of `--metric` or `task.score`. Raise ScenarioError if neither is set."""
    name = target.metric or metric or name_score(scenario.task)
    # Any score has a final value, so the results can choose the main one.
    if name is None and not target.is_within:
        raise ScenarioError(
            f"--target: write it as METRIC=VALUE, for instance test_accuracy={target.value:g}, or set `task.score`"
        )
    return replace(target, metric=name or "")
