"""`fedsim figure`: plot the metrics of existing runs for a paper."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated, Any

import typer

from fedsim.cli.options import WhereOption, parse_where_options
from fedsim.core.wording import pluralize


def figure(
    what: Annotated[
        list[str], typer.Argument(help="A scenario file whose runs to plot, or run ids, names or folders.")
    ],
    out: Annotated[
        Path | None, typer.Option(help="The file to write: .pdf, .svg, .png or .html; default figure.pdf.")
    ] = None,
    x: Annotated[
        str | None,
        typer.Option("--x", help="The x axis: round, a metric such as virtual_s or bytes_up, or a scenario key."),
    ] = None,
    y: Annotated[
        str | None, typer.Option("--y", help="Metrics to plot, one panel each: test_accuracy,test_loss.")
    ] = None,
    panels: Annotated[
        str | None, typer.Option(help="Draw one panel per value of these keys; default the axes of `across:`.")
    ] = None,
    width: Annotated[str | None, typer.Option(help="The figure's width in a two-column paper: column or text.")] = None,
    each: Annotated[bool, typer.Option("--each", help="Write one file per panel.")] = False,
    store: Annotated[
        str | None,
        typer.Option(help="The results database; default: the scenario's or first run folder's, or runs/fedsim.db."),
    ] = None,
    band: Annotated[
        str | None,
        typer.Option(metavar="ci|sd|range|none", help="The band over seeds; default range below four seeds, else ci."),
    ] = None,
    smooth: Annotated[
        int | None,
        typer.Option("--last", "--smooth", min=1, metavar="K", help="Average the last K evaluations, as in a table."),
    ] = None,
    percent: Annotated[
        bool, typer.Option("--percent", help="Show fractions, such as an accuracy, in percent.")
    ] = False,
    xlim: Annotated[str | None, typer.Option(metavar="LOW,HIGH", help="The limits of the x axis.")] = None,
    ylim: Annotated[str | None, typer.Option(metavar="LOW,HIGH", help="The limits of the y axis.")] = None,
    title: Annotated[str | None, typer.Option(help="A title above the figure.")] = None,
    xlabel: Annotated[str | None, typer.Option(help="The title of the x axis.")] = None,
    ylabel: Annotated[str | None, typer.Option(help="The title of the y axis.")] = None,
    target: Annotated[
        str | None, typer.Option(metavar="GOAL", help="Draw the cost of reaching test_accuracy=0.9 or within=2%.")
    ] = None,
    where: WhereOption = None,
) -> None:
    """Plot metrics against rounds, time, bytes or a setting, with one curve per method and a band over seeds.

    Options that you omit are taken from the `figure:` section of the scenario file. The figure's notes go to
    NAME.caption.txt.

    Examples
    --------
    fedsim figure runs/short --y test_accuracy,test_loss --out figure.pdf
    """
    from fedsim.analysis import publish
    from fedsim.analysis.output_guard import protect_runs
    from fedsim.analysis.publish import FIGURE_FILE, choose_figure_format, open_figure, render_figure
    from fedsim.analysis.render.figures import write_figure

    file = out or Path(FIGURE_FILE)
    kind = choose_figure_format(file)
    options = {"x": x, "y": y, "panels": panels, "width": width, "band": band, "smooth": smooth}
    labels = {"title": title, "xlabel": xlabel, "ylabel": ylabel, "percent": percent or None}
    limits = {"xlim": _parse_limits(xlim, "--xlim"), "ylim": _parse_limits(ylim, "--ylim")}
    given: dict[str, Any] = {**options, **labels, **limits}
    if target is not None:
        if each or out is None:
            raise typer.BadParameter("draws one file; name it with --out, and omit --each", param_hint="--target")
        publish.figure(what, target=target, where=parse_where_options(where), out=out, store=store, **given)
        typer.echo(out)
        return
    with open_figure(what, parse_where_options(where), store, given) as curves:
        named = curves.name_panels()
        parts = {name: render_figure(curves, kind, named.get(name)) for name in (named if each else [""])}
        excluded = curves.excluded_runs_note
        rows = curves.runs.runs
    for panel_name, content in parts.items():
        path = file.with_stem(f"{file.stem}-{panel_name}") if panel_name else file
        if path == out:
            protect_runs(path, (run.row for run in rows))
        shown = [named[panel_name]] if panel_name else curves.panels
        written = write_figure(path, content, shown, is_named_by_user=path == out)
        typer.echo(f"{written}: {len(rows)} {pluralize('run', len(rows))}")
    if excluded:
        typer.echo(f"excluded runs: {excluded}", err=True)


def _parse_limits(text: str | None, option: str) -> list[float] | None:
    try:
        return None if text is None else [float(part) for part in text.split(",")]
    except ValueError:
        raise typer.BadParameter(f"write two numbers, as in 0,100; got {text!r}", param_hint=option) from None
