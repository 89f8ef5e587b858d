"""`fedsim sync`: send run folders to a service."""

from __future__ import annotations

import os
import time
from collections import Counter
from contextlib import closing
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from fedsim.core.errors import ScenarioError
from fedsim.core.wording import count_noun, pluralize

if TYPE_CHECKING:
    from fedsim.metrics.service_client import ServiceClient
    from fedsim.store.run_folders import RunFolderReader

PROGRESS_EVERY_S = 2.0


def sync(
    paths: Annotated[list[str], typer.Argument(help="The folders of runs or studies, or folders that contain them.")],
    service: Annotated[str, typer.Option(metavar="URL", help="The address of `fedsim serve`.")],
) -> None:
    """Send runs and studies to a service. Only what is missing or outdated is sent, so it is safe to repeat.

    The token comes from FEDSIM_TOKEN. If a run cannot be sent, the others still are, and the exit code is 2.

    Examples
    --------
    fedsim sync runs --service http://127.0.0.1:8080
    """
    from fedsim.core.config.input_files import resolve_path
    from fedsim.metrics.service_client import ServiceClient
    from fedsim.run_folder.discovery import walk_runs
    from fedsim.store.run_folders import RunFolderReader

    client = ServiceClient.from_environment(service, "--service")
    total = 0
    for path in paths:
        is_folder = bool(path.strip()) and os.path.isdir(resolve_path(path))
        if not is_folder or not (count := sum(1 for _ in walk_runs(str(resolve_path(path))))):
            raise ScenarioError(f"{path}: {'holds no run' if is_folder else 'is not a folder'}; give a folder of runs")
        total += count
    counts: Counter[str] = Counter()
    with closing(client), closing(RunFolderReader()) as reader:
        _check_service(client)
        shown = -PROGRESS_EVERY_S
        named = {str(resolve_path(path)) for path in paths}
        for number, folder in enumerate((run for path in paths for run in walk_runs(str(resolve_path(path)))), 1):
            if folder not in named and _is_deleted(reader, folder):
                typer.echo(f"{folder}: skipped, because the run was deleted; give this folder to send it", err=True)
                counts["skipped"] += 1
                continue
            if time.monotonic() >= shown + PROGRESS_EVERY_S:
                typer.echo(f"{number}/{total} {folder}", err=True)
                shown = time.monotonic()
            with client.explaining_errors():
                counts.update(_send(client, reader, Path(folder)))
    others = "".join(f", {counts[outcome]} {outcome}" for outcome in ("skipped", "failed") if counts[outcome])
    typer.echo(
        f"{total} {pluralize('run', total)}: {counts['updated']} updated, "
        f"{counts['up to date']} up to date{others}; sent {counts['rounds']} rounds"
    )
    if counts["failed"]:
        raise ScenarioError(
            f"{counts['failed']} of {count_noun(total, 'run')} did not arrive whole; the causes are listed above"
        )


def _check_service(client: ServiceClient) -> None:
    with client.explaining_errors():
        client.check_service()
        # A token that may only read fails here.
        client.post_events([])


def _is_deleted(reader: RunFolderReader, folder: str) -> bool:
    from fedsim.run_folder.state import read_run_id
    from fedsim.store.deleted_runs import ask_own_database
    from fedsim.store.run_folders import describe_run

    absences = ask_own_database(reader, [describe_run(folder, {"run": read_run_id(Path(folder)) or ""})])
    return bool(absences and absences.deleted)


def _send(client: ServiceClient, reader: RunFolderReader, folder: Path) -> dict[str, int]:
    """Send one run, report its problems, and return what to count."""
    from fedsim.metrics.service_client import HttpStatusError
    from fedsim.store.sync import sync_run

    try:
        result = sync_run(client, folder, lambda folder: reader.read(folder, tags=True))
    except (ScenarioError, HttpStatusError) as error:
        if isinstance(error, HttpStatusError) and error.status not in (403, 409, 422):
            raise
        typer.echo(str(error) if str(error).startswith(str(folder)) else f"{folder}: {error}", err=True)
        return {"failed": 1}
    if result.problems:
        typer.echo(f"{folder}: {result.problems}", err=True)
    if result.is_behind:
        typer.echo(f"{folder}: skipped, because the service has a later state of this run", err=True)
        return {"skipped": 1}
    if result.rejected:
        typer.echo(f"{folder}: {len(result.rejected)} events were rejected; {result.rejected[0]}", err=True)
        return {"failed": 1, "rounds": result.rounds}
    return {"updated" if result.has_changed else "up to date": 1, "rounds": result.rounds}
