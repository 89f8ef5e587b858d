"""Options and output helpers that several `fedsim` commands share."""

from __future__ import annotations

import re
import shutil
import sys
from collections.abc import Iterable, Sequence
from enum import StrEnum
from pathlib import Path
from typing import Annotated

import typer

from fedsim.core.wording import pluralize


class Device(StrEnum):
    """The choices of the `--device` option, which selects the hardware for training by setting `engine.device`."""

    cpu = "cpu"
    cuda = "cuda"
    auto = "auto"


DeviceOption = Annotated[Device | None, typer.Option(help="The training device; auto uses a GPU if one is available.")]
ScenarioArgument = Annotated[Path, typer.Argument(help="The scenario file.")]
SetOption = Annotated[
    list[str] | None,
    typer.Option("--set", metavar="KEY=VALUE", help="Override a scenario key, as in client.lr=0.1. May be repeated."),
]
RoundsOption = Annotated[int | None, typer.Option(min=1, help="The number of rounds. Default: the scenario's.")]
OverwriteRunOption = Annotated[bool, typer.Option("--overwrite", help="Replace an existing run in --out.")]

# Options of the commands that execute many runs.
SeedsOption = Annotated[
    str, typer.Option(metavar="N|LIST", help="A number of seeds, starting at the scenario's seed, or a list: 1,4,7.")
]
ComparedSeedsOption = Annotated[
    str | None,
    typer.Option(metavar="N|LIST", help="A number of seeds, or a list: 1,4,7. Default: the scenario's `seeds`, or 5."),
]
TargetOption = Annotated[
    str | None,
    typer.Option(
        metavar="GOAL",
        help="Report the cost of test_accuracy=0.9, 0.9 of `task.score`, or within=2% of a run's final score; default "
        "`stop.target`.",
    ),
]
ParallelOption = Annotated[
    int | None, typer.Option(min=1, metavar="K", help="The number of worker processes. Default: one per core.")
]
OverwriteStudyOption = Annotated[
    bool, typer.Option("--overwrite", help="Train all runs again instead of reusing the finished runs in --out.")
]

# Options of the commands that read the results database.
RunsArgument = Annotated[list[str], typer.Argument(help="Run ids, unique id prefixes, run names or run folders.")]
StoreOption = Annotated[
    str | None,
    typer.Option(
        help="The results database, or a service's URL. Default: that of the first run folder, or runs/fedsim.db."
    ),
]
WhereOption = Annotated[
    list[str] | None,
    typer.Option(metavar="KEY=VALUES", help="Use only the runs with one of these values. May be repeated."),
]


def parse_where_options(options: list[str] | None) -> dict[str, list[str]]:
    """Return the values of `--where` by key. A comma in brackets belongs to its value.

    >>> parse_where_options(["strategy=FedAvg,FedAR (a = 1, b = 2)"])
    {'strategy': ['FedAvg', 'FedAR (a = 1, b = 2)']}
    """
    wanted: dict[str, list[str]] = {}
    for option in options or ():
        key, _, values = option.partition("=")
        if not key.strip() or not values.strip():
            raise typer.BadParameter(f"write KEY=VALUE, as in client.lr=0.1; got {option!r}", param_hint="--where")
        wanted.setdefault(key.strip(), []).extend(value.strip() for value in re.split(r",(?![^([]*[])])", values))
    return wanted


def print_table(
    title: str, header: Sequence[str], rows: Iterable[Sequence[str]], stub: int = 1, prose: int = 0
) -> None:
    """Print a `Table`. It does not wrap lines if the output goes to a file or pipe."""
    from fedsim.analysis.render.text import render_text
    from fedsim.analysis.views.table import Table

    table = Table(title, tuple(header), tuple(map(tuple, rows)), stub=stub, prose=prose)
    typer.echo(render_text(table, shutil.get_terminal_size().columns if sys.stdout.isatty() else None))


def collect_scenario_overrides(settings: list[str] | None, device: Device | None) -> list[str]:
    """Return the `--set` overrides, followed by `engine.device=...` if `--device` was given.

    >>> collect_scenario_overrides(["rounds=5"], Device.cuda)
    ['rounds=5', 'engine.device=cuda']
    """
    return [*(settings or []), *([] if device is None else [f"engine.device={device}"])]


DatabaseOption = Annotated[
    str | None,
    typer.Option(help="The results database: a file, a folder or a URL. Default: runs/fedsim.db, or else ./fedsim.db."),
]


def choose_database(store: str | None, command: str) -> str:
    """Return the database to open. If the user gave none, name the others that have runs, up to two folders deep."""
    import shlex

    from fedsim.analysis.frames import choose_results_database, count_runs
    from fedsim.system.terminal import escape_control_characters

    chosen = choose_results_database((), store)
    if not store:
        for pattern in ("fedsim.db", "*/fedsim.db", "*/*/fedsim.db"):
            for file in sorted(Path().glob(pattern)):
                if file != Path(chosen) and (count := count_runs(file)):
                    hint = f"another database has {count} {pluralize('run', count)}: fedsim {command} --store"
                    typer.echo(escape_control_characters(f"{hint} {shlex.quote(str(file))}"), err=True)
    return chosen
