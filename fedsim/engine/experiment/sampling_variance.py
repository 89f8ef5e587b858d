"""Describe a run's `sampling_variance` for its summary."""

from __future__ import annotations

from dataclasses import fields, is_dataclass
from pathlib import Path
from typing import Any

from fedsim.engine.experiment.components import Experiment
from fedsim.metrics.measured.sampling import SAMPLING_VARIANCE
from fedsim.metrics.sampling_summary import summarize_estimates
from fedsim.participation.modulations.config import Modulation
from fedsim.participation.processes.cyclic import Cyclic
from fedsim.participation.processes.outage import Outage
from fedsim.participation.processes.schedule import Schedule
from fedsim.participation.processes.trace import Trace

CORRELATED = "clients may be absent together, and the true variance can then be ten times as large"


def summarize_sampling_variance(experiment: Experiment, rounds_file: Path) -> dict[str, Any]:
    """Return the metric's entry in a run's summary."""
    plan = experiment.sampling_variance
    if plan is None:
        return {}
    if isinstance(plan, str):
        return {SAMPLING_VARIANCE: {"missing": plan}}
    section = summarize_estimates(rounds_file, experiment.rule, plan.assumption)
    if "missing" not in section and _correlates_absences(experiment.scenario.effective_participation):
        section["unreliable"] = CORRELATED
    return {SAMPLING_VARIANCE: section}


def _correlates_absences(config: Any) -> bool:
    """Return whether a process, or a part of it, can remove many clients at once."""
    if isinstance(config, Modulation | Outage | Trace | Schedule):
        return True
    if isinstance(config, Cyclic) and config.phase != "uniform":
        return True
    if is_dataclass(config):
        return any(_correlates_absences(getattr(config, field.name, None)) for field in fields(config))
    return isinstance(config, tuple) and any(map(_correlates_absences, config))
