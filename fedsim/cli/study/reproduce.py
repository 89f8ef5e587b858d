"""`fedsim reproduce`: run a paper's experiment and test each of its claims."""

from __future__ import annotations

from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from fedsim.cli.options import DeviceOption, OverwriteStudyOption, ParallelOption, SetOption, collect_scenario_overrides
from fedsim.cli.study.progress import exit_on_interrupt_signal, print_scenario_warnings

if TYPE_CHECKING:
    from fedsim.analysis.cards.result import PaperReproductionResult


def reproduce(
    card: Annotated[
        str | None, typer.Argument(metavar="CARD", help="The name of a built-in card, or a card file.")
    ] = None,
    listed: Annotated[bool, typer.Option("--list", help="List the cards that come with fedsim.")] = False,
    seeds: Annotated[
        str | None,
        typer.Option(
            metavar="N|LIST",
            help="A number of seeds, starting at the card's seed, or a list: 1,4,7; default the card's.",
        ),
    ] = None,
    set_: SetOption = None,
    quick: Annotated[bool, typer.Option("--quick", help="Run the card's short version, which takes minutes.")] = False,
    out: Annotated[Path | None, typer.Option(help="Folder for all results; default runs/cards/NAME.")] = None,
    parallel: ParallelOption = None,
    overwrite: OverwriteStudyOption = False,
    quiet: Annotated[bool, typer.Option("--quiet", "-q", help="Print only the verdicts.")] = False,
    device: DeviceOption = None,
) -> None:
    """Reproduce a paper's experiment and report whether each claim holds, fails, or is undecided with these seeds.

    A card is a scenario with a paper's settings and claims. The command writes plots, report.html and card.json. The
    exit code is 0 if every claim has a verdict, even a negative one.

    After an interruption, run the same command again to continue.

    Examples
    --------
    fedsim reproduce --list
    fedsim reproduce fedvarp-digits --quick --seeds 2
    """
    if listed:
        _print_available_cards()
        return
    from fedsim.core import ScenarioError

    if card is None:
        raise ScenarioError(
            "name the paper experiment (card) to reproduce; `fedsim reproduce --list` shows the choices"
        )
    from fedsim.analysis.cards.files import HTML_FILE, JSON_FILE, PNG_FILE, SVG_FILE
    from fedsim.cli.study.compare import print_failed_or_empty_runs, print_run_result
    from fedsim.study.reproduce import load_paper_reproduction_card
    from fedsim.study.reproduce import reproduce as run
    from fedsim.study.seeds import parse_seeds

    if not quiet:
        print_scenario_warnings(
            load_paper_reproduction_card(card, collect_scenario_overrides(set_, device), quick=quick)
        )
    with exit_on_interrupt_signal():
        result = run(
            card,
            collect_scenario_overrides(set_, device),
            quick=quick,
            seeds=None if seeds is None else parse_seeds(seeds),
            out=out,
            overwrite=overwrite,
            parallel=parallel,
            on_result=None if quiet else print_run_result,
            on_progress=None if quiet else partial(typer.echo, err=True),
        )
    if not quiet:
        for table in result.tables[1:]:
            typer.echo(f"\n{table.as_text()}")
    _print_claim_verdicts(result)
    files = ", ".join((JSON_FILE, HTML_FILE, PNG_FILE, SVG_FILE))
    typer.echo(f"\n{result.comparison.folder}/: {files}, and the files of `fedsim compare`")
    print_failed_or_empty_runs(result.comparison)


def _print_claim_verdicts(result: PaperReproductionResult) -> None:
    form = ", quick version" if result.quick else ""
    typer.echo(f"\n{result.name}{form}: {result.card.title}")
    width = max(len(tested.verdict_text) for tested in result.claim_results)
    for tested, row in zip(result.claim_results, result.claims_table.rows, strict=True):
        typer.echo(f"  {tested.verdict_text:<{width}}  {tested.claim.says}")
        typer.echo(f"  {'':<{width}}  {row[4]}: {row[2]}, {row[3]} seeds")


def _print_available_cards() -> None:
    from fedsim.study.reproduce import list_builtin_cards, read_card_section

    typer.echo("Times are for two cores. `fedsim reproduce CARD --quick` runs a short version.")
    for name, path in list_builtin_cards().items():
        card, dataset = read_card_section(path)
        assert card is not None, f"{name}: the built-in card is invalid"
        data = f"{dataset}{' (you provide the files)' if card.files else ''}"
        hours = f"full {card.hours.full:g} h, quick {60 * card.hours.quick:.2g} min"
        claims = f"{len(card.claims)} claim{'s' * (len(card.claims) > 1)}, {card.seeds} seeds"
        typer.echo(f"\n{name}  {card.title}\n  {claims}; {hours}; data: {data}")
