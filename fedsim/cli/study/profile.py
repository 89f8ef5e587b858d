"""`fedsim profile`: measure the time of each phase of a round."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from fedsim.cli.options import ScenarioArgument, SetOption, create_console

if TYPE_CHECKING:
    from fedsim.study.profiling.profile import RunTimeProfile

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
    import tempfile

    from fedsim.scenario import load
    from fedsim.scenario.lost_values import warn_of_merged_values

    loaded = load(scenario, [*(set_ or []), f"rounds={rounds}"])
    warn_of_merged_values(loaded)

    from fedsim.study.profiling.profile import profile_run
    from fedsim.study.profiling.timeline import draw_timeline

    if out is not None:
        timings = profile_run(loaded, out)
        draw_timeline(timings, out / PNG_FILE)
    else:
        with tempfile.TemporaryDirectory() as folder:
            timings = profile_run(loaded, Path(folder) / "run")
    _print_profile(timings)
    if out is not None:
        typer.echo(f"\npicture of the median round: {out / PNG_FILE}")


def _print_profile(timings: RunTimeProfile) -> None:
    from rich.table import Table
    from rich.text import Text

    from fedsim.study.profiling.profile import PHASE_DESCRIPTIONS, PHASES
    from fedsim.system.terminal import escape_control_characters

    console = create_console()
    round_ms = 1e3 * timings.median_round_seconds
    title = f"{timings.name}: {round_ms:.2f} ms a round (median of {len(timings.rounds)}); mean ms by phase"
    table = Table(
        title=Text(escape_control_characters(title)), title_justify="left", title_style="bold", box=None, pad_edge=False
    )
    shown = [
        phase
        for phase in PHASES
        if any(timings.compute_mean_phase_seconds(process, phase) > 0 for process in timings.process_names)
    ]
    table.add_column("", no_wrap=True)
    for phase in (*shown, "sum"):
        table.add_column(phase, justify="right", no_wrap=True)
    for process in timings.process_names:
        spent = [timings.compute_mean_phase_seconds(process, phase) for phase in shown]
        table.add_row(
            process, *(f"{1e3 * seconds:.3f}" if seconds else "-" for seconds in spent), f"{1e3 * sum(spent):.3f}"
        )
    console.print(table, markup=False)
    console.print(f"\ntraining: {timings.training_description}", markup=False)
    for phase in shown:
        console.print(f"{phase:>10}  {PHASE_DESCRIPTIONS[phase]}", markup=False)
    if "evaluate" not in shown and "driver" in timings.process_names:
        console.print(f"{'evaluate':>10}  ran in a background thread and is not included above", markup=False)
