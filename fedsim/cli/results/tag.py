"""`fedsim tag`: add or remove a tag on runs."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from fedsim.cli.options import StoreOption

if TYPE_CHECKING:
    from fedsim.store.database import Store


def tag(
    run: Annotated[str, typer.Argument(help="A run id, unique id prefix, run name or run folder.")],
    word: Annotated[str, typer.Argument(metavar="TAG", help="One word; `archived` hides a run from `fedsim runs`.")],
    note: Annotated[str | None, typer.Option(help="A note to store with the tag.")] = None,
    remove: Annotated[bool, typer.Option("--remove", help="Remove the tag.")] = False,
    store: StoreOption = None,
) -> None:
    """Tag a run, or all runs with the given name. `fedsim runs --tag TAG` lists the tagged runs.

    Examples
    --------
    fedsim tag runs/short best --note "as in the paper"
    """
    from fedsim.core.errors import ScenarioError
    from fedsim.store import tags

    if remove and note is not None:
        raise ScenarioError("--note and --remove cannot be used together")
    tags.check_tag(word)
    with _open_runs(run, store) as (database, ids):
        if remove:
            count = tags.remove_tag(database, ids, word)
            if not count:
                raise ScenarioError(f"{run}: this run has no tag {word}; `fedsim runs` lists the tags of each run")
            typer.echo(f"{word}: removed from {count} run{'s' if count > 1 else ''}")
            return
        tags.add_tag(database, ids, word, note)
    typer.echo(f"{word}: {', '.join(ids)}")


@contextmanager
def _open_runs(run: str, store: str | None) -> Iterator[tuple[Store, list[str]]]:
    """Yield the database and the ids of the named runs. A study's trials have a database of their own."""
    from fedsim.analysis.frames import choose_results_database, open_database_for_writing
    from fedsim.core.errors import ScenarioError
    from fedsim.store.folder_scope import list_runs_in_scope, reject_copy
    from fedsim.store.selection import RunFinder

    with open_database_for_writing(choose_results_database([run], store)) as database:
        if store is None:
            reject_copy(database, run)
        try:
            rows = RunFinder(list_runs_in_scope(database, store)).find(run)
        except ScenarioError:
            if (file := _find_trial(database, run)) is None:
                raise
        else:
            yield database, [row.run for row in rows]
            return
    with open_database_for_writing(file) as trials:
        yield trials, [row.run for row in RunFinder(trials.runs()).find(run)]


def _find_trial(database: Store, prefix: str) -> Path | None:
    """Return the database of the one study beside `database` that has a trial whose id begins like this."""
    from fedsim.analysis.frames import open_database_for_reading
    from fedsim.core.errors import ScenarioError
    from fedsim.run_folder.discovery import TUNING_FOLDER
    from fedsim.store.search import find_database_folder

    home = find_database_folder(database)
    if not home or any(row.run.startswith(prefix) for row in database.runs()):
        return None
    found = []
    for file in Path(home).glob(f"*/{TUNING_FOLDER}/fedsim.db"):
        with suppress(ScenarioError), open_database_for_reading(file) as trials:
            if any(row.run.startswith(prefix) for row in trials.runs()):
                found.append(file)
    if len(found) > 1:
        raise ScenarioError(f"{prefix}: the ids of several trials start with this prefix; give more characters")
    return next(iter(found), None)
