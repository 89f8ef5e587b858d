"""`fedsim delete`: permanently delete runs."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import click
import typer

from fedsim.cli.options import RunsArgument, StoreOption
from fedsim.core.wording import pluralize


def delete(
    runs: RunsArgument,
    folders: Annotated[bool, typer.Option("--folders", help="Delete the run folders too.")] = False,
    yes: Annotated[bool, typer.Option("--yes", "-y", help="Do not ask for confirmation.")] = False,
    store: StoreOption = None,
) -> None:
    """Permanently delete runs from the results database. To hide a run instead, use `fedsim tag RUN archived`.

    Examples
    --------
    fedsim delete runs/demo --folders --yes
    """
    from contextlib import ExitStack

    from fedsim.analysis.frames import choose_results_database, open_database_for_writing
    from fedsim.core.errors import ScenarioError
    from fedsim.run_folder.state import read_run_id
    from fedsim.run_folder.writer import RunFolder
    from fedsim.store.deletion import plan_deletion
    from fedsim.store.tags import delete_run_rows
    from fedsim.system.kept_passwords import forget_addresses

    with open_database_for_writing(choose_results_database(runs, store)) as database:
        rows, paths, kept = plan_deletion(database, runs, store)
        removed = paths if folders else {}
        for row in rows:
            typer.echo(f"{row.run}  {row.name}  {row.strategy}, seed {row.seed}, {row.status}")
        for path, run in removed.items():
            typer.echo(f"{run}  the folder {path}")
        for run, path in kept.items():
            typer.echo(f"{run}: keeps its records, because it lives in {path}; give its id to delete them", err=True)
        ids = {row.run for row in rows}
        if not (count := len({*ids, *removed.values()})):
            raise ScenarioError(f"{', '.join(runs)}: has no records of its own in {database}, so nothing was deleted")
        if not yes and not _confirm_deletion(f"Permanently delete {count} {pluralize('run', count)}?"):
            raise ScenarioError("nothing was deleted; pass --yes to delete without confirmation")
        with ExitStack() as stack:
            # Lock all folders first, so that an active run is rejected before anything is deleted.
            locked = []
            selected = {Path(path).resolve() for path in paths}
            for real in selected:
                locked.append(RunFolder(real))
                stack.callback(locked[-1].release)
            if ids:
                delete_run_rows(database, ids)
            for row in rows:
                # The original of a copy still needs its secrets.
                original = Path(str(row.summary.get("folder") or row.folder))
                if read_run_id(original) != row.run or original.resolve() in selected:
                    forget_addresses(row.run)
            if folders:
                for folder in locked:
                    folder.clear()
        for path in removed:
            try:
                Path(path).rmdir()
            except OSError:
                typer.echo(f"{path}: not removed, because it contains files that the run did not write", err=True)
    typer.echo(f"deleted: {count}")


def _confirm_deletion(question: str) -> bool:
    try:
        return typer.confirm(question)
    except click.Abort:  # The input was closed or interrupted.
        typer.echo()
        return False
