"""Choose the estimate of `sampling_variance` for a rule and a sampling design."""

from __future__ import annotations

from dataclasses import replace

import numpy as np

from fedsim.core import Cohort, Population, Rule
from fedsim.core.contracts import Parameters
from fedsim.core.update_form import classify_update
from fedsim.participation.sampling_design import SamplingDesign
from fedsim.server.sampling_variance import EstimateSamplingVariance


def plan_estimate(
    rule: Rule,
    params: Parameters,
    population: Population,
    design: SamplingDesign,
    trial: Cohort,
    *,
    has_partial_work: bool = False,
) -> EstimateSamplingVariance | str:
    """Return the step for a rule, or the reason why there is none. `trial` is a cohort with the server's context."""
    correction = rule.get_correction()
    if not rule.linear or (correction is not None and not correction.linear):
        return "the update is not a weighted sum of the clients' updates"
    training = population.select_clients(population.training_clients)
    everyone = replace(trial, clients=np.arange(training.num_clients))
    if has_partial_work and training.steps is not None:
        everyone = replace(everyone, steps=1 + everyone.clients % np.maximum(training.steps, 1))
    try:
        form = classify_update(rule, rule.start(params, training), everyone)
    except Exception as error:  # A user's `step` may need what only training gives, and a metric must not end the run.
        cause = str(error).partition("\n")[0]
        return f"the rule's weights cannot be found without training ({cause})"
    if form is None:
        return "a client's weight depends on the other participants, and not as in a weighted mean"
    if form == "mean" or (design.limit or 0) >= population.num_clients:
        design = replace(design, limit=None)
    if design.limit == 1 or any(stratum.size == 1 for stratum in design.strata):
        return "a cohort of one client shows no variance"
    return EstimateSamplingVariance(form, design, _describe(design, population))


def _describe(design: SamplingDesign, population: Population) -> str:
    p = design.probabilities
    rates = "observed" if p is None else "known"
    if design.limit is not None:
        return f"treats cohorts as random samples of up to {design.limit} clients, at their {rates} rates"
    if design.common_stratum is not None:
        return f"uniform cohorts of {design.common_stratum.size} clients"
    if design.strata:
        return f"independent groups, {len(design.strata)} of them with uniform cohorts"
    if p is not None and (population.has_independent_participation or p.min() == 1):
        return "independent participation"
    return f"treats clients as independent, at their {rates} rates"
