"""fedsim runs: the runs of a store, the latest first."""

from __future__ import annotations

from datetime import datetime
from typing import TYPE_CHECKING, Annotated

import typer

if TYPE_CHECKING:
    from fedsim.store.database import RunRow


FINAL = {"test_accuracy": ".4f", "test_loss": ".4g"}
"""What is told of the last evaluation, and how it is written."""


def runs(
    store: Annotated[str, typer.Option(help="The store: a file, a folder or a URL.")] = "runs/fedsim.db",
    limit: Annotated[int, typer.Option(min=1, help="How many to show.")] = 50,
    tag: Annotated[
        str | None, typer.Option(help="Only runs with this tag; `archived` shows those hidden else.")
    ] = None,
    search: Annotated[str | None, typer.Option(help="Only runs that all these words are found in.")] = None,
) -> None:
    """List runs: id, name, strategy, seed, status, rounds, when, and the last evaluation.

    Where there is something to tell: the folder that a run shares with others (a comparison, a sweep), what differs
    between runs of one name, and tags with their notes. --search looks into all of these but differences, for part of a
    word, whatever its case.

    Examples
    --------
    fedsim runs --search mine
    """
    from rich.console import Console
    from rich.table import Table
    from rich.text import Text

    from fedsim.analysis.frames import open_for_reading
    from fedsim.analysis.grouping import differences
    from fedsim.metrics.registry import called
    from fedsim.store.queries import changed
    from fedsim.store.search import Filter, found
    from fedsim.system.terminal import visible

    with open_for_reading(store) as opened:
        every = found(opened, Filter(text=search, tag=tag))
        rows = {row.run: row for row in opened.runs([one.run for one in every[:limit]])}
        some = changed(opened)[0] > 0
    shown = [one for one in every[:limit] if one.run in rows]
    apart = differences(list(rows.values()))
    more = {
        "group": [one.group for one in shown],
        "differs": [apart[one.run] for one in shown],
        "tags": [one.tagged for one in shown],
    }
    more = {title: cells for title, cells in more.items() if any(cells)}
    table = Table(box=None, pad_edge=False)
    for column in ("run", "name", "strategy"):
        table.add_column(column, overflow="fold")
    for column in ("seed", "status", "rounds", "started"):
        table.add_column(column, no_wrap=True, justify="right" if column == "seed" else "left")
    for column in more:
        table.add_column(column, overflow="fold")
    for metric in FINAL:
        table.add_column(called(metric), justify="right")
    for place, one in enumerate(shown):
        first, last = _cells(rows[one.run])
        cells = (*first, *(column[place] for column in more.values()), *last)
        table.add_row(*(Text(visible(cell)) for cell in cells))  # as it is: a name may hold what rich reads as markup
    console = Console()
    if not console.is_terminal:
        console = Console(width=10_000)  # a pipe has no width to obey: nothing is cut or folded there
    console.print(table)
    if len(every) > limit:
        console.print(f"{len(every) - limit} more; --limit shows them", highlight=False)
    if some and not every:
        console.print("no run is so; `fedsim runs` alone lists all that are not archived", highlight=False)
    if not some:
        console.print(
            "no runs yet; `fedsim new mine` writes a scenario to start from, `fedsim demo` runs one", highlight=False
        )


def _cells(row: RunRow) -> tuple[tuple[str, ...], tuple[str, ...]]:
    """Return what is told of a run before the columns that only some lists have, and after them."""
    final = row.summary.get("final")
    final = final if isinstance(final, dict) else {}
    done = f"{row.round}/{row.rounds}"
    values = [final.get(name) for name in FINAL]
    ended = (f"{v:{form}}" if isinstance(v, float) else "" for v, form in zip(values, FINAL.values(), strict=True))
    return (row.run, row.name, row.strategy, str(row.seed), row.status, done, _when(row.started)), tuple(ended)


def _when(seconds: float) -> str:
    """Return a time for people; a dash for one that no calendar has."""
    try:
        return datetime.fromtimestamp(seconds).strftime("%Y-%m-%d %H:%M")
    except (ValueError, OverflowError, OSError):
        return "–"
