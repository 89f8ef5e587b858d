"""`fedsim plan`: estimate the cohort sizes, memory and time of a run, and of the scenario's studies."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated

import typer

from fedsim.cli.options import ScenarioArgument, SetOption, print_table
from fedsim.core.wording import count_noun

if TYPE_CHECKING:
    from fedsim.scenario import Scenario
    from fedsim.study.inspection.resource_estimates import RunResourceEstimate, TrialRunTimings


def plan(
    scenario: ScenarioArgument,
    probe_rounds: Annotated[
        int, typer.Option(min=0, help="The number of rounds to run for the time estimate; 0 skips it.")
    ] = 5,
    set_: SetOption = None,
) -> None:
    """Show every setting with its source, and estimate the cohort sizes, epsilons, memory and time of a run.

    For a comparison or a sweep, also estimate all its runs together, with those of tuning.
    The exit code is 4 if a run does not fit in memory or on disk.

    Examples
    --------
    fedsim plan mine.yaml --set data.clients=500
    """
    from fedsim.cli.scenario.values import format_values
    from fedsim.scenario import load
    from fedsim.scenario.lost_values import warn_of_lost_values

    loaded = load(scenario, set_ or [])
    warn_of_lost_values(loaded, None)

    from fedsim.engine.trained.unseen_tests import keep_tests_unseen
    from fedsim.study.inspection.resource_estimates import estimate_run_resources

    estimate = estimate_run_resources(keep_tests_unseen([loaded])[0], probe_rounds=probe_rounds)
    typer.echo("\n".join(["values", *format_values(estimate.scenario), "", *_describe_cohort_sizes(estimate)]))
    _print_privacy(estimate)
    _print_memory_and_disk_needs(estimate)
    typer.echo("\n".join(["", *_describe_time_estimate(estimate)]))
    estimate.check_memory_and_disk_suffice()
    _print_studies(loaded, probe_rounds)


def _print_studies(scenario: Scenario, probe_rounds: int) -> None:
    from fedsim.core import ScenarioError
    from fedsim.engine.run.memory_capacity import format_bytes
    from fedsim.study.inspection.study_estimates import count_comparison, count_sweep, estimate_study

    for command, count in (("compare", count_comparison), ("sweep", count_sweep)):
        try:
            if (size := count(scenario)) is None:
                continue
            typer.echo(f"\nstudy   `fedsim {command}`: {count_noun(size.num_runs, 'run')} ({size.description})")
            study = estimate_study(size, probe_rounds)
        except ScenarioError as error:  # The single run is still valid.
            typer.echo(f"warning: `fedsim {command}` cannot be estimated:\n{error}", err=True)
            continue
        ram = format_bytes(max(run.get_required_bytes("ram") for run in study.measured))
        disk = format_bytes(study.disk_bytes)
        typer.echo(f"        {size.num_rounds:,} rounds; {disk} on disk; {ram} of ram for the largest run")
        if study.total_s is not None:
            basis = f"from {len(study.measured)} of {len(size.kinds)} kinds of run"
            typer.echo(f"        {_format_duration(study.total_s)} of training, one run at a time ({basis})")
        for run in study.measured:
            run.check_memory_and_disk_suffice()


def _describe_cohort_sizes(estimate: RunResourceEstimate) -> list[str]:
    cohorts = estimate.cohorts
    observed = f"{cohorts.smallest:,} to {cohorts.largest:,} in the first {cohorts.sampled_rounds:,} rounds"
    sample_note = "" if cohorts.is_exact else f", as in the first {cohorts.sampled_rounds:,} rounds"
    empty_rounds = cohorts.empty_probability * estimate.scenario.rounds
    empty = f"P(empty) {cohorts.empty_probability:.3g}{sample_note}; about {empty_rounds:,.3g} empty rounds"
    return [
        f"cohort  {cohorts.expected:,.4g} of {estimate.num_clients:,} clients expected, {observed}",
        f"        {empty} of {estimate.scenario.rounds:,}",
    ]


def _print_privacy(estimate: RunResourceEstimate) -> None:
    from fedsim.privacy.description import describe_epsilon_by_probability, describe_guarantee

    if (privacy := estimate.privacy) is not None:
        rows = describe_guarantee(privacy)
        title = f"\nepsilon largest {privacy['epsilon']:.6g}, mean {privacy['epsilon_mean']:.6g} after the last round"
        print_table(title, ("", ""), rows.items(), prose=1)
        if groups := [(name, *values.split()) for name, values in describe_epsilon_by_probability(privacy).items()]:
            print_table("", groups[0], groups[1:])


def _print_memory_and_disk_needs(estimate: RunResourceEstimate) -> None:
    from fedsim.engine.run.memory_capacity import format_bytes

    rows = [(need.name, format_bytes(need.nbytes), str(need.resource), need.note) for need in estimate.requirements]
    for resource, free in estimate.free_bytes.items():
        total = format_bytes(estimate.get_required_bytes(resource))
        rows.append((f"total {resource}", total, "", f"of {format_bytes(free)} free"))
    title = f"\nmemory  ({estimate.num_parameters:,} parameters; in addition to what this process already uses)"
    print_table(title, ("", "", "", ""), rows, prose=2)


def _describe_time_estimate(estimate: RunResourceEstimate) -> list[str]:
    speed = estimate.timings
    if speed is None or estimate.total_s is None:
        return ["time    not estimated: no rounds were run"]
    rounds = f"{estimate.scenario.rounds:,} rounds, {estimate.num_evaluations:,} evaluations"
    return [
        f"time    {_format_duration(speed.round_s)} per round {_describe_trial_run_timings(speed)}",
        f"        {_format_duration(estimate.total_s)} in total: {rounds}",
    ]


def _describe_trial_run_timings(speed: TrialRunTimings) -> str:
    return (
        f"(median of {speed.rounds} here; {_format_duration(speed.fastest_s)} to {_format_duration(speed.slowest_s)}), "
        f"{_format_duration(speed.startup_s)} to start, {_format_duration(speed.evaluate_s)} per evaluation"
    )


def _format_duration(value: float) -> str:
    if value < 1:
        return f"{1e3 * value:.3g} ms"
    if value < 120:
        return f"{value:.3g} s"
    return f"{value / 60:.3g} min" if value < 7200 else f"{value / 3600:.3g} h"
