"""`fedsim report`: write a self-contained report of runs."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Annotated

import typer


def report(
    runs: Annotated[list[str], typer.Argument(help="Run ids, unique id prefixes, run names or run folders.")],
    out: Annotated[Path, typer.Option(help="The file to write: .html, .png, .pdf or .svg.")],
    store: Annotated[
        str | None, typer.Option(help="The results database; default: the first run folder's, or runs/fedsim.db.")
    ] = None,
    title: Annotated[str | None, typer.Option(help="The report's title; default: the runs' common name.")] = None,
) -> None:
    """Write a self-contained report: settings, curves with bands, paired tests, participation, versions and hashes.

    PDF and SVG files contain only the curves and the paired differences. They are one paper column wide and embed their
    fonts.

    Examples
    --------
    fedsim report runs/short --out report.html
    """
    from fedsim.analysis.frames import chosen, open_for_reading, store_for
    from fedsim.core import ScenarioError

    kind = out.suffix.lower().lstrip(".")
    if kind not in ("html", "png", "pdf", "svg"):
        raise ScenarioError(f"--out {out}: the file name must end in .html, .png, .pdf or .svg")
    with open_for_reading(store_for(runs, store)) as opened:
        rows = chosen(opened.runs(), runs)
        from fedsim.analysis.report import build_report as reported
        from fedsim.system.files import atomic_write

        made = reported(opened, rows, title)
        written: dict[str, Callable[[], bytes]] = {
            "html": lambda: made.to_html().encode(),
            "png": made.to_png,
            "pdf": lambda: made.to_vector_figure("pdf"),
            "svg": lambda: made.to_vector_figure("svg"),
        }
        atomic_write(out, written[kind]())
    groups = len(made.run_groups)
    typer.echo(f"{out}: {len(rows)} run{'s' * (len(rows) > 1)} in {groups} group{'s' * (groups > 1)}")
    if made.not_counted:
        typer.echo(f"not counted: {made.not_counted}", err=True)
