"""fedsim sweep: one file, many runs."""

from __future__ import annotations

from functools import partial
from math import nan
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from fedsim.cli.options import DeviceOption, overrides
from fedsim.cli.study.progress import interruptible, tell, tell_empty, tell_failed, warn

if TYPE_CHECKING:
    from fedsim.analysis.tables import TextTable
    from fedsim.study.sweep import GridPoint, Sweep


def sweep(
    scenario: Annotated[Path, typer.Argument(help="The scenario file, with a `sweep:` block.")],
    parallel: Annotated[
        int | None, typer.Option(min=1, metavar="K", help="On how many processes; default all cores.")
    ] = None,
    lanes: Annotated[
        bool, typer.Option("--lanes/--no-lanes", help="Many runs in one stream, or one at a time in each process.")
    ] = True,
    out: Annotated[Path | None, typer.Option(help="Folder for all results; default runs/sweep-NAME-HASH.")] = None,
    overwrite: Annotated[bool, typer.Option("--overwrite", help="Repeat runs that are finished in --out.")] = False,
    set_: Annotated[list[str] | None, typer.Option("--set", metavar="KEY=VALUE", help="Override a key.")] = None,
    quiet: Annotated[bool, typer.Option("--quiet", "-q", help="Print the table only.")] = False,
    device: DeviceOption = None,
) -> None:
    """Run every combination of the values under `sweep:`, or search, and list what each run came to in sweep.csv.

    Interrupted, the same command goes on where it was. A run that fails stops no other; the exit code is the worst.

    Examples
    --------
    fedsim sweep mine.yaml --set "sweep={client.lr: [0.03, 0.1], seed: [1, 2]}" --set rounds=20
    """
    from fedsim.scenario import load
    from fedsim.study.sweep import TABLE
    from fedsim.study.sweep import sweep as run_all

    if not quiet:
        loaded = load(scenario, overrides(set_, device))
        search = loaded.origin.search if loaded.origin is not None else None
        warn(loaded, [*(loaded.sweep or ()), *(search.axes if search is not None else ())])
    with interruptible():
        found = run_all(
            scenario,
            overrides(set_, device),
            out=out,
            parallel=parallel,
            lanes=lanes,
            overwrite=overwrite,
            tell=None if quiet else _tell,
            say=None if quiet else partial(typer.echo, err=True),
        )
    if found.judge is not None:
        typer.echo(f"\n{_best(found)}")
    typer.echo(f"\n{_table(found).as_text()}\n\n{found.folder}/: {TABLE}, and a folder for each run")
    for reason in found.anew:
        typer.echo(f"trained anew, not taken from before: {reason}", err=True)
    tell_failed((point.words, point.outcome) for point in found.failed if point.outcome is not None)
    tell_empty((point.words, point.outcome) for point in found.points)
    if found.exit_code:
        raise typer.Exit(found.exit_code)


def _tell(point: GridPoint) -> None:
    assert point.outcome is not None, "told of a run that has ended"
    tell(point.words, point.outcome)


def _best(found: Sweep) -> str:
    """Return what a search came to, in a line."""
    from fedsim.analysis.tables import value_words

    assert found.judge is not None, "asked for only after a search"
    number, ended = found.judge.best, [one.how for one in found.judge.trials.values()]
    counts = ", ".join(f"{ended.count(how)} {how}" for how in dict.fromkeys(ended))
    if number is None or found.best is None:
        return f"no trial came to its end ({counts})"
    words = ", ".join(f"{key}={value_words(value)}" for key, value in found.best.items())
    value = found.judge.trials[number].value
    return f"best of {len(ended)} trials ({counts}): trial {number}, {words}: {found.judge.metric} {value:.4g}"


def _table(found: Sweep) -> TextTable:
    """Return a row for each run; for each combination of the other values, where seeds are one axis of several runs."""
    from fedsim.analysis.tables import TextTable, number, value_words, with_interval
    from fedsim.metrics.registry import HEADLINES, called

    axes = list(found.points[0].values)
    how = ("ended",) if found.judge is not None else ()
    seeds = len({point.values["seed"] for point in found.points if "seed" in point.values})
    if seeds > 1:
        groups = found.over_seeds()
        others = [axis for axis in axes if axis != "seed"]
        names = [name for name in HEADLINES if any(name in means for _, _, means in groups)]
        rows = [
            (
                *(value_words(values[axis]) for axis in others),
                *(found.ended(values["trial"]) for _ in how),
                f"{good}/{seeds}",
                *(with_interval(means[n]) if n in means else "–" for n in names),
            )
            for values, good, means in groups
        ]
        return TextTable(f"mean ± 95 % over {seeds} seeds", (*others, *how, "runs", *map(called, names)), tuple(rows))
    finals = [point.outcome.headlines if point.outcome is not None else {} for point in found.points]
    names = [name for name in HEADLINES if any(name in final for final in finals)]
    rows = [
        (
            *(value_words(point.values[axis]) for axis in axes),
            *(found.ended(point.values["trial"]) for _ in how),
            point.outcome.status if point.outcome is not None else "not run",
            *(number(final.get(name, nan), ".4g") for name in names),
        )
        for point, final in zip(found.points, finals, strict=True)
    ]
    return TextTable("runs", (*axes, *how, "status", *map(called, names)), tuple(rows))
