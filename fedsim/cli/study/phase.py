"""fedsim phase: which strategy errs least in which world."""

from __future__ import annotations

from functools import partial
from pathlib import Path
from typing import Annotated

import typer

from fedsim.cli.study.progress import warn


def phase(
    scenario: Annotated[Path, typer.Argument(help="The scenario file; its own strategy goes the way that is probed.")],
    x: Annotated[str, typer.Option("--x", metavar="KEY=a..b", help="A key of the world and a range, or a list a,b,c.")],
    y: Annotated[
        str, typer.Option("--y", metavar="KEY=a..b", help="Another; a range over a factor of 10 goes by ratio.")
    ],
    grid: Annotated[str, typer.Option(metavar="CxR", help="How many values ranges have, across and up.")] = "8x8",
    family: Annotated[
        str | None,
        typer.Option(metavar="LIST", help="As --strategies of compare; default the file's `compare:`, or seven."),
    ] = None,
    seeds: Annotated[
        str, typer.Option(metavar="N|LIST", help="So many from the scenario's own, or a list 1,4,7.")
    ] = "5",
    updates: Annotated[
        int | None,
        typer.Option(min=1, metavar="K", help="Judge the mean of K updates; default all of the run, 1: a single one."),
    ] = None,
    probes: Annotated[int, typer.Option(min=1, metavar="K", help="How often each run is probed.")] = 5,
    trials: Annotated[
        int | None, typer.Option(min=0, metavar="K", help="Pairs at borders to try by real runs; default all.")
    ] = None,
    out: Annotated[Path | None, typer.Option(help="Folder for all results; default runs/phase-NAME-HASH.")] = None,
    parallel: Annotated[
        int | None, typer.Option(min=1, metavar="K", help="On how many processes; default all cores.")
    ] = None,
    lanes: Annotated[
        bool, typer.Option("--lanes/--no-lanes", help="Many runs in one stream, or one at a time in each process.")
    ] = True,
    overwrite: Annotated[bool, typer.Option("--overwrite", help="Repeat runs that are finished in --out.")] = False,
    set_: Annotated[list[str] | None, typer.Option("--set", metavar="KEY=VALUE", help="Override a key.")] = None,
    quiet: Annotated[bool, typer.Option("--quiet", "-q", help="Print the map only.")] = False,
) -> None:
    """Map which strategy errs least in which world, and try the borders of the map by real runs.

    Interrupted, the same command goes on where it was: finished runs are not repeated.

    Examples
    --------
    fedsim phase mine.yaml --x participation.probabilities=0.1,0.5 --y client.batch_size=4,16 --trials 1 --set rounds=10
    """
    from fedsim.study.axes import parse_axis, parse_grid

    columns, rows = parse_grid(grid)
    across, up = parse_axis("--x", x, columns), parse_axis("--y", y, rows)

    from fedsim.study.phase import phase as run_all
    from fedsim.study.phase import read_family
    from fedsim.study.seeds import parse_seeds, seed_numbers
    from fedsim.system.signals import Stopped

    loaded = read_family(scenario, family, set_ or [])
    if not quiet:
        warn(loaded, (across.key, up.key))
    try:
        found = run_all(
            loaded,
            across,
            up,
            seeds=seed_numbers(parse_seeds(seeds), loaded.seed),
            updates=updates,
            probes=probes,
            trials=trials,
            out=out,
            parallel=parallel,
            lanes=lanes,
            overwrite=overwrite,
            say=None if quiet else partial(typer.echo, err=True),
        )
    except Stopped as stop:
        typer.echo(f"{stop}; say the same again to go on: finished runs are not repeated", err=True)
        raise typer.Exit(stop.exit_code) from None

    from fedsim.analysis.phase.files import BORDERS, FIGURE, PICTURE, TABLE

    typer.echo(f"\n{found.as_table().as_text()}")
    if found.trials:
        typer.echo("\nat borders the predicted strategy, against its neighbour's,")
        typer.echo(f"  ended nearer to the model of full participation in {found.nearer}")
        typer.echo(f"  ended with the lower test loss in {found.lower}")
    typer.echo(f"\n{found.folder}/: {', '.join((TABLE, BORDERS, PICTURE, FIGURE))}, and a folder for each run")
    for run in found.failed:
        typer.echo(f"{run.folder.name}: {run.status}: {run.error}", err=True)
    if found.exit_code:
        raise typer.Exit(found.exit_code)
