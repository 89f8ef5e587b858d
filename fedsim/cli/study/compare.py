"""fedsim compare: several strategies on the same absences, paired over seeds."""

from __future__ import annotations

from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from fedsim.cli.options import DeviceOption, overrides
from fedsim.cli.study.progress import interruptible, tell, tell_empty, tell_failed, warn

if TYPE_CHECKING:
    from fedsim.analysis.comparison import ComparedRun, Comparison


def compare(
    scenario: Annotated[Path, typer.Argument(help="The scenario file.")],
    strategies: Annotated[
        str | None,
        typer.Option(
            metavar="LIST",
            help="fedavg,fedstale:beta=0.3,... (other options at their defaults); default the file's `compare:` list.",
        ),
    ] = None,
    variant: Annotated[
        list[str] | None,
        typer.Option(metavar="NAME:KEY=VALUE,...", help="One more line: the scenario with some keys changed."),
    ] = None,
    seeds: Annotated[
        str, typer.Option(metavar="N|LIST", help="So many from the scenario's own, or a list 1,4,7.")
    ] = "5",
    tune: Annotated[
        list[str] | None,
        typer.Option(
            metavar="KEY=VALUE,...",
            help="Find the best value for each line first, on held-out training examples; several make a grid.",
        ),
    ] = None,
    tune_seeds: Annotated[
        int, typer.Option(min=1, metavar="K", help="Seeds of each value; the comparison has others.")
    ] = 2,
    tune_metric: Annotated[
        str | None, typer.Option(metavar="METRIC", help="What values are judged by; default accuracy, else loss.")
    ] = None,
    out: Annotated[Path | None, typer.Option(help="Folder for all results; default runs/compare-NAME-HASH.")] = None,
    baseline: Annotated[
        str | None, typer.Option(metavar="NAME", help="What the others are compared with; default the first.")
    ] = None,
    target: Annotated[
        str | None, typer.Option(metavar="METRIC=VALUE", help="For rounds to target, e.g. test_accuracy=0.9.")
    ] = None,
    last: Annotated[
        int, typer.Option(min=1, metavar="K", help="Average final values over the last K evaluations.")
    ] = 1,
    parallel: Annotated[
        int | None, typer.Option(min=1, metavar="K", help="On how many processes; default all cores.")
    ] = None,
    lanes: Annotated[
        bool, typer.Option("--lanes/--no-lanes", help="Many runs in one stream, or one at a time in each process.")
    ] = True,
    overwrite: Annotated[bool, typer.Option("--overwrite", help="Repeat runs that are finished in --out.")] = False,
    set_: Annotated[list[str] | None, typer.Option("--set", metavar="KEY=VALUE", help="Override a key.")] = None,
    quiet: Annotated[bool, typer.Option("--quiet", "-q", help="Print the tables only.")] = False,
    device: DeviceOption = None,
) -> None:
    """Compare strategies on the same data and absences: tables with paired differences, a picture and a page.

    Interrupted, the same command goes on where it was: finished runs are not repeated.

    Examples
    --------
    fedsim compare mine.yaml --strategies fedavg,fedstale:beta=0.5 --seeds 3 --set rounds=20
    """
    from fedsim.study import forking

    with forking.ahead(seeds, parallel):
        from fedsim.study.strategies import read_with_strategies, with_variants

        lines = with_variants(scenario, strategies, variant or [], overrides(set_, device))
        loaded = read_with_strategies(scenario, lines, overrides(set_, device))
    if not quiet:
        variants = loaded.origin.variants if loaded.origin is not None else ()
        warn(loaded, ["strategy", *(key for one in variants for key in one.says)] if variants or loaded.compare else ())

    from fedsim.study.seeds import parse_seeds, seed_numbers

    numbers = seed_numbers(parse_seeds(seeds), loaded.seed)
    own = loaded.engine.kind in ("auto", "serial") and not getattr(loaded.engine, "address", None)
    if forking.processes(parallel, loaded.rounds * len(loaded.compare or ()) * len(numbers), own=own) > 1:
        forking.start()  # while this process loads the rest

    from fedsim.analysis.comparison_files import FIGURE, PAGE, PICTURE, RESULT, TABLE
    from fedsim.analysis.comparison_tables import tables
    from fedsim.analysis.paper_table import CSV, MARKDOWN, TEX
    from fedsim.analysis.tuned import CSV as TUNING
    from fedsim.study.compare import compare as run_all
    from fedsim.study.compare import parse_target
    from fedsim.study.search.tuning import Asked

    with interruptible():
        found = run_all(
            loaded,
            seeds=numbers,
            out=out,
            baseline=baseline,
            target=None if target is None else parse_target(target),
            last=last,
            tune=Asked.of(tune, tune_seeds, tune_metric),
            overwrite=overwrite,
            parallel=parallel,
            lanes=lanes,
            tell=None if quiet else tell_run,
            say=None if quiet else partial(typer.echo, err=True),
        )
    for table in tables(found):
        typer.echo(f"\n{table.as_text()}")
    names = ", ".join((TABLE, RESULT, PICTURE, PAGE, *([TUNING] if found.tuning is not None else [])))
    papers = ", ".join((FIGURE, TEX, MARKDOWN, CSV))
    typer.echo(f"\n{found.folder}/: {names}; for a paper {papers}; and a folder for each run")
    for reason in found.anew:
        typer.echo(f"trained anew, not taken from before: {reason}", err=True)
    tell_remarks(found)
    if found.exit_code:
        raise typer.Exit(found.exit_code)


def tell_remarks(found: Comparison) -> None:
    """Print what must be known of single runs: which failed, in which nobody took part, and of which rows are gone."""
    tell_failed((f"{entry.label}, seed {entry.seed}", entry.outcome) for entry in found.failed)
    tell_empty((f"{entry.label}, seed {entry.seed}", entry.outcome) for entry in found.entries)
    if found.lost:
        count = f"{len(found.lost)} of {len(found.entries)} runs are not in their store"
        typer.echo(f"{count}: without probes and the first model; --overwrite runs them again", err=True)


def tell_run(entry: ComparedRun) -> None:
    """Print how a run ended, in one line."""
    tell(f"seed {entry.seed}  {entry.label}", entry.outcome)
