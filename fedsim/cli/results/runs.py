"""`fedsim runs`: list the runs in the results database, newest first."""

from __future__ import annotations

from datetime import datetime
from typing import TYPE_CHECKING, Annotated

import typer

from fedsim.cli.options import DatabaseOption, choose_database, create_console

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
    from rich.table import Table
    from rich.text import Text

    from fedsim.analysis.frames import open_database_for_reading
    from fedsim.analysis.results.run_grouping import find_distinguishing_settings
    from fedsim.metrics.registry import get_display_name
    from fedsim.store.queries import read_run_list_change_marker
    from fedsim.store.search import RunFilter, find_runs
    from fedsim.system.terminal import escape_control_characters

    with open_database_for_reading(choose_database(store, "runs")) as database:
        matches = find_runs(database, RunFilter(text=search, tag=tag))
        rows = {row.run: row for row in database.runs([match.run for match in matches[:limit]])}
        has_runs = read_run_list_change_marker(database)[0] > 0
    shown = [match for match in matches[:limit] if match.run in rows]
    differences = find_distinguishing_settings(list(rows.values()))
    extra_columns = {
        "group": [match.group for match in shown],
        "differs": [differences[match.run] for match in shown],
        "tags": [match.tags_text for match in shown],
    }
    extra_columns = {title: cells for title, cells in extra_columns.items() if any(cells)}
    table = Table(box=None, pad_edge=False)
    for column in ("run", "name", "strategy"):
        table.add_column(column, overflow="fold")
    for column in ("seed", "status", "rounds", "started"):
        table.add_column(column, no_wrap=True, justify="right" if column == "seed" else "left")
    for column in extra_columns:
        table.add_column(column, overflow="fold")
    for metric in FINAL_METRIC_FORMATS:
        table.add_column(get_display_name(metric), justify="right")
    for index, match in enumerate(shown):
        first, last = _build_run_table_row(rows[match.run])
        cells = (*first, *(column[index] for column in extra_columns.values()), *last)
        # Text() stops Rich from reading names as markup.
        table.add_row(*(Text(escape_control_characters(cell)) for cell in cells))
    console = create_console()
    console.print(table)
    if len(matches) > limit:
        console.print(f"{len(matches) - limit} more; increase --limit to show them")
    if has_runs and not matches:
        console.print("no run matches; `fedsim runs` without options lists all unarchived runs")
    if not has_runs:
        console.print("no runs yet; `fedsim new mine` creates a scenario, and `fedsim demo` runs an example")


def _build_run_table_row(row: RunRow) -> tuple[tuple[str, ...], tuple[str, ...]]:
    """Return one run's row for the `fedsim runs` table, as two parts: its metadata and its final metrics."""
    from fedsim.metrics.validity import is_measured

    final = row.summary.get("final")
    final = final if isinstance(final, dict) else {}
    progress, started = f"{row.round}/{row.rounds}", _format_timestamp(row.started)
    metrics = []
    for name, form in FINAL_METRIC_FORMATS.items():
        text = f"{final[name]:{form}}" if isinstance(final.get(name), float) else ""
        metrics.append(text if is_measured(name, row.summary) else "–")
    return (row.run, row.name, row.strategy, str(row.seed), row.status, progress, started), tuple(metrics)


def _format_timestamp(seconds: float) -> str:
    """Format a timestamp as local time. Return a dash if it is out of range."""
    try:
        return datetime.fromtimestamp(seconds).strftime("%Y-%m-%d %H:%M")
    except (ValueError, OverflowError, OSError):
        return "–"
