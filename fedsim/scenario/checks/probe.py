"""What a probe can show beside the scenario's own strategy."""

from __future__ import annotations

from typing import Any

import numpy as np

from fedsim.core import Cohort, FedsimError, Population, Rule
from fedsim.core.sums import DELTA, LOST
from fedsim.scenario.checks.triggers import Found, about, crowd


def ungathered(rule: Any, population: Population) -> str | None:
    """Return why an update cannot be formed from deltas and memories alone, which is what a probe gathers."""
    correction, nobody = rule.corrected_by(), Cohort(1, np.zeros(0, np.int64))
    empty = np.zeros(0, np.float32)
    asked = [*rule.ask(rule.start(empty, population), nobody).values()]
    if correction is not None and not correction.linear:
        asked += correction.ask(correction.start(empty, population), nobody).values()
    if all(one.of == DELTA or one.of.startswith(LOST) for one in asked):
        return None
    text = f"{rule.name} makes its update of other vectors than what clients send and sent last"
    return f"{text}, and a probe gathers no others"


@about("probe", each=True)
def probed_strategy_is_made_of_deltas(probe: Any, strategy: Any) -> Found:
    """What a probe shows first is the scenario's own strategy."""
    if not isinstance(strategy, Rule):
        return
    ones = np.ones(crowd(strategy))
    try:
        text = ungathered(strategy, Population(ones.astype(np.int64), ones / len(ones), ones))
    except FedsimError:  # an option that does not fit its clients, told when the run is put together
        return
    if text is not None:
        yield ("probe",), text


@about("probe.family")
def probed_family_has_coefficients(probe: Any) -> Found:
    """What is shown beside the scenario's own strategy is judged at its models, from what its clients send."""
    for number, rule in enumerate(probe.family):
        why = ""
        if not isinstance(rule, Rule):
            why = "has no server that makes an update"
        elif not rule.linear:
            why = "is not linear in what clients send, so that its update has no coefficients"
        elif rule.corrected_by() is not None:
            why = "has a correction, with which clients send something else"
        if why:
            yield ("probe", "family", str(number), "name"), f"{rule.name} {why}"
