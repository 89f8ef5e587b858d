"""`fedsim report`: write a self-contained report of runs."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Annotated

import typer

from fedsim.cli.options import RunsArgument, StoreOption
from fedsim.core.wording import pluralize


def report(
    runs: RunsArgument,
    out: Annotated[Path, typer.Option(help="The file to write: .html, .png, .pdf or .svg.")],
    store: StoreOption = None,
    title: Annotated[str | None, typer.Option(help="The report's title; default: the runs' common name.")] = None,
) -> None:
    """Write a self-contained report: settings, curves with bands, paired tests, participation, versions and hashes.

    PDF and SVG files contain only the curves and the paired differences. They are one paper column wide and embed their
    fonts.

    Examples
    --------
    fedsim report runs/short --out report.html
    """
    from fedsim.analysis.frames import open_runs
    from fedsim.analysis.output_guard import protect_runs
    from fedsim.analysis.publish import choose_figure_format
    from fedsim.store.run_folders import gather_runs

    kind = choose_figure_format(out)
    with open_runs(runs, store) as (source, found), gather_runs(source, found) as database:
        protect_runs(out, found)
        stored = {row.run: row for row in database.runs([row.run for row in found])}
        rows = [replace(stored.get(row.run, row), folder=row.folder, status=row.status) for row in found]
        database.fetch(rows, vectors=True)
        from fedsim.analysis.render.figures import write_figure
        from fedsim.analysis.report import build_report
        from fedsim.system.owned_files import write_named_output

        run_report = build_report(database, rows, title)
        if kind in ("pdf", "svg"):
            content = run_report.to_vector_figure("pdf" if kind == "pdf" else "svg")
            write_figure(out, content, run_report._named_panels, is_named_by_user=True)
        else:
            write_named_output(out, run_report.to_png() if kind == "png" else run_report.to_html().encode())
        groups = len(run_report.results.groups)
        typer.echo(f"{out}: {len(rows)} {pluralize('run', len(rows))} in {groups} {pluralize('group', groups)}")
        if run_report.excluded_runs_note:
            typer.echo(f"excluded runs: {run_report.excluded_runs_note}", err=True)
