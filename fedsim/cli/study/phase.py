"""`fedsim phase`: show which strategy has the lowest update error in each cell of a grid of two settings."""

from __future__ import annotations

from functools import partial
from pathlib import Path
from typing import Annotated

import typer

from fedsim.cli.options import OverwriteStudyOption, ParallelOption, SeedsOption, SetOption
from fedsim.cli.study.progress import end_study, exit_on_interrupt_signal, hide_scenario_warnings, print_failed_runs


def phase(
    scenario: Annotated[Path, typer.Argument(help="The scenario file. Its strategy trains the model in each cell.")],
    x: Annotated[
        str, typer.Option("--x", metavar="KEY=a..b", help="The key on the x axis, with a range or a list a,b,c.")
    ],
    y: Annotated[
        str,
        typer.Option(
            "--y", metavar="KEY=a..b", help="The key on the y axis. From a factor of 10 on, a range is logarithmic."
        ),
    ],
    grid: Annotated[str, typer.Option(metavar="CxR", help="The number of values in the x and y ranges.")] = "8x8",
    family: Annotated[
        str | None,
        typer.Option(
            metavar="LIST",
            help="Strategies, as in `compare --strategies`; default the file's `compare:`, or seven built-in ones.",
        ),
    ] = None,
    seeds: SeedsOption = "5",
    updates: Annotated[
        int | None,
        typer.Option(
            min=1, metavar="K", help="Measure the error of the mean of K updates; default all rounds of the run."
        ),
    ] = None,
    probes: Annotated[
        int, typer.Option(min=1, metavar="K", help="The number of bias and variance probes per run.")
    ] = 5,
    trials: Annotated[
        int | None,
        typer.Option(min=0, metavar="K", help="Pairs of cells at region borders to test by training; default all."),
    ] = None,
    out: Annotated[Path | None, typer.Option(help="Folder for all results; default runs/phase-NAME-HASH.")] = None,
    parallel: ParallelOption = None,
    overwrite: OverwriteStudyOption = False,
    set_: SetOption = None,
    quiet: Annotated[bool, typer.Option("--quiet", "-q", help="Print only the map.")] = False,
) -> None:
    """Show which strategy has the lowest update error in each cell of a grid of two settings.

    The error is measured against the update under full participation. Where neighboring cells have different winners,
    fedsim trains both strategies to test the prediction.

    After an interruption, run the same command again to continue. Finished runs are not repeated.

    Examples
    --------
    fedsim phase mine.yaml --x participation.probabilities=0.1,0.5 --y client.batch_size=4,16 --trials 1 --set rounds=10
    """
    from fedsim.study.phase_diagram_axes import parse_grid_size, parse_phase_diagram_axis

    columns, rows = parse_grid_size(grid)
    x_axis = parse_phase_diagram_axis("--x", x, columns)
    y_axis = parse_phase_diagram_axis("--y", y, rows)

    from fedsim.study.comparison.seeds import parse_seeds, resolve_seeds
    from fedsim.study.phase import load_phase_scenario
    from fedsim.study.phase import phase as run_all

    loaded = load_phase_scenario(scenario, family, set_ or [])
    with exit_on_interrupt_signal(), hide_scenario_warnings(quiet):
        phase_map = run_all(
            loaded,
            x_axis,
            y_axis,
            seeds=resolve_seeds(parse_seeds(seeds), loaded.seed),
            updates=updates,
            probes=probes,
            trials=trials,
            out=out,
            parallel=parallel,
            overwrite=overwrite,
            on_progress=None if quiet else partial(typer.echo, err=True),
        )

    from fedsim.analysis.phase.files import BORDERS_FILE, CSV_FILE, PDF_FILE, PNG_FILE

    typer.echo(f"\n{phase_map.as_table().as_text()}")
    if phase_map.trials:
        typer.echo("\nat the borders, compared with the neighboring cell's strategy, the predicted strategy")
        typer.echo(
            f"  ended nearer to the model of full participation in {phase_map.predictions_confirmed_by_distance}"
        )
        typer.echo(f"  ended with the lower test loss in {phase_map.predictions_confirmed_by_loss}")
    typer.echo(
        f"\n{phase_map.folder}/: {', '.join((CSV_FILE, BORDERS_FILE, PNG_FILE, PDF_FILE))}, and a folder for each run"
    )
    print_failed_runs((run.folder.name, run) for run in phase_map.failed)
    end_study(phase_map.folder, phase_map.exit_code)
