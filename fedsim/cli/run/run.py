"""`fedsim run`: run one scenario."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from fedsim.cli.options import DeviceOption, OverwriteRunOption, ScenarioArgument, SetOption, collect_scenario_overrides
from fedsim.system.garbage_collection import importing_libraries


def run(
    scenario: ScenarioArgument,
    out: Annotated[Path | None, typer.Option(help="Folder for the results; default runs/NAME-HASH.")] = None,
    overwrite: OverwriteRunOption = False,
    set_: SetOption = None,
    quiet: Annotated[bool, typer.Option("--quiet", "-q", help="Print only errors.")] = False,
    device: DeviceOption = None,
) -> None:
    """Run a scenario and save its results in a folder.

    Examples
    --------
    fedsim run mine.yaml --set rounds=20 --out runs/short
    """
    with importing_libraries():
        from fedsim.backends.processes.fork_server_prestart import prestart_fork_server
        from fedsim.core import NonFiniteError
        from fedsim.scenario import find_warnings, load
        from fedsim.scenario.loading import load_for_single_run

    loaded = load_for_single_run(lambda more: load(scenario, [*collect_scenario_overrides(set_, device), *more]))
    if not quiet:
        for warning in find_warnings(loaded, single_run=True):
            typer.echo(str(warning), err=True)

    with prestart_fork_server(loaded) as fork_server:
        # Import the engine only now, so that scenario errors are reported without waiting for PyTorch.
        with importing_libraries():
            from rich.console import Console

            from fedsim.engine.run.run import execute_run
            from fedsim.metrics.sinks.console import ConsoleSink

        sinks = [] if quiet else [ConsoleSink(Console())]
        note = None if quiet else sinks[0].add_note
        result = execute_run(loaded, out=out, overwrite=overwrite, sinks=sinks, fork_server=fork_server, note=note)
    if result.status == "diverged":
        raise NonFiniteError(result.summary["reason"])
