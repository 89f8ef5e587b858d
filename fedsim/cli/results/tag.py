"""`fedsim tag`: add or remove a tag on runs."""

from __future__ import annotations

from typing import Annotated

import typer

from fedsim.cli.options import StoreOption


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
    from fedsim.analysis.frames import choose_results_database, open_database_for_writing
    from fedsim.core.errors import ScenarioError
    from fedsim.store import tags
    from fedsim.store.folder_scope import list_runs_in_scope, reject_copy
    from fedsim.store.selection import RunFinder

    if remove and note is not None:
        raise ScenarioError("--note and --remove cannot be used together")
    tags.check_tag(word)
    with open_database_for_writing(choose_results_database([run], store)) as database:
        if store is None:
            reject_copy(database, run)
        ids = [row.run for row in RunFinder(list_runs_in_scope(database, store)).find(run)]
        if remove:
            count = tags.remove_tag(database, ids, word)
            if not count:
                raise ScenarioError(f"{run}: this run has no tag {word}; `fedsim runs` lists the tags of each run")
            typer.echo(f"{word}: removed from {count} run{'s' if count > 1 else ''}")
            return
        tags.add_tag(database, ids, word, note)
    typer.echo(f"{word}: {', '.join(ids)}")
