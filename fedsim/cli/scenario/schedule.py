"""`fedsim schedule`: save which clients participate in each round."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Annotated

import typer

from fedsim.cli.options import RoundsOption, SetOption
from fedsim.cli.scenario.attack_odds import build_scenario_process
from fedsim.cli.scenario.clients import load_clients


def schedule(
    scenario: Annotated[str, typer.Argument(help="The scenario file.")],
    out: Annotated[Path, typer.Option(help="The schedule file to write (.npz).")],
    rounds: RoundsOption = None,
    set: SetOption = None,
) -> None:
    """Write a scenario's participation as a file of rounds x clients that can be hashed, shared and replayed.

    Replay it with `participation: {kind: schedule, file: schedule.npz}`. For a buffered server the file holds the
    dispatches and arrivals; replay it with `server: {kind: buffered, file: schedule.npz}`.

    Examples
    --------
    fedsim schedule mine.yaml --out schedule.npz
    """
    from fedsim.analysis.output_guard import protect_inputs
    from fedsim.participation.schedules.file import write_schedule
    from fedsim.participation.traces.nesting import list_dropout_traces
    from fedsim.scenario import load
    from fedsim.scenario.checks.pace import reject_ready_pace
    from fedsim.scenario.hashing import hash_input_files
    from fedsim.scenario.lost_values import warn_of_merged_values
    from fedsim.system.owned_files import replacing_named_output

    loaded = load(scenario, set or [])
    warn_of_merged_values(loaded)
    reject_ready_pace(loaded.effective_participation, "`fedsim schedule`")
    if out.exists():
        protect_inputs(out, [scenario, *(file.path for file in hash_input_files(loaded))])
    count = rounds or loaded.rounds
    if loaded.buffered_server is not None:
        from fedsim.engine.experiment import build_experiment  # The schedule depends on the size of the model.
        from fedsim.participation.buffered.arrival_schedule_file import write_arrival_schedule

        arrivals = build_experiment(replace(loaded, rounds=count)).arrival_schedule
        with replacing_named_output(out):
            digest = write_arrival_schedule(out, arrivals, count)
        typer.echo(f"{out}: {count:,} server steps, {arrivals.num_clients:,} clients, hash {digest}")
        return
    _, environment = load_clients(loaded)
    process = build_scenario_process(loaded, environment, count)
    with replacing_named_output(out):
        digest = write_schedule(out, process, count)
    typer.echo(f"{out}: {count:,} rounds x {process.num_clients:,} clients, hash {digest}")
    if list_dropout_traces(process):
        typer.echo(
            "participation.dropouts: warning: the file lists the selected clients, also those that leave", err=True
        )
