"""Rebuild a run's model from the scalars that its clients sent, without training.

In zeroth-order training, the initial parameters and all search directions follow from the seed, and scalars.csv holds
the steps along those directions. A client that joins late can therefore catch up without downloading the model. The
aggregation rule, its stored updates and the server optimizer go through every round as in the original run.
"""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from pathlib import Path

from fedsim.backends.serial import SerialGrid
from fedsim.core import ScenarioError
from fedsim.core.config.input_files import resolve_path
from fedsim.core.contracts import Parameters
from fedsim.core.run_files import SCALARS
from fedsim.engine.experiment import Experiment, build_experiment
from fedsim.engine.round.traffic import record_traffic
from fedsim.engine.run.mkl_worker import adopt_stored_branch, call_in_worker
from fedsim.participation.traces.pace import LogTime, Pace
from fedsim.run_folder.formats.models import hash_params
from fedsim.run_folder.formats.scalars import read_scalars_sent_by_clients
from fedsim.run_folder.formats.summary import read_summary
from fedsim.run_folder.mkl_branches import get_driver_branch
from fedsim.run_folder.previous_run import read_previous_run, require_passwords
from fedsim.server.model_average import move_average
from fedsim.study.inspection.verify import ReproducibilityCheckResult, SavedRunState, excuse_other_branch


def replay(path: str | Path, rounds: int | None = None) -> ReproducibilityCheckResult:
    """Rebuild the model of a zeroth-order (gradient-free) run without training, and compare it with the saved model.

    In such a run, clients send a few scalars instead of update vectors, and scalars.csv records them.

    No client trains, and the run folder is not modified.

    Raises
    ------
    ScenarioError : the folder holds no run, the run's clients send vectors, or its scalars cannot be read.
    """
    folder = resolve_path(path)
    if delegated := call_in_worker(folder, partial(replay, path, rounds)):
        return delegated
    mkl_branches = adopt_stored_branch(folder)
    require_passwords(folder, "verify")
    past = read_previous_run(folder)
    summary = read_summary(folder)
    if not past.scenario.client.work.sends_scalars:
        text = "cannot be replayed, because its clients send vectors instead of scalars; remove --replay-scalars"
        raise ScenarioError(f"{folder}: {text}")
    if past.scenario.buffered_server is not None:
        text = "cannot be replayed, because it used a buffered (asynchronous) server; remove --replay-scalars"
        raise ScenarioError(f"{folder}: {text}")
    if past.branch is not None:
        raise ScenarioError(
            f"{folder}: cannot be replayed from round 1, because it is a branch; remove --replay-scalars"
        )
    last = int(summary.get("rounds") or 0)
    digest = summary.get("params_sha256")
    if not last or not digest:
        raise ScenarioError(f"{folder}: there is nothing to verify, because the run has not finished a round")
    if rounds is not None and rounds < last:
        raise ScenarioError(
            f"{folder}: --replay-scalars rebuilds the model from all {last} rounds of the run; remove --rounds"
        )
    try:
        recorded = read_scalars_sent_by_clients(folder)
    except (OSError, ValueError) as error:
        raise ScenarioError(f"{folder / SCALARS}: cannot be read ({error})") from error
    experiment = replace(build_experiment(past.scenario, None, past.inputs, is_stored=True), recorded_scalars=recorded)
    replayed_digest = hash_params(_replay_rounds(experiment, last))
    differences = () if replayed_digest == digest else (f"params_sha256: was {digest}, is {replayed_digest}",)
    method = f"replayed from {len(recorded)} lines of {SCALARS}"
    result = ReproducibilityCheckResult(
        SavedRunState(0), SavedRunState(last, None, digest), ("parameters",), differences, method=method
    )
    return excuse_other_branch(result, mkl_branches, get_driver_branch(summary.get("machine", {})))


def _replay_rounds(experiment: Experiment, rounds: int) -> Parameters:
    """Return the run's model after applying the zeroth-order updates recorded for the first `rounds` rounds."""
    environment = experiment.create_participation_simulator()
    strategy = experiment.create_server_strategy(environment)
    result = strategy.initialize_state(experiment.trainer.create_initial_model()).params.copy()
    grid = SerialGrid(experiment.build_host_plan(), experiment.data, experiment.num_nodes)
    pace = Pace(experiment.process, experiment.availability)
    time = LogTime()
    for round in range(1, rounds + 1):
        pace.schedule_round(round, time)
        replies = grid.collect(grid.send_training_tasks(strategy.choose_participants(round, grid))).replies
        record_traffic(environment, strategy.step(round, replies))  # Who meets a deadline depends on earlier messages.
        arrivals = environment.compute_round_attendance(round).arrivals
        time = pace.add_round(round, time, None if arrivals is None else arrivals.seconds)
        assert strategy.state is not None, "a run has begun"
        move_average(result, strategy.state.params, round, experiment.scenario.server.average_rounds or 1)
    return result
