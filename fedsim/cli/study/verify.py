"""`fedsim verify`: rerun some rounds of a run and check that the results are bitwise identical."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer


def verify(
    folder: Annotated[Path, typer.Argument(help="The run's folder. It is not modified.")],
    rounds: Annotated[int | None, typer.Option(help="The maximum number of rounds to rerun.", min=1)] = None,
    replay_scalars: Annotated[
        bool,
        typer.Option(
            "--replay-scalars",
            help="Rebuild the model from the scalars that clients sent (zeroth-order runs), without training.",
        ),
    ] = False,
) -> None:
    """Rerun some rounds of a run, from a checkpoint or from the start, and check for bitwise identical results.

    The exit code is 1 if the results differ.

    Examples
    --------
    fedsim verify runs/short
    """
    from fedsim.engine.run.mkl_worker import adopt_stored_branch

    # This process serves one run, so it needs no worker for that run's branch of MKL.
    adopt_stored_branch(folder)
    if replay_scalars:
        from fedsim.study.inspection.zeroth_order_replay import replay

        result = replay(folder, rounds)
    else:
        from fedsim.study.inspection.verify import verify as train_again

        result = train_again(folder, rounds)
    typer.echo(str(result))
    if result.differences:
        raise typer.Exit(1)
