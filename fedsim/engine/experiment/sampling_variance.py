"""Describe a run's estimate of `sampling_variance` for its summary, with any reason to doubt it."""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path

import numpy as np

from fedsim.core.strategy_traits import read_traits
from fedsim.engine.experiment.components import Experiment
from fedsim.engine.experiment.recent_variance import OVERSTATED, is_overstated
from fedsim.engine.experiment.variance_estimate import shows_independent_rounds
from fedsim.metrics.doubts import UNPLANNED_FAILURES
from fedsim.metrics.measured.sampling import SAMPLING_VARIANCE
from fedsim.metrics.sampling_summary import summarize_estimates, summarize_without_estimate
from fedsim.metrics.setting_doubts import doubt_variance
from fedsim.metrics.summary_types import Summary
from fedsim.run_folder.formats.rounds import read_columns
from fedsim.scenario.doubts import add_remedy, mark_probed_rules, read_variance_settings
from fedsim.server.sampling_variance import EstimateSamplingVariance
from fedsim.strategies.fedstale_recent import FedStaleRecent

MAX_SMALL_COHORTS = 0.1
"""The share of the rounds that may be too small for the estimate."""


def summarize_sampling_variance(
    experiment: Experiment, plan: EstimateSamplingVariance | str | None, folder: Path
) -> Summary:
    """Return the metric's entry in a run's summary."""
    if plan is None:
        return {}
    (estimates,) = read_columns(folder, SAMPLING_VARIANCE)
    if isinstance(plan, str):
        return {SAMPLING_VARIANCE: summarize_without_estimate(estimates, experiment.scenario.strategy, plan)}
    doubt = (experiment.branch and experiment.branch.doubt) or _find_doubt_in_rounds(experiment, plan, folder)
    section = summarize_estimates(estimates, experiment.rule, plan.assumption, doubt)
    if doubt is None and "mean" in section and doubt_variance(read_variance_settings(experiment.scenario)):
        section["independent_rounds"] = True
    return {SAMPLING_VARIANCE: section}


def mark_probe(experiment: Experiment, results: Iterable[str]) -> dict[str, dict[str, str]]:
    """Return the summary's section `probe_marks`, given the keys of its section `probe`."""
    tags = [key for key in results if key != "round"]
    is_independent = shows_independent_rounds(experiment.scenario, experiment.process)
    return mark_probed_rules(experiment.scenario, tags, has_independent_rounds=is_independent)


def _find_doubt_in_rounds(experiment: Experiment, plan: EstimateSamplingVariance, folder: Path) -> str | None:
    sizes, crashes = read_columns(folder, "cohort_size", "num_crashed")
    if experiment.scenario.faults is None and any(crashes.values()):
        return UNPLANNED_FAILURES
    # A rule that skips an empty round also leaves out the constant part of its update.
    least = 2 if plan.form == "mean" else int(read_traits(experiment.rule).on_empty == "skip")
    if sum(size < least for size in sizes.values()) > MAX_SMALL_COHORTS * len(sizes):
        cohorts = "fewer than two participants" if least == 2 else "no participant"
        doubt = f"over {MAX_SMALL_COHORTS:.0%} of the rounds had {cohorts}, and the estimate leaves out what they add"
        return add_remedy(doubt, experiment.scenario)
    if isinstance(experiment.rule, FedStaleRecent) and sizes:
        weights = experiment.population.weights
        p = plan.design.probabilities
        if p is None:
            p = np.full(len(weights), np.mean([*sizes.values()]) / len(weights))
        if is_overstated(experiment.rule, weights, p, *read_columns(folder, SAMPLING_VARIANCE, "update_norm")):
            return add_remedy(OVERSTATED, experiment.scenario)
    return None
