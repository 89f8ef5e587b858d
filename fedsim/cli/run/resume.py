"""`fedsim resume`: continue a stopped run from its last checkpoint."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer


def resume(
    folder: Annotated[str, typer.Argument(help="The run's folder, or the URL of its checkpoints (s3://...).")],
    rounds: Annotated[
        int | None, typer.Option(help="The new total number of rounds, to extend the run.", min=1)
    ] = None,
    strict: Annotated[bool, typer.Option("--strict", help="Fail if the software or hardware has changed.")] = False,
    quiet: Annotated[bool, typer.Option("--quiet", "-q", help="Print only errors.")] = False,
    out: Annotated[Path | None, typer.Option(help="With a URL: the run folder to create, by default in runs/.")] = None,
) -> None:
    """Continue a run. The results are bitwise identical to those of a run that never stopped.

    Examples
    --------
    fedsim resume runs/short --rounds 30
    """
    from rich.console import Console

    from fedsim.core import NonFiniteError
    from fedsim.engine.run.mkl_worker import adopt_stored_branch
    from fedsim.engine.run.remote_storage import resolve_run_folder
    from fedsim.engine.run.run import resume as continue_run
    from fedsim.metrics.sinks.console import ConsoleSink
    from fedsim.run_folder.formats.summary import read_summary
    from fedsim.run_folder.state import has_undelivered_events

    path = resolve_run_folder(folder, out)
    # This process serves one run, so it needs no worker for that run's branch of MKL.
    adopt_stored_branch(path)
    earlier_summary = read_summary(path)
    result = continue_run(path, rounds=rounds, strict=strict, sinks=[] if quiet else [ConsoleSink(Console())])
    if not quiet and result.summary == earlier_summary and not has_undelivered_events(path):
        typer.echo(f"{path}: {result.status} after {result.summary['rounds']} rounds; nothing is left to do")
    if result.status == "diverged":
        raise NonFiniteError(result.summary["reason"])
