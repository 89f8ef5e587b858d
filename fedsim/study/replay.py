"""Rebuild a run's model from the scalars that its clients sent, without training.

In zeroth-order training, the initial parameters and all search directions follow from the seed, and scalars.csv holds
the steps along those directions. A client that joins late can therefore catch up without downloading the model. The
aggregation rule, its stored updates and the server optimizer go through every round as in the original run.
"""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

from fedsim.backends.serial import SerialGrid
from fedsim.core import ScenarioError
from fedsim.core.config.accepted import accepting_stored_input
from fedsim.core.config.inputs import place_of
from fedsim.core.contracts import Parameters
from fedsim.engine.experiment import Experiment, build
from fedsim.engine.run.folder import params_sha256, read_previous_run
from fedsim.metrics.scalars_csv import SCALARS, read_scalars
from fedsim.metrics.summary import read_summary
from fedsim.study.verify import KnownState, VerificationResult


def replay(path: str | Path, rounds: int | None = None) -> VerificationResult:
    """Rebuild a zeroth-order run's model from the scalars in scalars.csv, and compare it with the stored model.

    No client trains, and the run folder is not modified.

    Raises
    ------
    ScenarioError : the folder holds no run, the run's clients send vectors, or its scalars cannot be read.
    """
    folder = place_of(path)
    past, summary = read_previous_run(folder), read_summary(folder)
    if not past.scenario.client.work.restores:
        text = "cannot be replayed, because its clients send vectors instead of scalars; remove --replay-scalars"
        raise ScenarioError(f"{folder}: {text}")
    if past.scenario.buffered is not None:
        text = "cannot be replayed, because it used a buffered (asynchronous) server; remove --replay-scalars"
        raise ScenarioError(f"{folder}: {text}")
    last, digest = int(summary.get("rounds") or 0), summary.get("params_sha256")
    if not last or not digest:
        raise ScenarioError(f"{folder}: there is nothing to verify, because the run has not finished a round")
    if rounds is not None and rounds < last:
        raise ScenarioError(f"{folder}: a replay must cover all {last} rounds from the start; remove --rounds")
    try:
        recorded = read_scalars(folder / SCALARS)
    except (OSError, ValueError) as error:
        raise ScenarioError(f"{folder / SCALARS}: cannot be read ({error})") from error
    with accepting_stored_input(old_release=past.is_old):
        experiment = replace(build(past.scenario, None, past.inputs), recorded=recorded)
    replayed_digest = params_sha256(_replay_rounds(experiment, last))
    differences = () if replayed_digest == digest else (f"params_sha256: was {digest}, is {replayed_digest}",)
    method = f"replayed from {len(recorded)} lines of {SCALARS}"
    return VerificationResult(KnownState(0), KnownState(last, None, digest), ("parameters",), differences, how=method)


def _replay_rounds(experiment: Experiment, rounds: int) -> Parameters:
    """Return the global model after applying the zeroth-order updates recorded for the first `rounds` rounds."""
    strategy = experiment.strategy(experiment.environment())
    strategy.begin(experiment.trainer.create_initial_model())
    grid = SerialGrid(experiment.host_plan(), experiment.data, experiment.num_nodes)
    for round in range(1, rounds + 1):
        strategy.step(round, grid.collect(grid.send_work(strategy.choose(round, grid))).replies)
    assert strategy.state is not None, "a run has begun"
    return strategy.state.params
