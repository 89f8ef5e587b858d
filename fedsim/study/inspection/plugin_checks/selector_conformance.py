"""The conformance checks of a selector. They train a small model, because a selector may question the clients."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

import numpy as np

from fedsim.conformance import Verdict
from fedsim.conformance.simulator import set_check_name
from fedsim.participation.processes.schedule import Schedule
from fedsim.participation.schedules.file import read_schedule
from fedsim.scenario import Scenario

DEFAULT_SIZE = 2
CLIENTS_PER_PLACE = 4


def build_selector_scenario(name: str, options: Mapping[str, Any]) -> dict[str, Any]:
    """Return a scenario with more available clients than places, and a rule that accepts any selector."""
    size = options.get("size", DEFAULT_SIZE)
    # Validation reports a size that is no positive number.
    places = max(size, DEFAULT_SIZE) if isinstance(size, int) else DEFAULT_SIZE
    return {
        "name": "check",
        "seed": 3,
        "rounds": 8,
        "data": {"dataset": "synthetic", "clients": CLIENTS_PER_PLACE * places},
        "model": {"name": "linear"},
        "client": {"local_steps": 2, "batch_size": 8, "lr": 0.01},
        "participation": {"kind": "bernoulli", "probabilities": 0.7, "select": {"how": name, "size": size, **options}},
        "devices": {},
        "strategy": {"name": "fedstale", "probabilities": "estimated"},
        "engine": {"kind": "serial"},
        "checkpoint": {"every": 4},
    }


@set_check_name("choice")
def check_choices_are_valid(scenario: Scenario) -> Verdict:
    """Check that a selector chooses distinct, available clients, whether no client, one or all are available."""
    assert scenario.data.num_clients is not None
    everyone = tuple(range(scenario.data.num_clients))
    offers = (everyone, (), (1,), everyone, everyone[::2], (), everyone, everyone)
    # The run itself raises an error for an invalid choice.
    cohorts = _select(replace(scenario, participation=Schedule(cohorts=offers, select=scenario.participation.select)))
    counts = (f"{len(cohort)} of {len(offer)}" for cohort, offer in zip(cohorts, offers, strict=True))
    return Verdict("choice", holds=True, observed=f"chose {', '.join(counts)}")


@set_check_name("repeatable")
def check_choices_repeat(scenario: Scenario) -> Verdict:
    """Check that a selector chooses the same clients in a second run, so that it keeps nothing outside its state."""
    differ = sum(one != other for one, other in zip(_select(scenario), _select(scenario), strict=True))
    advice = "; keep what changes in the state, and draw with round.draw_uniforms" if differ else ""
    return Verdict("repeatable", not differ, f"{differ} of {scenario.rounds} rounds differ{advice}")


def _select(scenario: Scenario) -> list[list[int]]:
    from fedsim.core.run_files import COHORTS_FILE
    from fedsim.engine.run.run import execute_run
    from fedsim.engine.run.temporary_folder import temporary_run_folder

    with temporary_run_folder() as folder:
        run = execute_run(replace(scenario, checkpoint=None), out=folder)
        return [np.flatnonzero(np.unpackbits(row)).tolist() for row in read_schedule(run.folder / COHORTS_FILE).matrix]


SELECTOR_CHECKS = (check_choices_are_valid, check_choices_repeat)
