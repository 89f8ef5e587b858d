"""`fedsim runs`: list the runs in the results database, newest first."""

from __future__ import annotations

from datetime import datetime
from typing import TYPE_CHECKING, Annotated

import typer

from fedsim.cli.options import DatabaseOption, choose_database, print_table

if TYPE_CHECKING:
    from fedsim.store.database import RunRow


FINAL_METRIC_FORMATS = {"test_accuracy": ".4f", "test_loss": ".4g"}
"""The metrics shown from the last evaluation, with their number formats."""


def runs(
    store: DatabaseOption = None,
    limit: Annotated[int, typer.Option(min=1, help="The maximum number of runs to show.")] = 50,
    tag: Annotated[
        str | None, typer.Option(help="Show only runs with this tag; `archived` shows the hidden runs.")
    ] = None,
    search: Annotated[str | None, typer.Option(help="Show only runs that match all of these words.")] = None,
) -> None:
    """List runs with their id, name, strategy, seed, status, rounds, start time and last evaluation.

    Three more columns appear when they are not empty: the comparison or sweep that a run belongs to (group), the
    settings that differ between runs of the same name (differs), and tags with their notes. --search matches parts of
    words, ignores case, and does not search the column "differs".

    Examples
    --------
    fedsim runs --search mine
    """
    from fedsim.analysis.frames import open_database_for_reading
    from fedsim.analysis.results.run_grouping import find_distinguishing_settings
    from fedsim.analysis.results.run_set import RecordedRun, RunSet
    from fedsim.analysis.results.troubles import find_troubles
    from fedsim.metrics.main_metric import get_score
    from fedsim.metrics.service_client import is_service_url
    from fedsim.store.queries import read_run_list_change_marker
    from fedsim.store.search import RunFilter, find_runs

    with open_database_for_reading(choose_database(store, "runs")) as database:
        matches = find_runs(database, RunFilter(text=search, tag=tag, trials="" if is_service_url(store) else None))
        rows = {row.run: row for row in database.runs([match.run for match in matches[:limit]])}
        recorded = [*map(RecordedRun, rows.values())]
        troubles = find_troubles(database, recorded, recorded)
        has_runs = read_run_list_change_marker(database)[0] > 0
    shown = [match for match in matches[:limit] if match.run in rows]
    differences = find_distinguishing_settings(list(rows.values()))
    scores = filter(None, (get_score(row.summary) for row in rows.values()))
    formats = dict.fromkeys(scores, ".4g") | FINAL_METRIC_FORMATS
    cells = [
        _describe_run(rows[match.run], formats, group=match.group, differs=differences[match.run], tags=match.tags_text)
        for match in shown
    ]
    for row in cells:
        if trouble := troubles.get(row["run"]):
            row["status"] += f", {trouble.word}"
    names = ["run", "name", "strategy", "seed", "status", "rounds", "started"]
    names += [name for name in ("group", "differs", "tags") if any(row[name] for row in cells)]
    body = ([row[name] for name in (*names, *formats)] for row in cells)
    catalog = RunSet.from_runs(None, recorded).catalog
    print_table("", [*names, *map(catalog.get_title, formats)], body, stub=len(names))
    if len(matches) > limit:
        typer.echo(f"{len(matches) - limit} more; increase --limit to show them")
    if has_runs and not matches:
        typer.echo("no run matches; `fedsim runs` without options lists all unarchived runs")
    if not has_runs:
        typer.echo("no runs yet; `fedsim new mine` creates a scenario, and `fedsim demo` runs an example")


def _describe_run(row: RunRow, formats: dict[str, str], **cells: str) -> dict[str, str]:
    """Add a run's metadata and final metrics to the cells of its row."""
    from fedsim.metrics.validity import is_measured

    final = row.summary.get("final")
    final = final if isinstance(final, dict) else {}
    cells |= {name: str(getattr(row, name)) for name in ("run", "name", "strategy", "seed", "status")}
    for name, form in formats.items():
        text = f"{final[name]:{form}}" if isinstance(final.get(name), float) else ""
        cells[name] = text if is_measured(name, row.summary) else "–"
    return cells | {"rounds": f"{row.round}/{row.rounds}", "started": _format_timestamp(row.started)}


def _format_timestamp(seconds: float) -> str:
    """Format a timestamp as local time. Return a dash if it is out of range."""
    try:
        return datetime.fromtimestamp(seconds).strftime("%Y-%m-%d %H:%M")
    except (ValueError, OverflowError, OSError):
        return "–"
