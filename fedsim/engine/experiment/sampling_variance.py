"""Describe a run's estimate of `sampling_variance` for its summary, with any reason to doubt it."""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path

import numpy as np

from fedsim.core.strategy_traits import read_traits
from fedsim.engine.experiment.components import Experiment
from fedsim.engine.experiment.recent_variance import OVERSTATED, is_overstated
from fedsim.engine.experiment.variance_estimate import declare_design
from fedsim.metrics.doubts import UNPLANNED_FAILURES
from fedsim.metrics.measured.sampling import SAMPLING_VARIANCE
from fedsim.metrics.sampling_summary import summarize_estimates
from fedsim.metrics.setting_doubts import doubt_variance
from fedsim.metrics.summary_types import Summary
from fedsim.participation.sampling_design import has_independent_rounds
from fedsim.plugins.extension_point import is_users
from fedsim.run_folder.formats.rounds import read_columns
from fedsim.scenario.doubts import add_remedy, list_linked_processes, mark_probed_rules, read_variance_settings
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
    if isinstance(plan, str):
        return {SAMPLING_VARIANCE: {"missing": plan}}
    doubt = find_design_doubt(experiment) or _find_doubt_in_rounds(experiment, plan, folder)
    (estimates,) = read_columns(folder, SAMPLING_VARIANCE)
    section = summarize_estimates(estimates, experiment.rule, plan.assumption, doubt)
    if doubt is None and "mean" in section and doubt_variance(read_variance_settings(experiment.scenario)):
        section["independent_rounds"] = True
    return {SAMPLING_VARIANCE: section}


def find_design_doubt(experiment: Experiment) -> str | None:
    """Return why the estimate is unreliable, if that is known before the first round."""
    design = declare_design(experiment.scenario, experiment.process, experiment.clock, experiment.partial_work)
    if isinstance(design, str):
        return add_remedy(design, experiment.scenario)
    if experiment.branch is not None and experiment.branch.doubt:
        return experiment.branch.doubt
    settings = read_variance_settings(experiment.scenario)
    if (doubt := doubt_variance(settings)) and not _shows_independent_rounds(experiment):
        return add_remedy(doubt, experiment.scenario)
    return None


def mark_probe(experiment: Experiment, results: Iterable[str]) -> dict[str, dict[str, str]]:
    """Return the summary's section `probe_marks`, given the keys of its section `probe`."""
    tags = [key for key in results if key != "round"]
    return mark_probed_rules(experiment.scenario, tags, has_independent_rounds=_shows_independent_rounds(experiment))


def _shows_independent_rounds(experiment: Experiment) -> bool:
    """A user's design describes one round, so only the cohorts can show how rounds are linked."""
    scenario = experiment.scenario
    processes = list_linked_processes(scenario)
    if scenario.buffered_server is not None or not processes or not all(map(is_users, processes)):
        return False
    return has_independent_rounds(experiment.process, scenario.rounds)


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
