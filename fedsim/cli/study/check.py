"""`fedsim check`: run the conformance checks on a strategy, participation process, codec or local training."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated

import typer

if TYPE_CHECKING:
    from fedsim.study.checking import CheckReport


def check(
    plugin_ref: Annotated[
        str,
        typer.Argument(
            metavar="COMPONENT",
            help="fedstale:beta=0.3, ./rule.py:Fading:fade=0.05, ./process.py:Mine, ./work.py:Local, topk:k=0.1, ...",
        ),
    ],
    as_json: Annotated[bool, typer.Option("--json", help="Print the table as JSON.")] = False,
) -> None:
    """Run the conformance checks on a strategy or another plugin. The exit code is 1 if a check fails.

    COMPONENT is an aggregation rule, a Flower strategy, a participation process, a codec or custom local training.

    Examples
    --------
    fedsim check fedstale:beta=0.3
    """
    from fedsim.study.checking import check as run_checks

    found = run_checks(plugin_ref)
    if as_json:
        typer.echo(found.as_json())
    else:
        _print_results(found)
    if found.failed:
        raise typer.Exit(1)


def _print_results(found: CheckReport) -> None:
    from rich.console import Console
    from rich.table import Table
    from rich.text import Text

    from fedsim.system.terminal import escape_control_characters

    console = Console(highlight=False)
    if not console.is_terminal:
        console.width = 300  # Do not cut lines when the output is piped.
    table = Table(
        title=Text(escape_control_characters(f"{found.what}: {found.kind}")),
        title_justify="left",
        box=None,
        pad_edge=False,
    )
    for name in ("check", "property", "outcome", "observed"):
        table.add_column(name, no_wrap=name in ("check", "outcome"))
    for row in found.rows:
        table.add_row(*(Text(escape_control_characters(part)) for part in (row.law, row.says, row.outcome, row.seen)))
    console.print(table)
    held, failed = sum(row.outcome == "holds" for row in found.rows), len(found.failed)
    rest = len(found.rows) - held - failed
    console.print(f"\n{held} hold, {failed} fail, {rest} do not apply", markup=False)
