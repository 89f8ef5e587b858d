"""`fedsim profile`: measure the time of each phase of a round."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from fedsim.cli.options import ScenarioArgument, SetOption, print_table
from fedsim.engine.run.temporary_folder import temporary_run_folder

if TYPE_CHECKING:
    from fedsim.study.inspection.profiling.profile import RunTimeProfile

PNG_FILE = "profile.png"


def profile(
    scenario: ScenarioArgument,
    rounds: Annotated[int, typer.Option(min=2, help="The number of rounds to run; the first is a warm-up.")] = 20,
    out: Annotated[Path | None, typer.Option(help="Folder for the run and a timeline of its median round.")] = None,
    set_: SetOption = None,
) -> None:
    """Run a few rounds and show the time that the driver and each host spend in each phase.

    Examples
    --------
    fedsim profile mine.yaml --rounds 10
    """
    from fedsim.scenario import load
    from fedsim.scenario.lost_values import warn_of_merged_values

    loaded = load(scenario, [*(set_ or []), f"rounds={rounds}"])
    warn_of_merged_values(loaded)

    from fedsim.study.inspection.profiling.profile import profile_run
    from fedsim.study.inspection.profiling.timeline import draw_timeline

    if out is not None:
        timings = profile_run(loaded, out)
        draw_timeline(timings, out / PNG_FILE)
    else:
        with temporary_run_folder() as folder:
            timings = profile_run(loaded, folder)
    _print_profile(timings)
    if out is not None:
        typer.echo(f"\npicture of the median round: {out / PNG_FILE}")


def _print_profile(timings: RunTimeProfile) -> None:
    from fedsim.metrics.sinks.console import describe_training
    from fedsim.study.inspection.profiling.profile import PHASE_DESCRIPTIONS, PHASES

    round_ms = 1e3 * timings.median_round_seconds
    title = f"{timings.name}: {round_ms:.2f} ms a round (median of {len(timings.rounds)}); mean ms by phase"
    shown = [
        phase
        for phase in PHASES
        if any(timings.compute_mean_phase_seconds(process, phase) > 0 for process in timings.process_names)
    ]
    rows = []
    for process in timings.process_names:
        spent = [timings.compute_mean_phase_seconds(process, phase) for phase in shown]
        rows.append((process, *(f"{1e3 * seconds:.3f}" if seconds else "-" for seconds in (*spent, sum(spent)))))
    print_table(title, ("", *shown, "sum"), rows)
    meanings = {phase: PHASE_DESCRIPTIONS[phase] for phase in shown}
    if "driver" in timings.process_names:
        meanings.setdefault("evaluate", "ran in a background thread and is not included above")
    training = "".join(f"\n{name}: {text}" for name, text in describe_training(timings.training_description).items())
    print_table(training, ("", ""), meanings.items(), prose=1)
