"""`fedsim check`: run the conformance checks on a strategy, participation process, codec or local training."""

from __future__ import annotations

import shutil
from functools import partial
from textwrap import fill
from typing import TYPE_CHECKING, Annotated

import typer

if TYPE_CHECKING:
    from fedsim.study.inspection.plugin_checks.conformance import ConformanceReport


def check(
    plugin_ref: Annotated[
        str,
        typer.Argument(
            metavar="COMPONENT",
            help="fedstale:beta=0.3, ./rule.py:Fading:fade=0.05, ./process.py:Mine, ./work.py:Local, topk:k=0.1, ...",
        ),
    ],
    as_json: Annotated[bool, typer.Option("--json", help="Print the results as JSON.")] = False,
) -> None:
    """Run the conformance checks on a strategy or another plugin. The exit code is 1 if a check fails.

    COMPONENT is a strategy, a drift correction, a hook, a participation process, a selector, a codec or custom local
    training.
    It can also be a function for gossip: an average of (models, weights), or a topology of (round, present).

    Examples
    --------
    fedsim check fedstale:beta=0.3
    """
    from fedsim.study.inspection.plugin_checks.conformance import check as run_checks

    report = run_checks(plugin_ref)
    if as_json:
        typer.echo(report.as_json())
    else:
        _print_conformance_results(report)
    if report.failed:
        raise typer.Exit(1)


def _print_conformance_results(report: ConformanceReport) -> None:
    """Print each conformance check's outcome, the property it tests and what it observed, wrapped to the terminal."""
    column = max(len(row.outcome) for row in report.rows) + 2
    indent = " " * column
    width = max(shutil.get_terminal_size().columns, 2 * column)
    wrap = partial(fill, width=width, subsequent_indent=indent, break_long_words=False, break_on_hyphens=False)
    typer.echo(f"{report.what}: {report.kind}\n")
    for row in report.rows:
        typer.echo(wrap(f"{row.law}: {row.says}", initial_indent=row.outcome.ljust(column)))
        if row.seen:
            typer.echo(wrap(f"observed: {row.seen}", initial_indent=indent))
    passed = sum(row.outcome == "holds" for row in report.rows)
    failed = len(report.failed)
    typer.echo(f"\n{passed} hold, {failed} fail, {len(report.rows) - passed - failed} do not apply")
