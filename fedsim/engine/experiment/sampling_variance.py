"""Describe a run's `sampling_variance` for its summary."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from fedsim.engine.experiment.components import Experiment
from fedsim.metrics.measured.sampling import SAMPLING_VARIANCE
from fedsim.metrics.sampling_summary import summarize_estimates


def summarize_sampling_variance(experiment: Experiment, rounds_file: Path) -> dict[str, Any]:
    """Return the metric's entry in a run's summary."""
    plan = experiment.sampling_variance
    if plan is None:
        return {}
    if isinstance(plan, str):
        return {SAMPLING_VARIANCE: {"missing": plan}}
    return {SAMPLING_VARIANCE: summarize_estimates(rounds_file, experiment.rule, plan.assumption)}
