"""`fedsim compare`: compare strategies under the same client availability, paired over seeds."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager, nullcontext
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from fedsim.cli.options import (
    ComparedSeedsOption,
    DeviceOption,
    OverwriteStudyOption,
    ParallelOption,
    ScenarioArgument,
    SetOption,
    TargetOption,
    collect_scenario_overrides,
)
from fedsim.cli.study.progress import (
    end_study,
    exit_on_interrupt_signal,
    hide_scenario_warnings,
    print_failed_runs,
    print_run_outcome,
    print_runs_without_clients,
)
from fedsim.cli.study.progress_line import ProgressLine
from fedsim.core.wording import count_noun
from fedsim.system.owned_files import list_outputs

if TYPE_CHECKING:
    from fedsim.analysis.comparison import Comparison
    from fedsim.analysis.comparison_grid import ComparisonGrid
    from fedsim.analysis.results.compared import ComparedRun

ANSWER_WIDTH = 100
_MAIN_FILES = ("comparison.html", "table.tex", "figure.pdf")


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
            help="First tune this key for each strategy; repeat for a grid. For a search, --set tune=auto.",
        ),
    ] = None,
    tune_seeds: Annotated[
        int | None,
        typer.Option(min=1, metavar="K", help="Seeds per trial; default `tune.seeds`, or 2 without `tune:`."),
    ] = None,
    tune_metric: Annotated[
        str | None,
        typer.Option(metavar="METRIC", help="The metric to tune for; default the main metric."),
    ] = None,
    out: Annotated[Path | None, typer.Option(help="Folder for all results; default runs/compare-NAME-HASH.")] = None,
    baseline: Annotated[
        str | None,
        typer.Option(metavar="NAME", help="The strategy that the others are compared with; default the first."),
    ] = None,
    target: TargetOption = None,
    last: Annotated[
        int, typer.Option(min=1, metavar="K", help="Average final values over the last K evaluations.")
    ] = 1,
    parallel: ParallelOption = None,
    overwrite: OverwriteStudyOption = False,
    set_: SetOption = None,
    quiet: Annotated[
        bool, typer.Option("--quiet", "-q", help="Print no progress and no warnings about the scenario.")
    ] = False,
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
    details: Annotated[
        bool, typer.Option("--details", help="Also print each run, and a table for each metric.")
    ] = False,
    metric: Annotated[
        str | None,
        typer.Option(help="The main metric; default the task's test score, or that of personal or clustered models."),
    ] = None,
) -> None:
    """Compare strategies on the same data and client availability. Write paired differences, plots and a report.

    After an interruption, run the same command again to continue. Finished runs are not repeated.

    Examples
    --------
    fedsim compare mine.yaml --strategies fedavg,fedstale:beta=0.5 --seeds 3 --set rounds=20
    """
    from fedsim.scenario.tuning import estimate_runs
    from fedsim.study.comparison.seeds import choose_seeds, parse_seeds
    from fedsim.study.execution import forking

    with forking.prestart_fork_server(seeds, parallel):
        from fedsim.study.comparison.personalization_variants import add_personalization_variants
        from fedsim.study.comparison.strategy_lists import append_scenario_variants, load_scenario_with_strategies

        overrides: Sequence[str | tuple[str, Any]] = collect_scenario_overrides(set_, device)
        overrides = [*overrides, *([("across", _parse_axes(across))] if across else [])]
        with _naming_the_across_option():
            entries = append_scenario_variants(scenario, strategies, variant or [], overrides)
            if personal is not None:
                entries, overrides = add_personalization_variants(scenario, entries, personal, overrides)
            loaded = load_scenario_with_strategies(scenario, entries, overrides)
    seed_list = choose_seeds(loaded, None if seeds is None else parse_seeds(seeds))
    is_serial = loaded.engine.kind in ("auto", "serial") and not getattr(loaded.engine, "address", None)
    num_settings = max(1, len(loaded.origin.settings if loaded.origin is not None else ()))
    runs_per_method = len(seed_list)
    if loaded.tune is not None:
        runs_per_method += estimate_runs(loaded.tune)
    if (
        forking.count_worker_processes(
            parallel,
            loaded.rounds * len(loaded.compare or ()) * runs_per_method * num_settings,
            trains_in_process=is_serial,
        )
        > 1
    ):
        forking.start_fork_server()  # The fork server starts up while this process imports the remaining modules.

    from fedsim.analysis.comparison_grid import ComparisonGrid
    from fedsim.analysis.results.target import parse_target
    from fedsim.study.comparison.compare import compare as run_all
    from fedsim.study.execution.run_warnings import leave_limits_to_result
    from fedsim.study.tuning.tuning_options import read_tuning_request

    line = ProgressLine()
    with (
        exit_on_interrupt_signal(),
        hide_scenario_warnings(quiet),
        leave_limits_to_result(),
        nullcontext() if quiet or details else line.showing() as progress,
    ):
        comparison = run_all(
            loaded,
            seeds=seed_list,
            out=out,
            baseline=baseline,
            metric=metric,
            target=None if target is None else parse_target(target),
            last=last,
            tune=read_tuning_request(loaded, tune, tune_seeds, tune_metric),
            overwrite=overwrite,
            parallel=parallel,
            on_result=print_run_result if details and not quiet else None,
            on_progress=None if quiet else line.print_above,
            progress=progress,
        )
    parts = comparison.comparisons if isinstance(comparison, ComparisonGrid) else {"": comparison}
    for setting, part in parts.items():
        _print_before_answer(part, setting, details)
    _print_answer(comparison, details)
    end_study(comparison.folder, comparison.exit_code, (text for part in parts.values() for text in part.rerun_reasons))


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


def _print_before_answer(comparison: Comparison, setting: str, details: bool) -> None:
    from fedsim.analysis.render.text import render_text
    from fedsim.analysis.views.clients import build_group_tables
    from fedsim.analysis.views.comparison import build_answer, build_details

    tables = build_details(comparison) if details else []
    if not details and not setting:
        for table in build_group_tables(comparison._results):
            typer.echo(f"\n{render_text(table, ANSWER_WIDTH)}")
    if details and setting:
        tables.append(build_answer(comparison))
    for table in tables:
        typer.echo(f"\n{setting and f'{setting}: '}{table.as_text()}")
    print_failed_or_empty_runs(comparison, setting and f", {setting}")


def _print_answer(study: Comparison | ComparisonGrid, details: bool) -> None:
    from fedsim.analysis.comparison_grid import ComparisonGrid, format_grid_as_text
    from fedsim.analysis.render.text import render_text, wrap_line
    from fedsim.analysis.target_files import build_target_answer
    from fedsim.analysis.views.comparison import build_answer
    from fedsim.analysis.views.target import build_target_table

    costs = study._costs
    has_scores = costs is None or details or not isinstance(study, ComparisonGrid)
    typer.echo()
    if isinstance(study, ComparisonGrid):
        if has_scores:
            typer.echo(f"{format_grid_as_text(study, details=details)}\n")
    else:
        answer = build_answer(study, None if details else ANSWER_WIDTH)
        typer.echo(f"{render_text(answer, ANSWER_WIDTH, wraps_names=False)}\n")
    if costs is not None:
        table = build_target_table(costs) if has_scores else build_target_answer(costs)
        typer.echo(f"{render_text(table, ANSWER_WIDTH)}\n")
    for line in study._state_label_shift():
        typer.echo(line)
    patterns = ("target.*", "comparison.*", "table.*", "figure.*", "tuning.*", "settings")
    written = [path for pattern in patterns for path in sorted(study.folder.glob(pattern))]
    own = list_outputs(study.folder, (path.name for path in written))
    files = [f"{path.name}/" if path.is_dir() else path.name for path in written if path.is_dir() or path.name in own]
    folder = study.folder.relative_to(Path.cwd()) if study.folder.is_relative_to(Path.cwd()) else study.folder
    reused = sum(entry.outcome.was_reused for entry in study.entries)
    reuse_note = f", {reused} of them finished before" if reused else ""
    place = f"{folder}/: {count_noun(len(study.entries), 'run')}{reuse_note}"
    listing = ", ".join(files)
    if not details:
        listing = f"{', '.join(name for name in files if name in _MAIN_FILES)}; --details prints more"
    if len(line := f"{place}, {listing}") <= ANSWER_WIDTH:
        typer.echo(line)
    else:
        typer.echo("\n".join([place, *wrap_line(f"  {listing}", ANSWER_WIDTH, "  ")]))


def print_failed_or_empty_runs(comparison: Comparison, setting: str = "") -> None:
    """Print which runs failed, had no participants, or are missing from the results database."""
    names = comparison._results.titles
    runs = [(f"{names[entry.label]}{setting}, seed {entry.seed}", entry.outcome) for entry in comparison.entries]
    print_failed_runs((name, outcome) for name, outcome in runs if outcome.exit_code)
    print_runs_without_clients(runs)
    if missing := comparison.runs_missing_from_database:
        count = f"{len(missing)} of {count_noun(len(comparison.entries), 'run')} are not in the results database"
        typer.echo(f"{count}, so their probes and round 0 are missing; pass --overwrite to rerun them", err=True)


def print_run_result(entry: ComparedRun) -> None:
    """Print one line with a finished run's seed, strategy, status and final metrics."""
    print_run_outcome(f"seed {entry.seed}  {entry.label}", entry.outcome, on_validation=entry.on_validation)
