"""`fedsim profile`: measure the time of each phase of a round."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from fedsim.cli.options import ScenarioArgument, SetOption, create_console

if TYPE_CHECKING:
    from fedsim.study.profiling.profile import Profile

PICTURE = "profile.png"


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
    from dataclasses import replace

    from fedsim.scenario import load

    loaded = load(scenario, [*(set_ or []), f"rounds={rounds}"])

    from fedsim.study.profiling.flame import draw
    from fedsim.study.profiling.profile import profile_run
    from fedsim.system.terminal import escape_control_characters

    if out is not None:
        found = profile_run(loaded, out)
        draw(replace(found, name=escape_control_characters(found.name)), out / PICTURE)
    else:
        with tempfile.TemporaryDirectory() as folder:
            found = profile_run(loaded, Path(folder) / "run")
    _print_profile(found)
    if out is not None:
        typer.echo(f"\npicture of the median round: {out / PICTURE}")


def _print_profile(found: Profile) -> None:
    from rich.table import Table
    from rich.text import Text

    from fedsim.study.profiling.profile import MEANING, PHASES
    from fedsim.system.terminal import escape_control_characters

    console = create_console()
    title = f"{found.name}: {1e3 * found.wall_s:.2f} ms a round (median of {len(found.rounds)}); mean ms by phase"
    table = Table(
        title=Text(escape_control_characters(title)), title_justify="left", title_style="bold", box=None, pad_edge=False
    )
    shown = [phase for phase in PHASES if any(found.compute_mean_seconds(actor, phase) > 0 for actor in found.actors)]
    table.add_column("", no_wrap=True)
    for phase in (*shown, "sum"):
        table.add_column(phase, justify="right", no_wrap=True)
    for actor in found.actors:
        spent = [found.compute_mean_seconds(actor, phase) for phase in shown]
        table.add_row(actor, *(f"{1e3 * one:.3f}" if one else "-" for one in spent), f"{1e3 * sum(spent):.3f}")
    console.print(table, markup=False)
    console.print(f"\ntraining: {found.training}", markup=False)
    for phase in shown:
        console.print(f"{phase:>10}  {MEANING[phase]}", markup=False)
    if "evaluate" not in shown and "driver" in found.actors:
        console.print(f"{'evaluate':>10}  ran in a background thread and is not included above", markup=False)
