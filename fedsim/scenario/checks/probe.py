"""Check that the probe can analyze the scenario's strategy and the strategies in `probe.family`."""

from __future__ import annotations

from typing import Any

import numpy as np

from fedsim.core import ClientDots, Cohort, Dot, FedsimError, Population, Rule
from fedsim.core.sums import DELTA, LOST
from fedsim.scenario.checks.triggers import Found, about, trial_population_size


def find_probe_obstacle(rule: Any, population: Population) -> str | None:
    """Return why a rule cannot be probed, or None. The probe collects only the clients' current and stored updates."""
    if rule.keeps_models:
        return f"in {rule.name} clients train from their own models, so there is no full update at the server's model"
    correction, nobody = rule.corrected_by(), Cohort(1, np.zeros(0, np.int64))
    empty = np.zeros(0, np.float32)
    asked = [*rule.ask(rule.start(empty, population), nobody).values()]
    if correction is not None and not correction.linear:
        asked += correction.ask(correction.start(empty, population), nobody).values()
    if all(one.of == DELTA or one.of.startswith(LOST) for one in asked):
        return None
    text = f"{rule.name} uses vectors other than the clients' current and stored updates"
    return f"{text}, which the probe does not collect"


@about("probe", each=True)
def check_probed_strategy(probe: Any, strategy: Any) -> Found:
    """Check that the probe can analyze the scenario's own strategy."""
    if not isinstance(strategy, Rule):
        return
    try:
        text = find_probe_obstacle(strategy, _build_trial_population(strategy))
    except FedsimError:  # This separate error is reported when the run is assembled.
        return
    if text is not None:
        yield ("probe",), text


@about("probe.family")
def check_probed_family(probe: Any) -> Found:
    """Require linear rules without corrections, because the probe reuses the client updates of the actual run."""
    for number, rule in enumerate(probe.family):
        why = ""
        if not isinstance(rule, Rule):
            why = "has no server update to probe"
        elif not rule.linear:
            why = "is not linear in the clients' updates, so its update has no coefficients"
        elif rule.corrected_by() is not None:
            why = "uses a drift correction, which would change the clients' updates"
        elif _requests_dot_products(rule):
            why = (
                "adapts to the clients' updates, which strategies in probe.family do not receive; probe it in its "
                "own run"
            )
        if why:
            yield ("probe", "family", str(number), "name"), f"{rule.name} {why}"


def _build_trial_population(rule: Rule) -> Population:
    ones = np.ones(trial_population_size(rule))
    return Population(ones.astype(np.int64), ones / len(ones), ones)


def _requests_dot_products(rule: Rule) -> bool:
    try:
        state = rule.start(np.zeros(0, np.float32), _build_trial_population(rule))
    except FedsimError:  # This separate error is reported when the run is assembled.
        return False
    return any(isinstance(one, Dot | ClientDots) for one in rule.ask(state, Cohort(1, np.zeros(0, np.int64))).values())
