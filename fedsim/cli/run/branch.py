"""`fedsim branch`: start a new run from another's last checkpoint, with changed settings."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from fedsim.cli.options import OverwriteRunOption, SetOption, collect_scenario_overrides


def branch(
    folder: Annotated[Path, typer.Argument(help="The folder of the parent run, which stays untouched.")],
    set_: SetOption = None,
    out: Annotated[Path | None, typer.Option(help="Folder for the results; default runs/NAME-HASH.")] = None,
    overwrite: OverwriteRunOption = False,
    quiet: Annotated[bool, typer.Option("--quiet", "-q", help="Print only errors.")] = False,
) -> None:
    """Start a new run from another's last checkpoint, with all its state. A run without one is replayed first.

    A branch may change the rounds, rates, local steps, availability, evaluation and a rule's numeric options.
    `rounds` includes those of the parent.

    Examples
    --------
    fedsim branch runs/short --set rounds=40 --set client.lr=0.01 --out runs/slower
    """
    from rich.console import Console

    from fedsim.core import NonFiniteError
    from fedsim.engine.branch.run import execute_branch
    from fedsim.engine.run.mkl_worker import adopt_stored_branch
    from fedsim.metrics.sinks.console import ConsoleSink

    # This process serves one run, so it needs no worker for that run's branch of MKL.
    adopt_stored_branch(folder)
    result = execute_branch(
        folder,
        collect_scenario_overrides(set_, None),
        note=lambda text: None if quiet else typer.echo(text, err=True),
        out=out,
        overwrite=overwrite,
        sinks=[] if quiet else [ConsoleSink(Console())],
    )
    if result.status == "diverged":
        raise NonFiniteError(result.summary["reason"])
