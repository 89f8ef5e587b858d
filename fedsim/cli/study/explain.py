"""`fedsim explain`: measure what the timing and the inequality of participation cost each method."""

from __future__ import annotations

from contextlib import nullcontext
from pathlib import Path
from typing import Annotated

import typer

from fedsim.cli.options import (
    ComparedSeedsOption,
    DeviceOption,
    OverwriteStudyOption,
    ParallelOption,
    ScenarioArgument,
    SetOption,
    collect_scenario_overrides,
)
from fedsim.cli.study.progress import (
    end_study,
    exit_on_interrupt_signal,
    hide_scenario_warnings,
    print_failed_runs,
    print_runs_without_clients,
)
from fedsim.cli.study.progress_line import ProgressLine
from fedsim.core.wording import count_noun


def explain(
    scenario: ScenarioArgument,
    strategies: Annotated[
        str | None,
        typer.Option(metavar="LIST", help="E.g. fedavg,fedstale:beta=0.3; default the file's `compare:` list."),
    ] = None,
    seeds: ComparedSeedsOption = None,
    full: Annotated[
        bool, typer.Option("--full", help="Also train with all clients, for the cost of small cohorts.")
    ] = False,
    metric: Annotated[
        str | None, typer.Option(metavar="NAME", help="The score, also for tuning; default the study's main metric.")
    ] = None,
    last: Annotated[
        int, typer.Option(min=1, metavar="K", help="Average final values over the last K evaluations.")
    ] = 1,
    out: Annotated[Path | None, typer.Option(help="Folder for all results; default runs/explain-NAME-HASH.")] = None,
    parallel: ParallelOption = None,
    overwrite: OverwriteStudyOption = False,
    set_: SetOption = None,
    quiet: Annotated[
        bool, typer.Option("--quiet", "-q", help="Print no progress and no warnings about the scenario.")
    ] = False,
    device: DeviceOption = None,
) -> None:
    """Measure what absence costs each method: the timing of participation, and its unequal rates.

    Each method trains on the actual schedule, on its rounds in random order, and on uniformly drawn clients. After an
    interruption, run the same command again to continue.

    Examples
    --------
    fedsim explain mine.yaml --strategies fedavg,fedvarp --seeds 2 --set rounds=10
    """
    from fedsim.study.comparison.seeds import choose_seeds, parse_seeds
    from fedsim.study.execution import forking

    with forking.prestart_fork_server(seeds, parallel):
        from fedsim.study.comparison.strategy_lists import load_scenario_with_strategies

        loaded = load_scenario_with_strategies(scenario, strategies, collect_scenario_overrides(set_, device))

    from fedsim.study.comparison.explain import explain as run_all

    line = ProgressLine()
    with (
        exit_on_interrupt_signal(),
        hide_scenario_warnings(quiet),
        nullcontext() if quiet else line.showing() as progress,
    ):
        explanation = run_all(
            loaded,
            choose_seeds(loaded, None if seeds is None else parse_seeds(seeds)),
            full=full,
            metric=metric,
            last=last,
            out=out,
            overwrite=overwrite,
            parallel=parallel,
            on_progress=None if quiet else line.print_above,
            progress=progress,
        )
    runs = explanation.runs
    print_failed_runs((name, run) for name, run in runs.items() if run.exit_code)
    print_runs_without_clients(runs.items())
    typer.echo(f"\n{explanation}\n")
    folder = explanation.folder
    shown = folder.relative_to(Path.cwd()) if folder.is_relative_to(Path.cwd()) else folder
    reused = sum(run.was_reused for run in runs.values())
    reuse_note = f", {reused} of them finished before" if reused else ""
    typer.echo(f"{shown}/: {count_noun(len(runs), 'run')}{reuse_note}")
    typer.echo("  explanation.csv, explanation.md, explanation.png")
    end_study(folder, explanation.exit_code, filter(None, (run.rerun_reason for run in runs.values())))
