"""Decide whether a run can estimate `sampling_variance`, and describe the result for its summary."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from fedsim.core.client_clustering import ClusteredStrategy
from fedsim.metrics.measured.sampling import SAMPLING_VARIANCE
from fedsim.metrics.registry import is_built_in_metric
from fedsim.metrics.sampling_summary import summarize_estimates
from fedsim.privacy.config import ClientSidePrivacy
from fedsim.server.held_out_clients import renumber_options
from fedsim.server.sampling_variance import EstimateSamplingVariance, plan_estimate
from fedsim.strategies.stock import StockFlowerStrategy

if TYPE_CHECKING:
    from fedsim.engine.experiment.components import Experiment


def plan_sampling_variance(experiment: Experiment) -> EstimateSamplingVariance | str | None:
    """Return the step that estimates the metric, or the reason why none does. None means that it does not exist."""
    scenario, adapters = experiment.scenario, experiment.lora_adapters
    if experiment.began_before_release_0_6 or not is_built_in_metric(SAMPLING_VARIANCE):
        return None
    if experiment.gossip_settings is not None:
        return "gossip has no server update; see the consensus distance"
    if not scenario.evaluate.update_variance:
        return "`evaluate.update_variance` is false"
    if isinstance(scenario.strategy, StockFlowerStrategy):
        return "a strategy of Flower does not reveal its weights"
    if isinstance(scenario.strategy, ClusteredStrategy):
        return "each cluster has an update of its own"
    if scenario.buffered_server is not None:
        return "a buffered server mixes updates of different models; use `probe`"
    if adapters is not None and adapters.layer_names:
        return "a LoRA model is not linear in its factors; use `probe`"
    params, population, cohort = experiment.prepare_trial_round()
    rule = renumber_options(experiment.rule, population)
    step = plan_estimate(rule, params, population, scenario.participation, cohort)
    if isinstance(step, str) or not isinstance(scenario.effective_privacy, ClientSidePrivacy):
        return step
    return replace(step, assumption=f"{step.assumption}; the noise that clients add is part of their updates")


def summarize_sampling_variance(experiment: Experiment, rounds_file: Path) -> dict[str, Any]:
    """Return the metric's entry in a run's summary."""
    plan = experiment.sampling_variance
    if plan is None:
        return {}
    if isinstance(plan, str):
        return {SAMPLING_VARIANCE: {"missing": plan}}
    return {SAMPLING_VARIANCE: summarize_estimates(rounds_file, experiment.rule, plan.assumption)}
