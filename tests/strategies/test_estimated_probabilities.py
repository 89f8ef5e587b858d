"""Every rule and option that estimates probabilities has FedAU's weights, also after empty rounds."""

from dataclasses import fields
from itertools import product

import numpy as np
import pytest

from fedsim.core import Rule
from fedsim.strategies import get_catalog
from tests.strategies.scripted import population, run_round, run_scripted

COHORTS = [[0, 1], [], [], [2], [0], [], [0, 1, 2], [], [], [], [], [1], [0, 2], []]
VARIANTS = {
    "probabilities": ["estimated"],
    "normalise": ["inverse_probability"],
    "on_empty": ["apply", "skip"],
    "cutoff": [None, 3],
    "core_size": [2],
    "selection_rounds": [4],
}
BETAS = {"fedstale": [0.5, "auto", "per_client"], "fedstale_recent": [0, 0.5]}


def list_estimating_rules():
    for name, rule in get_catalog().items():
        names = {option.name for option in fields(rule) if option.init}
        # fedstale_async has its authors' own estimator. tests/gossip/test_rare.py checks gossip's weights.
        if not issubclass(rule, Rule) or rule.asynchronous or not names & {"probabilities", "cutoff"}:
            continue
        variants = {option: values for option, values in VARIANTS.items() if option in names}
        if name in BETAS:
            variants["beta"] = BETAS[name]
        for values in product(*variants.values()):
            yield pytest.param(rule, dict(zip(variants, values, strict=True)), id=f"{name}{values}")


def compute_mean_interval(client, cutoff):
    ends = [0]
    for round, cohort in enumerate(COHORTS, start=1):
        if client in cohort or round - ends[-1] == cutoff:
            ends.append(round)
    return np.diff(ends).mean()


@pytest.mark.parametrize(("rule", "options"), list(list_estimating_rules()))
def test_the_weights_are_the_mean_intervals(rule, options):
    _, strategy, grid = run_scripted(rule(**options), population(3), COHORTS, lambda t, i: [t, i - 1], size=2)
    weights = run_round(strategy, grid, len(COHORTS) + 1).diagnostics.vectors["weight"]
    assert weights == pytest.approx([compute_mean_interval(client, options.get("cutoff")) for client in range(3)])
