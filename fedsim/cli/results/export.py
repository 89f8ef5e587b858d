"""`fedsim export`: write the metrics of runs as one tidy table."""

from __future__ import annotations

import io
from pathlib import Path
from typing import Annotated, Literal

import typer


def export(
    runs: Annotated[list[str], typer.Argument(help="Run ids, unique id prefixes, run names or run folders.")],
    out: Annotated[Path, typer.Option(help="The file to write.")],
    format: Annotated[str | None, typer.Option(help="csv or parquet; default from the extension of --out.")] = None,
    store: Annotated[
        str | None, typer.Option(help="The results database; default: the first run folder's, or runs/fedsim.db.")
    ] = None,
    metric: Annotated[list[str] | None, typer.Option(help="Export only this metric; may be repeated.")] = None,
) -> None:
    """Write the metrics of runs to one file: columns run, name, strategy, seed, round, metric, value.

    Examples
    --------
    fedsim export runs/short --out short.csv
    """
    from fedsim.analysis.frames import load_checked, open_for_reading, store_for
    from fedsim.core.errors import ScenarioError
    from fedsim.metrics.csv_text import escape_text_cells

    kind = _choose_export_format(format, out)
    with open_for_reading(store_for(runs, store)) as opened:
        frame, problems = load_checked(opened, runs, metric or None)
    if problems:
        raise ScenarioError("\n".join(problems))
    content = io.BytesIO()
    if kind == "csv":
        escape_text_cells(frame).to_csv(content, index=False)
    else:
        frame.to_parquet(content, index=False)
    from fedsim.system.files import atomic_write

    atomic_write(out, content.getvalue())
    typer.echo(f"{len(frame)} values of {frame['run'].nunique()} runs in {out}")


def _choose_export_format(format: str | None, out: Path) -> Literal["csv", "parquet"]:
    from fedsim.core.errors import ScenarioError

    word = format or out.suffix.lstrip(".")
    if word == "csv":
        return "csv"
    if word == "parquet":
        return "parquet"
    raise ScenarioError(f"--format: must be csv or parquet, got {word or 'nothing'}")
