"""Describe a run's estimate of `sampling_variance` for its summary, with any reason to doubt it."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from fedsim.engine.experiment.components import Experiment
from fedsim.engine.experiment.variance_estimate import declare_design
from fedsim.metrics.doubts import IGNORED_DESIGN, REMEMBERED, UNPLANNED_FAILURES
from fedsim.metrics.measured.sampling import SAMPLING_VARIANCE
from fedsim.metrics.sampling_summary import summarize_estimates
from fedsim.participation.sampling_design import has_independent_rounds
from fedsim.plugins.extension_point import is_users
from fedsim.run_folder.formats.rounds import read_columns
from fedsim.scenario.doubts import add_remedy, list_remembered_processes
from fedsim.server.sampling_variance import EstimateSamplingVariance

MAX_SMALL_COHORTS = 0.1
"""The share of the rounds that may be too small for the estimate."""


def summarize_sampling_variance(
    experiment: Experiment, plan: EstimateSamplingVariance | str | None, folder: Path
) -> dict[str, Any]:
    """Return the metric's entry in a run's summary."""
    if plan is None:
        return {}
    if isinstance(plan, str):
        return {SAMPLING_VARIANCE: {"missing": plan}}
    doubt = find_design_doubt(experiment) or _find_doubt_in_rounds(experiment, plan, folder)
    (estimates,) = read_columns(folder, SAMPLING_VARIANCE)
    section = summarize_estimates(estimates, experiment.rule, plan.assumption, doubt)
    if doubt is None and "mean" in section and list_remembered_processes(experiment.scenario):
        section["independent_rounds"] = True
    return {SAMPLING_VARIANCE: section}


def find_design_doubt(experiment: Experiment) -> str | None:
    """Return why the estimate is unreliable, if that is known before the first round."""
    design = declare_design(experiment.scenario, experiment.process, experiment.clock, experiment.partial_work)
    if isinstance(design, str):
        return add_remedy(design, experiment.scenario)
    if experiment.branch is not None and experiment.branch.doubt:
        return experiment.branch.doubt
    if not experiment.behaviors.follows_sampling_design:
        from fedsim.scenario.numerical_fixes import IS_AFFECTED

        if IS_AFFECTED["follows_sampling_design"](experiment.scenario):
            return IGNORED_DESIGN
    if processes := list_remembered_processes(experiment.scenario):
        # A user's design describes one round, so only the cohorts can show how rounds are linked.
        is_cleared = all(map(is_users, processes)) and has_independent_rounds(
            experiment.process, experiment.scenario.rounds
        )
        return None if is_cleared else add_remedy(REMEMBERED, experiment.scenario)
    return None


def _find_doubt_in_rounds(experiment: Experiment, plan: EstimateSamplingVariance, folder: Path) -> str | None:
    sizes, crashes = read_columns(folder, "cohort_size", "num_crashed")
    if experiment.scenario.faults is None and any(crashes.values()):
        return UNPLANNED_FAILURES
    # A rule that skips an empty round also leaves out the constant part of its update.
    least = 2 if plan.form == "mean" else int(getattr(experiment.rule, "on_empty", None) == "skip")
    if sum(size < least for size in sizes.values()) > MAX_SMALL_COHORTS * len(sizes):
        cohorts = "fewer than two participants" if least == 2 else "no participant"
        doubt = f"over {MAX_SMALL_COHORTS:.0%} of the rounds had {cohorts}, and the estimate leaves out what they add"
        return add_remedy(doubt, experiment.scenario)
    return None
