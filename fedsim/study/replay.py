"""Make a run again from what its clients sent, where that was a few numbers each: nobody trains.

Who joins late needs no model: the first parameters and all directions follow from the seed, and scalars.csv has the
numbers along them. The rule, its memories and the server's optimiser go through every round as they did.
"""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

from fedsim.backends.serial import SerialGrid
from fedsim.core import ScenarioError
from fedsim.core.config.accepted import accepted
from fedsim.core.config.inputs import place_of
from fedsim.core.contracts import Parameters
from fedsim.engine.experiment import Experiment, build
from fedsim.engine.run.folder import params_sha256, read_past
from fedsim.metrics.scalars_csv import SCALARS, read_scalars
from fedsim.metrics.summary import read_summary
from fedsim.study.verify import Known, Verified


def replay(path: str | Path, rounds: int | None = None) -> Verified:
    """Make all rounds of a finished run from its scalars, and compare the parameters; nothing in its folder changes.

    Raises
    ------
    ScenarioError : no run is there, its clients send vectors, or its scalars cannot be read.
    """
    folder = place_of(path)
    past, summary = read_past(folder), read_summary(folder)
    if not past.scenario.client.work.restores:
        text = "its clients send vectors, from which nothing can be made again; leave --replay-scalars out"
        raise ScenarioError(f"{folder}: {text}")
    last, digest = int(summary.get("rounds") or 0), summary.get("params_sha256")
    if not last or not digest:
        raise ScenarioError(f"{folder}: nothing to verify, the run has not finished a round")
    if rounds is not None and rounds < last:
        raise ScenarioError(
            f"{folder}: scalars are replayed from the start, which is {last} rounds; leave --rounds out"
        )
    try:
        recorded = read_scalars(folder / SCALARS)
    except (OSError, ValueError) as error:
        raise ScenarioError(f"{folder / SCALARS}: cannot be read ({error})") from error
    with accepted(old_release=past.is_old):
        experiment = replace(build(past.scenario, None, past.inputs), recorded=recorded)
    now = params_sha256(made(experiment, last))
    differences = () if now == digest else (f"params_sha256: was {digest}, is {now}",)
    how = f"made again from {len(recorded)} lines of {SCALARS}"
    return Verified(Known(0), Known(last, None, digest), ("parameters",), differences, how=how)


def made(experiment: Experiment, rounds: int) -> Parameters:
    """Return the model after some rounds, of what was recorded."""
    strategy = experiment.strategy(experiment.environment())
    strategy.begin(experiment.trainer.initial())
    grid = SerialGrid(experiment.host_plan(), experiment.data, experiment.num_nodes)
    for round in range(1, rounds + 1):
        strategy.conclude(round, grid.collect(grid.deliver(strategy.invite(round, grid))).replies)
    assert strategy.state is not None, "a run has begun"
    return strategy.state.params
