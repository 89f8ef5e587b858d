"""`fedsim demo`: run the quickstart scenario that is installed with the package."""

from __future__ import annotations

from importlib.resources import as_file, files
from pathlib import Path
from typing import Annotated

import typer

from fedsim.cli.options import OverwriteRunOption

QUICKSTART_FILE = "quickstart.yaml"
"""The packaged copy of `scenarios/quickstart.yaml`, in this module's folder."""


def demo(
    out: Annotated[Path | None, typer.Option(help="Folder for the results; default runs/quickstart-HASH.")] = None,
    overwrite: OverwriteRunOption = False,
    quiet: Annotated[bool, typer.Option("--quiet", "-q", help="Print only the final line.")] = False,
) -> None:
    """Run the quickstart scenario in one process: 100 intermittently available clients with non-IID data.

    The demo needs no file and no network. Its results are bitwise identical to those of `scenarios/quickstart.yaml` on
    any engine.

    Examples
    --------
    fedsim demo --out runs/demo
    """
    from fedsim.core import NonFiniteError
    from fedsim.scenario import load

    with as_file(files("fedsim.cli.run") / QUICKSTART_FILE) as path:
        loaded = load(path, ["engine.kind=serial"])

    from rich.console import Console

    from fedsim.engine.run.run import execute_run
    from fedsim.metrics.registry import get_display_name
    from fedsim.metrics.sinks.console import ConsoleSink

    result = execute_run(loaded, out=out, overwrite=overwrite, sinks=[] if quiet else [ConsoleSink(Console())])
    if result.status == "diverged":
        raise NonFiniteError(result.summary["reason"])
    accuracy = result.summary["final"]["test_accuracy"]
    typer.echo(
        f"demo: {get_display_name('test_accuracy')} {accuracy:.4f} after {result.summary['rounds']} rounds;"
        " `fedsim new mine` creates your own scenario"
    )
