"""`fedsim compare`: compare strategies under the same client availability, paired over seeds."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from fedsim.cli.options import (
    ComparedSeedsOption,
    DeviceOption,
    LanesOption,
    OverwriteStudyOption,
    ParallelOption,
    ScenarioArgument,
    SetOption,
    collect_scenario_overrides,
)
from fedsim.cli.study.progress import (
    exit_on_interrupt_signal,
    print_dashboard_command,
    print_failed_runs,
    print_run_outcome,
    print_runs_without_clients,
    print_scenario_warnings,
)

if TYPE_CHECKING:
    from fedsim.analysis.comparison import ComparedRun, Comparison
    from fedsim.analysis.comparison_grid import ComparisonGrid


def compare(
    scenario: ScenarioArgument,
    strategies: Annotated[
        str | None,
        typer.Option(
            metavar="LIST",
            help="E.g. fedavg,fedstale:beta=0.3 (other options at their defaults); default the file's `compare:` list.",
        ),
    ] = None,
    variant: Annotated[
        list[str] | None,
        typer.Option(
            metavar="NAME:KEY=VALUE,...", help="Also compare the scenario with these keys changed; may be repeated."
        ),
    ] = None,
    seeds: ComparedSeedsOption = None,
    tune: Annotated[
        list[str] | None,
        typer.Option(
            metavar="KEY=VALUE,...",
            help="First tune this key for each strategy; repeat for a grid. For a search, --set tune.budget=24.",
        ),
    ] = None,
    tune_seeds: Annotated[
        int | None,
        typer.Option(min=1, metavar="K", help="Seeds per trial; default `tune.seeds`, or 2 without `tune:`."),
    ] = None,
    tune_metric: Annotated[
        str | None,
        typer.Option(metavar="METRIC", help="The metric to tune for; default accuracy if there is one, or loss."),
    ] = None,
    out: Annotated[Path | None, typer.Option(help="Folder for all results; default runs/compare-NAME-HASH.")] = None,
    baseline: Annotated[
        str | None,
        typer.Option(metavar="NAME", help="The strategy that the others are compared with; default the first."),
    ] = None,
    target: Annotated[
        str | None,
        typer.Option(
            metavar="METRIC=VALUE", help="Report the rounds needed to reach a target, e.g. test_accuracy=0.9."
        ),
    ] = None,
    last: Annotated[
        int, typer.Option(min=1, metavar="K", help="Average final values over the last K evaluations.")
    ] = 1,
    parallel: ParallelOption = None,
    lanes: LanesOption = True,
    overwrite: OverwriteStudyOption = False,
    set_: SetOption = None,
    quiet: Annotated[bool, typer.Option("--quiet", "-q", help="Print only the tables.")] = False,
    device: DeviceOption = None,
    personal: Annotated[
        str | None,
        typer.Option(
            metavar="LIST",
            help="Add personalization methods, e.g. fedper,apfl:alpha=0.5, and the baselines local and finetune.",
        ),
    ] = None,
    across: Annotated[
        list[str] | None,
        typer.Option(metavar="KEY=VALUE,...", help="Run every entry with each of these values; repeat for a grid."),
    ] = None,
) -> None:
    """Compare strategies on the same data and client availability. Write paired differences, plots and a report.

    After an interruption, run the same command again to continue. Finished runs are not repeated.

    Examples
    --------
    fedsim compare mine.yaml --strategies fedavg,fedstale:beta=0.5 --seeds 3 --set rounds=20
    """
    from fedsim.study import forking
    from fedsim.study.seeds import DEFAULT_SEEDS, choose_seeds, parse_seeds

    with forking.prestart_fork_server(seeds or str(DEFAULT_SEEDS), parallel):
        from fedsim.study.personalization_variants import add_personalization_variants
        from fedsim.study.strategy_lists import append_scenario_variants, load_scenario_with_strategies

        overrides: Sequence[str | tuple[str, Any]] = collect_scenario_overrides(set_, device)
        overrides = [*overrides, *([("across", _parse_axes(across))] if across else [])]
        with _naming_the_across_option():
            entries = append_scenario_variants(scenario, strategies, variant or [], overrides)
            if personal is not None:
                entries, overrides = add_personalization_variants(scenario, entries, personal, overrides)
            loaded = load_scenario_with_strategies(scenario, entries, overrides)
    if not quiet:
        variants = loaded.origin.variants if loaded.origin is not None else ()
        print_scenario_warnings(
            loaded,
            ["strategy", *(key for entry in variants for key in entry.overridden_keys)]
            if variants or loaded.compare
            else (),
        )

    seed_list = choose_seeds(loaded, None if seeds is None else parse_seeds(seeds))
    is_serial = loaded.engine.kind in ("auto", "serial") and not getattr(loaded.engine, "address", None)
    num_settings = max(1, len(loaded.origin.settings if loaded.origin is not None else ()))
    runs_per_method = len(seed_list) + ((loaded.tune is not None and loaded.tune.budget) or 0)
    if (
        forking.count_worker_processes(
            parallel,
            loaded.rounds * len(loaded.compare or ()) * runs_per_method * num_settings,
            trains_in_process=is_serial,
        )
        > 1
    ):
        forking.start_fork_server()  # The fork server starts up while this process imports the remaining modules.

    from fedsim.analysis.comparison_files import (
        CSV_FILE,
        HTML_FILE,
        JSON_FILE,
        MARKDOWN_FILE,
        PDF_FILE,
        PICTURE_FILE,
        PNG_FILE,
        TABLE_CSV_FILE,
        TEX_FILE,
    )
    from fedsim.analysis.comparison_grid import ComparisonGrid
    from fedsim.analysis.tuning import TUNING_FILE as TUNING
    from fedsim.analysis.views.comparison import build_answer, build_details
    from fedsim.study.compare import compare as run_all
    from fedsim.study.compare import parse_target_metric_value
    from fedsim.study.search.tuning_options import read_tuning_request

    with exit_on_interrupt_signal():
        comparison = run_all(
            loaded,
            seeds=seed_list,
            out=out,
            baseline=baseline,
            target=None if target is None else parse_target_metric_value(target),
            last=last,
            tune=read_tuning_request(loaded, tune, tune_seeds, tune_metric),
            overwrite=overwrite,
            parallel=parallel,
            lanes=lanes,
            on_result=None if quiet else print_run_result,
            on_progress=None if quiet else partial(typer.echo, err=True),
        )
    if isinstance(comparison, ComparisonGrid):
        _print_grid(comparison)
        print_dashboard_command(comparison.folder)
        raise typer.Exit(comparison.exit_code)
    for table in (*build_details(comparison), build_answer(comparison)):
        typer.echo(f"\n{table.as_text()}")
    tuning_files = [TUNING, PICTURE_FILE] if (comparison.folder / PICTURE_FILE).exists() else []
    names = ", ".join((CSV_FILE, JSON_FILE, PNG_FILE, HTML_FILE, *tuning_files))
    paper_files = ", ".join((PDF_FILE, TEX_FILE, MARKDOWN_FILE, TABLE_CSV_FILE))
    typer.echo(f"\n{comparison.folder}/: {names}; for a paper {paper_files}; and a folder for each run")
    for reason in comparison.rerun_reasons:
        typer.echo(f"trained again instead of reusing earlier results: {reason}", err=True)
    print_failed_or_empty_runs(comparison)
    print_dashboard_command(comparison.folder)
    if comparison.exit_code:
        raise typer.Exit(comparison.exit_code)


def _parse_axes(options: Sequence[str]) -> dict[str, list[Any]]:
    from fedsim.core import ScenarioError
    from fedsim.scenario.yaml_reader import parse_yaml_document
    from fedsim.scenario.yaml_tree import yaml_node_to_python_value

    axes = {}
    for option in options:
        key, _, text = (part.strip() for part in option.partition("="))
        parsed = parse_yaml_document(f"[{text}]".encode(errors="replace"), "--across", "--set")
        if not key or not text or parsed.problems or parsed.root is None:
            raise ScenarioError(f"--across: write KEY=VALUE,..., as in data.partition.alpha=0.1,1; got {option!r}")
        if key in axes:
            raise ScenarioError(f"--across: {key} is listed twice; give all its values in one option")
        values = yaml_node_to_python_value(parsed.root)
        axes[key] = values[0] if len(values) == 1 and isinstance(values[0], list) else values
    return axes


@contextmanager
def _naming_the_across_option() -> Iterator[None]:
    """Report errors in the override that `--across` becomes under the option that the user typed."""
    from fedsim.core import ScenarioError

    try:
        yield
    except ScenarioError as error:
        if not error.problems:
            raise
        renamed = [replace(p, file="--across") if p.file.startswith("--set across=") else p for p in error.problems]
        raise ScenarioError(renamed) from None


def _print_grid(grid: ComparisonGrid) -> None:
    from fedsim.analysis.comparison_files import MARKDOWN_FILE, TABLE_CSV_FILE, TEX_FILE
    from fedsim.analysis.comparison_grid import SETTINGS_FOLDER, format_grid_as_text
    from fedsim.analysis.publish import FIGURE_FILE

    for label, comparison in grid.comparisons.items():
        if comparison.tuning is not None and comparison.tuning.budget is None:
            typer.echo(f"\n{label}: {comparison.tuning.as_table().as_text()}")
    typer.echo(f"\n{format_grid_as_text(grid)}")
    files = ", ".join((TEX_FILE, MARKDOWN_FILE, TABLE_CSV_FILE, FIGURE_FILE))
    typer.echo(f"{grid.folder}/: {files}; the tests of each setting in {SETTINGS_FOLDER}/; and a folder for each run")
    for reason in dict.fromkeys(reason for part in grid.comparisons.values() for reason in part.rerun_reasons):
        typer.echo(f"trained again instead of reusing earlier results: {reason}", err=True)
    for label, comparison in grid.comparisons.items():
        print_failed_or_empty_runs(comparison, f", {label}")


def print_failed_or_empty_runs(comparison: Comparison, setting: str = "") -> None:
    """Print which runs failed, had no participants, or are missing from the results database."""
    print_failed_runs((f"{entry.label}{setting}, seed {entry.seed}", entry.outcome) for entry in comparison.failed)
    print_runs_without_clients(
        (f"{entry.label}{setting}, seed {entry.seed}", entry.outcome) for entry in comparison.entries
    )
    if missing := comparison.runs_missing_from_database:
        count = f"{len(missing)} of {len(comparison.entries)} runs are not in the results database"
        typer.echo(f"{count}, so their probes and round 0 are missing; pass --overwrite to rerun them", err=True)


def print_run_result(entry: ComparedRun) -> None:
    """Print one line with a finished run's seed, strategy, status and final metrics."""
    print_run_outcome(f"seed {entry.seed}  {entry.label}", entry.outcome, on_validation=entry.on_validation)
