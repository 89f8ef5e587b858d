"""Check the metric that a hyperparameter search optimizes, and adapt the stopping conditions of its runs."""

from __future__ import annotations

import logging
from collections.abc import Iterable, Sequence
from dataclasses import replace

from fedsim.analysis.run_result import RunResult
from fedsim.core import ScenarioError
from fedsim.metrics.main_metric import choose_main_metric
from fedsim.metrics.registry import MAIN_METRICS, check_target_in_metric_range, explain_unrankable_metric
from fedsim.metrics.validity import is_measured, is_undefined
from fedsim.scenario import EarlyStoppingConfig, Scenario
from fedsim.scenario.plugins import build_run_catalog

log = logging.getLogger(__name__)


def keep_budgets(stop: EarlyStoppingConfig | None) -> EarlyStoppingConfig | None:
    """Return only those conditions that watch no metric."""
    if stop is None:
        return None
    budgets = replace(stop, metric=None, target=None, patience=None, worse_than=None)
    return None if budgets == EarlyStoppingConfig() else budgets


def remove_early_stopping_target(stop: EarlyStoppingConfig | None) -> EarlyStoppingConfig | None:
    """Return early-stopping settings without the rule that stops a run when its metric reaches a target value.

    A hyperparameter search needs this, because it cannot rank runs that all stop at the same metric value.

    >>> remove_early_stopping_target(EarlyStoppingConfig(metric="test_loss", target=0.1)) is None
    True
    """
    if stop is None or stop.target is None:
        return stop
    needs_metric = stop.patience is not None or stop.worse_than is not None
    rest = replace(stop, target=None, metric=stop.metric if needs_metric else None)
    return None if rest == EarlyStoppingConfig() else rest


def choose_search_metric(runs: Sequence[RunResult]) -> str:
    """Return the metric that a search optimizes if the user names none."""
    personal = next(filter(None, (run.main_personalization_metric for run in runs)), None)
    main = choose_main_metric(run.summary for run in runs) or MAIN_METRICS[0]
    # As in tables, the clients' own models stand in for a global model that is not trained.
    if personal and not any(is_measured(main, run.summary) for run in runs):
        return personal
    return main


def warn_if_undefined(option: str, metric: str, runs: Iterable[RunResult]) -> None:
    """Warn if runs are ranked by an undefined value."""
    runs = list(runs)
    if count := sum(is_undefined(metric, run.summary) for run in runs):
        text = (
            "%s: %s is undefined in %d of %d trials, as without positive examples or predictions. They rank last, like "
            "trials that diverged; a metric such as balanced_accuracy always has a value"
        )
        log.warning(text, option, metric, count, len(runs))


def reject_untrained_score(option: str, metric: str | None, scenarios: Iterable[Scenario]) -> None:
    """Raise a ScenarioError that names `option` if `metric` would score a global model that is partly untrained."""
    from fedsim.engine.experiment import build_experiment

    # The trials of one personal method keep the same tensors private, so one experiment answers for all.
    for scenario in {repr(one.personal): one for one in scenarios if one.personal is not None}.values():
        if metric is None and scenario.evaluate.clients is not None:
            continue
        if metric is not None and build_run_catalog(scenario).define(metric).model != "global":
            continue
        try:
            is_untrained = build_experiment(scenario).is_global_model_untrained
        except ScenarioError:  # The run reports it.
            return
        if is_untrained:
            problem = f"{metric or 'the main metric'} scores a global model whose private tensors are never trained"
            raise ScenarioError(f"{option}: {problem}; set `evaluate.clients: all`, and rank by a metric personal_*")


def check_ranked_metric(option: str, metric: str, scenarios: Iterable[Scenario], target: float | None = None) -> None:
    """Raise a ScenarioError that names `option`, unless these runs can be ranked by a metric and reach its `target`."""
    problem = explain_unrankable_metric(metric)
    if problem is None and target is not None:
        problem = check_target_in_metric_range(metric, target)
    if problem is not None:
        raise ScenarioError(f"{option}: {problem}")
    check_metric_is_reported(option, metric, scenarios)


def check_metric_is_reported(option: str, metric: str, scenarios: Iterable[Scenario]) -> None:
    """Raise a ScenarioError that names the command-line `option` if none of the scenarios will report `metric`.

    Other errors in the scenarios are ignored here. They are reported when the runs are built.
    """
    from fedsim.engine.experiment import build_experiment
    from fedsim.engine.experiment.reported_metrics import explain_missing_metric

    problem = None
    for scenario in scenarios:
        try:
            problem = explain_missing_metric(build_experiment(scenario), metric)
        except ScenarioError:
            return
        if problem is None:
            return
    raise ScenarioError(f"{option}: {problem}")
