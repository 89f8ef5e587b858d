"""`fedsim export`: write the metrics of runs as one long-format table, in CSV or Parquet."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from fedsim.cli.options import RunsArgument, StoreOption
from fedsim.core.wording import count_noun


def export(
    runs: RunsArgument,
    out: Annotated[Path, typer.Option(help="The file to write.")],
    format: Annotated[str | None, typer.Option(help="csv or parquet; default from the extension of --out.")] = None,
    store: StoreOption = None,
    metric: Annotated[list[str] | None, typer.Option(help="Export only this metric; may be repeated.")] = None,
    clients: Annotated[bool, typer.Option("--clients", help="Write one row for each client instead.")] = False,
) -> None:
    """Write the metrics of runs to one file: columns run, name, strategy, seed, round, metric, value.

    With --clients, a row has a client's examples, participations, influence and last scores.

    Examples
    --------
    fedsim export runs/short --out short.csv
    """
    from fedsim.analysis.client_frame import load_clients_of_runs
    from fedsim.analysis.frames import load_and_check_metrics, open_runs
    from fedsim.analysis.output_guard import protect_runs
    from fedsim.analysis.render.text import render_csv
    from fedsim.core.errors import ScenarioError
    from fedsim.system.owned_files import write_named_output

    kind = format or out.suffix.lstrip(".")
    if kind not in ("csv", "parquet"):
        raise ScenarioError(f"--format: must be csv or parquet, got {kind or 'nothing'}")
    if clients and metric:
        raise ScenarioError("--metric: does not apply to --clients, which writes all columns; remove one of them")
    with open_runs(runs, store) as (database, rows):
        protect_runs(out, rows)
        if clients:
            frame = load_clients_of_runs(runs, store)
        else:
            frame, problems = load_and_check_metrics(database, rows, metric or None)
            if problems:
                raise ScenarioError("\n".join(problems))
    write_named_output(out, render_csv(frame).encode() if kind == "csv" else frame.to_parquet(index=False))
    typer.echo(
        f"{len(frame)} {'clients' if clients else 'values'} of {count_noun(frame['run'].nunique(), 'run')} in {out}"
    )
