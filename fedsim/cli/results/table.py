"""`fedsim table`: tabulate stored runs for a paper."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from fedsim.cli.options import StoreOption, WhereOption, parse_where_options


def table(
    what: Annotated[list[str], typer.Argument(help="A study's folder, a scenario file, or run ids, names or folders.")],
    rows: Annotated[
        list[str] | None, typer.Option(metavar="KEYS", help="The keys of the rows; default strategy, the method.")
    ] = None,
    columns: Annotated[
        list[str] | None,
        typer.Option(
            metavar="KEYS", help="The keys of the columns, outermost first; default the settings that differ."
        ),
    ] = None,
    metric: Annotated[
        list[str] | None, typer.Option(metavar="METRICS", help="The metrics to show; default the runs' main metric.")
    ] = None,
    spread: Annotated[str, typer.Option(metavar="sd|ci|none", help="The spread over seeds after the mean.")] = "sd",
    last: Annotated[int, typer.Option(min=1, metavar="K", help="Average each run's last K evaluations.")] = 1,
    at: Annotated[
        str | None, typer.Option(metavar="BUDGET", help="Read the values at round=50, bytes=10MB or seconds=60.")
    ] = None,
    target: Annotated[
        str | None,
        typer.Option(metavar="GOAL", help="Show the cost of test_accuracy=0.9, or within=2% of a run's final score."),
    ] = None,
    baseline: Annotated[
        str | None, typer.Option(metavar="NAME", help="The method that the others are tested against.")
    ] = None,
    better: Annotated[
        str | None, typer.Option(metavar="higher|lower", help="For a metric that does not say which values are better.")
    ] = None,
    where: WhereOption = None,
    percent: Annotated[
        bool, typer.Option("--percent", help="Show fractions, such as an accuracy, in percent.")
    ] = False,
    digits: Annotated[int | None, typer.Option(metavar="N", help="The number of decimals.")] = None,
    bold: Annotated[bool, typer.Option("--bold/--no-bold", help="Print the best mean in bold.")] = True,
    unbeaten: Annotated[
        bool, typer.Option("--unbeaten", help="Print in bold each mean that no other method beats, not only the best.")
    ] = False,
    marks: Annotated[
        bool, typer.Option("--marks/--no-marks", help="Mark significant paired differences to the baseline.")
    ] = True,
    rank: Annotated[bool, typer.Option("--rank", help="Add each row's mean rank over the columns.")] = False,
    caption: Annotated[bool, typer.Option("--caption", help="In LaTeX, typeset the notes below the table.")] = False,
    format: Annotated[
        str | None, typer.Option(help="latex, markdown, csv or text; default from the extension of --out.")
    ] = None,
    out: Annotated[Path | None, typer.Option(help="The file to write: .tex, .md, .csv or .txt.")] = None,
    store: StoreOption = None,
) -> None:
    """Tabulate stored runs: methods in rows, settings in columns, and the mean and spread over seeds in each cell.

    Give several keys or metrics with commas. Runs that differ in a key that the table does not show are an error.

    Examples
    --------
    fedsim table runs/short --metric test_accuracy,test_loss --percent --digits 1 --out main.tex
    """
    from fedsim.analysis import publish
    from fedsim.analysis.publish import choose_format

    text = publish.table(
        what,
        rows=rows or None,
        columns=columns or None,
        metric=metric or None,
        spread=spread,
        last=last,
        at=at,
        target=target,
        baseline=baseline,
        better=better,
        where=parse_where_options(where),
        percent=percent,
        digits=digits,
        bold="unbeaten" if bold and unbeaten else bold,
        caption=caption,
        marks=marks,
        rank=rank,
        format=choose_format(format, out),
        out=out,
        store=store,
    )
    typer.echo(text if out is None else f"{out}\n", nl=False)
