"""`fedsim reproduce`: run a paper's experiment and test each of its claims."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from operator import itemgetter
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from fedsim.cli.options import DeviceOption, OverwriteStudyOption, ParallelOption, SetOption, collect_scenario_overrides
from fedsim.cli.study.progress import end_study, exit_on_interrupt_signal, hide_scenario_warnings
from fedsim.core.wording import count_noun

if TYPE_CHECKING:
    from fedsim.analysis.cards.result import PaperReproductionResult
    from fedsim.analysis.results.compared import ComparedRun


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
    quiet: Annotated[
        bool, typer.Option("--quiet", "-q", help="Print only the verdicts, and the tables of --add.")
    ] = False,
    device: DeviceOption = None,
    add: Annotated[
        list[str] | None,
        typer.Option(
            metavar="METHOD", help="Add a method, such as ./mine.py:MyRule or fedprox:proximal_mu=0.1. Repeatable."
        ),
    ] = None,
    tune: Annotated[
        list[str] | None,
        typer.Option(metavar="KEY=V1,V2", help="Values to try for an option of the added method. Repeatable."),
    ] = None,
    only: Annotated[
        list[str] | None,
        typer.Option(
            metavar="NAME", help="Train only this entry, setting or seed (as in seed=2), or `tuning`. Repeatable."
        ),
    ] = None,
    record: Annotated[
        Path | None,
        typer.Option(metavar="FILE", help="Add each finished run to this file, and do not train those that it has."),
    ] = None,
    baseline: Annotated[
        str | None,
        typer.Option(metavar="NAME", help="The entry that the others are compared with; default the card's."),
    ] = None,
    details: Annotated[
        bool, typer.Option("--details", help="With --add, also print each run, all tables and the card's claims.")
    ] = False,
) -> None:
    """Reproduce a paper's experiment and report whether each claim holds, fails, or is undecided with these seeds.

    A card is a scenario with a paper's settings and claims. The command writes plots, report.html and card.json. The
    exit code is 0 if every claim has a verdict, even a negative one.

    After an interruption, run the same command again to continue.

    Examples
    --------
    fedsim reproduce --list
    fedsim reproduce fedvarp-digits --quick --seeds 2
    fedsim reproduce fedvarp-digits --quick --seeds 2 --add fedau
    """
    if listed:
        _print_available_cards()
        return
    from fedsim.core import ScenarioError

    if card is None:
        raise ScenarioError(
            "name the paper experiment (card) to reproduce; `fedsim reproduce --list` shows the choices"
        )
    from fedsim.analysis.cards.files import HTML_FILE, JSON_FILE, PNG_FILE, SVG_FILE, TEX_FILE
    from fedsim.cli.study.compare import print_failed_or_empty_runs
    from fedsim.run_folder.discovery import list_runs
    from fedsim.study.cards.reproduce import reproduce as run
    from fedsim.study.comparison.seeds import parse_seeds
    from fedsim.study.execution.run_warnings import leave_limits_to_result
    from fedsim.system.owned_files import list_outputs

    if not quiet:
        typer.echo("loading the data and planning the runs, which can take minutes for a large card", err=True)
    is_brief = bool(add) and not details
    with exit_on_interrupt_signal(), hide_scenario_warnings(quiet), leave_limits_to_result():
        result = run(
            card,
            collect_scenario_overrides(set_, device),
            quick=quick,
            seeds=None if seeds is None else parse_seeds(seeds),
            out=out,
            overwrite=overwrite,
            parallel=parallel,
            on_result=None if quiet or is_brief else _print_run_with_folder,
            on_progress=None if quiet else partial(typer.echo, err=True),
            add=add or (),
            tune=tune or (),
            only=only or (),
            record=record,
            baseline=baseline,
        )
    _print_results(result, quiet=quiet, is_brief=is_brief)
    if result.not_run:
        typer.echo(
            f"\n{sum(map(len, result.not_run.values()))} compared runs are left for other parts; {JSON_FILE} lists them"
        )
    files = list_outputs(result.folder, (JSON_FILE, HTML_FILE, TEX_FILE, PNG_FILE, SVG_FILE))
    typer.echo(f"\n{result.folder}/: {', '.join(files)}")
    for setting, comparison in result.comparisons.items():
        # The tables of --add already count the quoted runs that diverged.
        runs = tuple(run for run in comparison.entries if not add or run.outcome.curves is None)
        print_failed_or_empty_runs(replace(comparison, entries=runs), setting and f", {setting}")
    if not quiet and list_runs(result.folder, 1):
        end_study(result.folder)


def _print_results(result: PaperReproductionResult, *, quiet: bool, is_brief: bool) -> None:
    from fedsim.analysis.render.text import render_text, wrap_line
    from fedsim.analysis.results.facts import GENERAL, list_caveats
    from fedsim.analysis.results.limits import list_limits
    from fedsim.cli.study.compare import ANSWER_WIDTH

    if is_brief:
        main_columns = itemgetter(0, 1, 2, -1)
        for table in result.summary_tables:
            brief = replace(
                table, header=main_columns(table.header), rows=tuple(map(main_columns, table.rows)), notes=()
            )
            typer.echo(f"\n{render_text(brief, ANSWER_WIDTH)}")
        notes = list_caveats(result.results, result.card.shown_columns[0], GENERAL)
    elif result.added or not quiet:
        for table in result.tables[1:]:
            typer.echo(f"\n{table.as_text()}")
        notes = list_caveats(result.results, GENERAL)
    else:
        notes = tuple(list_limits(result.results))
    for note in notes:
        typer.echo("\n".join(wrap_line(f"  {note}", ANSWER_WIDTH, "    ")))
    if not is_brief:
        _print_claim_verdicts(result)
    for table in result.verdict_tables:
        typer.echo(f"\n{render_text(table, ANSWER_WIDTH)}")
    if is_brief:
        typer.echo("  --details prints the other metrics and the card's claims.")


def _print_run_with_folder(run: ComparedRun) -> None:
    from fedsim.cli.study.compare import print_run_result

    if run.outcome.curves is None:
        print_run_result(run)


def _print_claim_verdicts(result: PaperReproductionResult) -> None:
    form = ", quick version" if result.quick else ""
    typer.echo(f"\n{result.name}{form}: {result.card.title}")
    width = max(len(tested.verdict_text) for tested in result.claim_results)
    untested = 0
    for tested, row in zip(result.claim_results, result.claims_table.rows, strict=True):
        if result.not_run and not tested.difference.count and tested.verdict == "undecided":
            untested += 1
            continue
        typer.echo(f"  {tested.verdict_text:<{width}}  {tested.claim.says}")
        noun = "seed" if row[3] == "1" else "seeds"
        typer.echo(f"  {'':<{width}}  {row[4]}: {row[2]}, {row[3]} {noun}")
    if untested:
        typer.echo(f"  no values for {untested} of {len(result.claim_results)} claims")


def _print_available_cards() -> None:
    from fedsim.study.cards.reproduce import list_builtin_cards, read_card_section

    typer.echo("Times are estimates for two cores; a slow processor can take several times as long.")
    typer.echo("`fedsim reproduce CARD --quick` runs a short version.")
    for name, path in list_builtin_cards().items():
        card, dataset = read_card_section(path)
        assert card is not None, f"{name}: the built-in card is invalid"
        data = f"{dataset}{' (you provide the files)' if card.files else ''}"
        hours = f"full {card.hours.full:g} h, quick {60 * card.hours.quick:.2g} min"
        claims = f"{count_noun(len(card.claims), 'claim')}, {count_noun(card.seeds, 'seed')}"
        typer.echo(f"\n{name}  {card.title}\n  {claims}; {hours}; data: {data}")
