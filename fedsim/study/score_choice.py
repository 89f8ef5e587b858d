"""Apply a study's main metric to its target and its tuning, and say how to choose it."""

from __future__ import annotations

import logging
from collections.abc import Iterable
from dataclasses import replace

from fedsim.analysis.results.compared import TargetMetricValue
from fedsim.core import ScenarioError
from fedsim.metrics.doubts import is_held_out_score
from fedsim.metrics.main_metric import choose_test_score
from fedsim.scenario import Scenario
from fedsim.study.tuning.tuning_options import HyperparameterTuningOptions
from fedsim.task.config import name_score

log = logging.getLogger(__name__)


def tune_for(metric: str | None, tune: HyperparameterTuningOptions | None) -> HyperparameterTuningOptions | None:
    """Let tuning follow `--metric`, if that is a score on held-out data and `tune` names no other."""
    if metric is None or tune is None or tune.metric is not None:
        return tune
    return replace(tune, metric=metric) if is_held_out_score(metric) or metric == "distance" else tune


def complete_target(target: TargetMetricValue, scenario: Scenario, metric: str | None = None) -> TargetMetricValue:
    """Give a target without a name that of `--metric` or `task.score`. Raise ScenarioError if neither is set."""
    name = target.metric or metric or name_score(scenario.task)
    if name is None:
        raise ScenarioError(
            f"--target: write it as METRIC=VALUE, for instance test_accuracy={target.value:g}, or set `task.score`"
        )
    return replace(target, metric=name)


def warn_of_unchosen_score(scenarios: Iterable[Scenario], option: str | None) -> None:
    """Warn if these runs will be ranked by another metric than the first that they list. `option` also chooses."""
    runs = list(scenarios)
    task = runs[0].task if runs else None
    if task is None or task.score is not None or not task.metrics or task.metrics[0].better is None:
        return
    # The clients' own models are ranked by the first metric.
    if any(run.evaluate.clients is not None and (run.personalization or run.personal_epochs) for run in runs):
        return
    first = task.metric_names[0]
    if (main := choose_test_score(task)) != f"test_{first}":
        advice = f"set `task.score: {first}`"
        if option is not None:
            advice += f" or `{option} test_{first}`"
        log.warning("task.metrics: %s comes first, but the study ranks by %s; to choose, %s", first, main, advice)
