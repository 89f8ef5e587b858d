"""`fedsim flower-app`: run an unmodified Flower app."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from fedsim.cli.options import OverwriteRunOption


def flower_app(
    path: Annotated[Path, typer.Argument(help="The app's folder, with its pyproject.toml.")],
    nodes: Annotated[int, typer.Option(min=1, help="The number of nodes (Flower SuperNodes).")] = 10,
    hosts: Annotated[int, typer.Option(min=0, help="The number of Ray workers; 0 runs all nodes in this process.")] = 0,
    address: Annotated[str, typer.Option(help="The Ray address: local, auto or host:port.")] = "local",
    run_config: Annotated[
        list[str] | None, typer.Option(help="Override the app's run config, as in `flwr run`: 'num-server-rounds=5'.")
    ] = None,
    seed: Annotated[int, typer.Option(min=0, help="The seed of the app's random number generators.")] = 0,
    participation: Annotated[
        str | None, typer.Option(help="Node availability, as in a scenario: '{kind: bernoulli, probabilities: 0.5}'.")
    ] = None,
    out: Annotated[
        str | None, typer.Option(help="Folder for the results; default runs/NAME with --participation.")
    ] = None,
    overwrite: OverwriteRunOption = False,
) -> None:
    """Run an unmodified Flower app (ServerApp and ClientApp) with fixed node ids and seeded random number generators.

    With --participation, nodes are only intermittently available, and fedsim records the run in a folder and in the
    results database, where the dashboard shows it. With --out alone, fedsim records the run with all nodes available.

    Examples
    --------
    fedsim flower-app examples/flower_client/app --nodes 10 --run-config "num-server-rounds=3"
    """
    from fedsim.system.terminal import allowing_control_characters

    with (
        allowing_control_characters()
    ):  # Includes the import of Flower, whose logger keeps the stream that is current at import.
        from fedsim.backends.flower.app_folder import read_app
        from fedsim.backends.flower.app_run import run_app

        app = read_app(path, run_config or ())
        if participation is None and out is None:
            folder = None
            seconds = run_app(app, nodes, hosts=hosts, address=address, seed=seed)
        else:
            from fedsim.engine.run.flower_app import run_and_record_flower_app

            availability = participation or "{kind: full}"
            folder, seconds = run_and_record_flower_app(
                app, nodes, availability, hosts=hosts, address=address, seed=seed, out=out, overwrite=overwrite
            )
    typer.echo(f"{path}: done in {seconds:.1f} s on {nodes} nodes, {f'{hosts} hosts' if hosts else 'one process'}")
    if folder is not None:
        typer.echo(f"  files                      {folder}")
