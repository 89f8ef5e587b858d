"""`fedsim sweep`: run a grid of settings or a hyperparameter search."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from fedsim.cli.options import (
    DeviceOption,
    OverwriteStudyOption,
    ParallelOption,
    SetOption,
    TargetOption,
    collect_scenario_overrides,
)
from fedsim.cli.study.compare import ANSWER_WIDTH
from fedsim.cli.study.progress import (
    end_study,
    exit_on_interrupt_signal,
    hide_scenario_warnings,
    print_failed_runs,
    print_run_outcome,
    print_runs_without_clients,
)
from fedsim.core.wording import count_noun

if TYPE_CHECKING:
    from fedsim.analysis.views.table import Table
    from fedsim.study.sweep import Sweep, SweepRun


def sweep(
    scenario: Annotated[Path, typer.Argument(help="The scenario file, with a `sweep:` block.")],
    parallel: ParallelOption = None,
    out: Annotated[Path | None, typer.Option(help="Folder for all results; default runs/sweep-NAME-HASH.")] = None,
    overwrite: OverwriteStudyOption = False,
    set_: SetOption = None,
    quiet: Annotated[bool, typer.Option("--quiet", "-q", help="Print only the table.")] = False,
    device: DeviceOption = None,
    target: TargetOption = None,
    details: Annotated[bool, typer.Option("--details", help="With a target, also print the final metrics.")] = False,
) -> None:
    """Run the grid or the hyperparameter search under `sweep:`, and write the result of each run to sweep.csv.

    After an interruption, run the same command again to continue. A failed run does not stop the others, and the exit
    code is the worst among the runs.

    Examples
    --------
    fedsim sweep mine.yaml --set "sweep={client.lr: [0.03, 0.1], seed: [1, 2]}" --set rounds=20
    """
    from fedsim.analysis.results.target import parse_target
    from fedsim.study.execution.run_warnings import leave_limits_to_result
    from fedsim.study.sweep import sweep as run_all

    with exit_on_interrupt_signal(), hide_scenario_warnings(quiet), leave_limits_to_result():
        result = run_all(
            scenario,
            collect_scenario_overrides(set_, device),
            out=out,
            parallel=parallel,
            overwrite=overwrite,
            target=None if target is None else parse_target(target),
            on_result=None if quiet else _print_run_result,
            on_progress=None if quiet else partial(typer.echo, err=True),
        )
    if result.scorer is not None:
        typer.echo(f"\n{_describe_best_trial(result)}")
    _print_answer(result, details)
    print_failed_runs((point.settings_text, point.outcome) for point in result.failed if point.outcome is not None)
    print_runs_without_clients((point.settings_text, point.outcome) for point in result.points)
    end_study(result.folder, result.exit_code, result.rerun_reasons)


def _print_answer(result: Sweep, details: bool) -> None:
    from fedsim.analysis.render.text import render_text
    from fedsim.analysis.target_files import build_target_answer
    from fedsim.study.sweep import CSV_FILE
    from fedsim.system.owned_files import list_outputs

    if result._costs is None:
        answer = _format_final_metrics(result)
    else:
        answer = render_text(build_target_answer(result._costs), ANSWER_WIDTH)
        if details:
            typer.echo(f"\n{_build_sweep_results_table(result).as_text()}")
    files = list_outputs(result.folder, [CSV_FILE, *sorted(path.name for path in result.folder.glob("target.*"))])
    typer.echo(f"\n{answer}\n\n{result.folder}/: {', '.join(files)}, and a folder for each run")


def _format_final_metrics(result: Sweep) -> str:
    """Return the table and its limits. To fit, keys are shortened and headings wrap, but numbers never do."""
    from fedsim.analysis.render.text import render_text
    from fedsim.analysis.results.limits import list_limits
    from fedsim.analysis.views.target import shorten_keys

    table = _build_sweep_results_table(result)
    if max(map(len, table.as_text().splitlines())) > ANSWER_WIDTH:
        short = shorten_keys(result.points[0].values)
        table = replace(table, header=tuple(short.get(heading, heading) for heading in table.header))
    longest_words = tuple(max(heading.split(), key=len) for heading in table.header)
    narrowest = replace(table, header=longest_words).as_text()
    width = max(ANSWER_WIDTH, *map(len, narrowest.splitlines()))
    return render_text(replace(table, notes=tuple(list_limits(result._settings))), width)


def _print_run_result(point: SweepRun) -> None:
    assert point.outcome is not None, "only finished runs are reported"
    print_run_outcome(point.settings_text, point.outcome)


def _describe_best_trial(result: Sweep) -> str:
    """Return one line with the best trial of a search and the number of trials by outcome."""
    from fedsim.analysis.views.table import format_settings

    assert result.scorer is not None, "called only after a search"
    number = result.scorer.best_trial
    statuses = [score.status for score in result.scorer.trials.values()]
    counts = ", ".join(f"{statuses.count(status)} {status}" for status in dict.fromkeys(statuses))
    if number is None or result.best is None:
        return f"no trial finished ({counts})"
    settings = format_settings(result.best)
    value = result.scorer.trials[number].value
    heading = f"best of {count_noun(len(statuses), 'trial')} ({counts})"
    return f"{heading}: trial {number}, {settings}: {result.scorer.metric} {value:.4g}"


def _build_sweep_results_table(result: Sweep) -> Table:
    """Return a table with one row per run. If the sweep has several seeds, each row is a mean over the seeds."""
    from fedsim.analysis.results.digits import format_number
    from fedsim.analysis.views.table import Table, format_hyperparameter_value, format_mean_with_interval
    from fedsim.core.addresses import hide_option
    from fedsim.metrics.main_metric import choose_main_metric, mark_training_score
    from fedsim.metrics.registry import MAIN_METRICS, get_display_name

    outcomes = [point.outcome for point in result.points if point.outcome is not None]
    summaries = [outcome.summary for outcome in outcomes]
    personal = (outcome.main_personalization_metric for outcome in outcomes)
    main = dict.fromkeys(filter(None, (choose_main_metric(summaries), *personal, *MAIN_METRICS)))
    seeds = len({point.values["seed"] for point in result.points if "seed" in point.values})
    lines: list[tuple[Mapping[str, Any], str, dict[str, str]]] = []
    if seeds > 1:
        for values, succeeded, means in result.average_over_seeds():
            intervals = {name: format_mean_with_interval(means[name]) for name in means}
            lines.append((values, f"{succeeded}/{seeds}", intervals))
    else:
        for point in result.points:
            status = point.outcome.status if point.outcome else "not run"
            final = point.outcome.measured if point.outcome else {}
            lines.append((point.values, status, {name: format_number(final[name], ".4g") for name in final}))
    settings, statuses, scores = zip(*lines, strict=True)
    columns = {
        axis: [format_hyperparameter_value(hide_option(axis, values[axis])) for values in settings]
        for axis in settings[0]
    }
    if result.scorer is not None:
        columns["ended"] = [result.get_trial_status(values["trial"]) for values in settings]
    columns["runs" if seeds > 1 else "status"] = [*statuses]
    for name in main:
        if any(name in own for own in scores):
            columns[get_display_name(name) + mark_training_score(name, summaries)] = [
                own.get(name, "–") for own in scores
            ]
    return Table.from_columns(f"mean ± 95 % over {seeds} seeds" if seeds > 1 else "runs", columns)
