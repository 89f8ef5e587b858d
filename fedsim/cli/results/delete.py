"""`fedsim delete`: permanently delete runs."""

from __future__ import annotations

import json
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import click
import typer

from fedsim.cli.options import RunsArgument, StoreOption

if TYPE_CHECKING:
    from fedsim.store.database import RunRow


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

    from fedsim.analysis.frames import choose_results_database, open_database_for_writing, select_runs
    from fedsim.core.errors import ScenarioError
    from fedsim.engine.run.folder import reopen_run_folder
    from fedsim.store.tags import delete_run_rows

    with open_database_for_writing(choose_results_database(runs, store)) as database:
        # For a copied folder, the database row belongs to the original.
        rows = select_runs(database.runs(), runs, match_moved_folders=False)
        with_folders = [row for row in rows if _folder_still_holds_run(row)]
        for row in rows:
            folder_note = f", and {row.folder}" if folders and row in with_folders else ""
            typer.echo(f"{row.run}  {row.name}  {row.strategy}, seed {row.seed}, {row.status}{folder_note}")
        if not yes and not _confirm_deletion(f"Permanently delete {len(rows)} run{'s' if len(rows) > 1 else ''}?"):
            raise ScenarioError("nothing was deleted; pass --yes to delete without confirmation")
        with ExitStack() as stack:
            locked = []
            for (
                row
            ) in with_folders:  # Lock all folders first, so that an active run is rejected before anything is deleted.
                locked.append(reopen_run_folder(row.folder))
                stack.callback(locked[-1].release)
            delete_run_rows(database, [row.run for row in rows])
            for folder in locked if folders else ():
                folder.clear()
        for row in with_folders if folders else ():
            try:
                Path(row.folder).rmdir()
            except OSError:
                typer.echo(f"{row.folder}: not removed, because it contains files that the run did not write", err=True)
    typer.echo(f"deleted: {len(rows)}")


def _confirm_deletion(question: str) -> bool:
    try:
        return typer.confirm(question)
    except click.Abort:  # The input was closed or interrupted.
        typer.echo()
        return False


def _folder_still_holds_run(row: RunRow) -> bool:
    """Return whether the run's folder exists and still holds this run, not one that overwrote it."""
    from fedsim.core.run_files import METADATA_FILE

    try:
        return bool(row.folder) and json.loads((Path(row.folder) / METADATA_FILE).read_text())["run"] == row.run
    except (OSError, ValueError, KeyError, TypeError):
        return False
