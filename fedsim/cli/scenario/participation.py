"""`fedsim participation`: show client availability without training, or fit a process to a trace."""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from fedsim.cli.options import RoundsOption, SetOption, print_table
from fedsim.cli.scenario.attack_odds import build_scenario_process, show_attack_odds
from fedsim.cli.scenario.clients import load_clients

if TYPE_CHECKING:
    from fedsim.analysis.views.chart import Picture
    from fedsim.core.client_labels import ClientLabels
    from fedsim.core.contracts import Ids, ParticipationProcess, Vector
    from fedsim.participation.buffered.arrival_schedule import ServerStep
    from fedsim.participation.schedules.statistics import ScheduleSummary
    from fedsim.scenario import Scenario


def participation(
    scenario: Annotated[
        str,
        typer.Argument(help="A scenario, a schedule file, a deployment's folder, or `fit` to fit a trace."),
    ],
    trace: Annotated[str | None, typer.Argument(help="With `fit`: a log, its scenario, or a schedule file.")] = None,
    rounds: RoundsOption = None,
    out: Annotated[
        Path | None, typer.Option(help="Folder for the plots; default runs/NAME-participation. With `fit`: a PNG file.")
    ] = None,
    set: SetOption = None,
    kind: Annotated[str | None, typer.Option(help="With `fit`: markov, cyclic or sine.")] = None,
    round_s: Annotated[float | None, typer.Option(help="With `fit`: seconds per round in a log.")] = None,
) -> None:
    """Show client availability without training: print a table, and write plots and participation.json.

    The label shift says whether the clients' data depend on how often they come.
    With a trace, show the log's span, the part used, and its sessions and absences.
    With a buffered server, show its schedule, the distribution of staleness and each client's effective weight.
    With an `attack`, show the chance that attackers outnumber the rule's `f` in some cohort.

    `fedsim participation fit TRACE --kind markov` fits a participation process to a recorded trace and prints the
    `participation:` section to put in a scenario.

    Examples
    --------
    fedsim participation mine.yaml --rounds 50
    """
    from fedsim.cli.scenario.label_shift import ReplyCounter, sample_labels, show_label_shift
    from fedsim.core import ScenarioError
    from fedsim.participation.named_groups import find_members
    from fedsim.participation.schedules.statistics import summarize_participation_process
    from fedsim.participation.traces.nesting import list_dropout_traces
    from fedsim.scenario import load, slugify
    from fedsim.scenario.checks.features import has_ready_pace
    from fedsim.scenario.lost_values import warn_of_merged_values

    if scenario == "fit":
        from fedsim.cli.scenario.participation_fit import show_fit

        show_fit(trace, kind, round_s, rounds, out, set or [])
        return
    only_for_fit = {"TRACE": trace, "--kind": kind, "--round-s": round_s}
    for name, value in only_for_fit.items():
        if value is not None:
            raise ScenarioError(f"{name}: applies only to `fedsim participation fit TRACE --kind markov`")
    if out is not None and out.exists() and not out.is_dir():
        raise ScenarioError(f"--out {out}: is a file, not a folder; pass a folder for the plots")
    record = Path(scenario) / "schedule.npz" if Path(scenario).suffix != ".npz" else Path(scenario)
    if scenario.endswith(".npz") or os.path.isfile(record):
        if set:
            raise ScenarioError("--set: applies only to a scenario, not to a schedule file")
        _show_recorded_schedule(record, rounds, out)
        return
    loaded = load(scenario, set or [])
    warn_of_merged_values(loaded)
    folder = Path("runs") / f"{slugify(loaded.name)}-participation" if out is None else out
    if loaded.buffered_server is not None:
        _show_async_arrival_schedule(loaded, rounds or loaded.rounds, folder)
        return
    data, environment = load_clients(loaded)
    process = build_scenario_process(loaded, environment, rounds or loaded.rounds)
    membership = find_members(loaded.groups, environment) if loaded.groups else None
    replies = ReplyCounter(loaded, data, process)
    summary = summarize_participation_process(
        process, rounds or loaded.rounds, list(loaded.groups or ()), membership, replies.add_round
    )
    labels, sample = sample_labels(data)
    rates = summary.participation_rates if summary.probabilities is None else summary.probabilities
    title = f"{loaded.name}: {_describe_participation_process(loaded.effective_participation)}"
    title += ", before dropouts" if list_dropout_traces(process) else ""
    if has_ready_pace(loaded.effective_participation) and loaded.effective_devices is not None:
        title += ", if every round ends within round_s"
    numbers, charts = _show_schedule(f"{title},", summary, labels, rates if sample is None else rates[sample])
    if hasattr(process, "estimation_process") and summary.probabilities is not None:
        numbers["frequencies"] = summary.probabilities.tolist()
    numbers |= show_attack_odds(loaded, environment, summary.rounds)
    logs, log_charts = _show_logs(process, summary.rounds)
    shift, shift_charts = show_label_shift(loaded, replies.meter, labels, sample, replies.limit)
    _write_files(folder, title, numbers | logs | shift, log_charts | charts | shift_charts)


def _show_recorded_schedule(path: Path, rounds: int | None, out: Path | None) -> None:
    from fedsim.participation.processes.schedule import CohortFileReplayProcess
    from fedsim.participation.schedules.file import read_schedule
    from fedsim.participation.schedules.statistics import summarize_participation_process
    from fedsim.scenario import slugify

    saved = read_schedule(path)
    summary = summarize_participation_process(CohortFileReplayProcess(saved), min(rounds or saved.rounds, saved.rounds))
    rates = summary.participation_rates
    name = path.absolute().parent.name if path.stem == "schedule" else path.stem
    numbers, charts = _show_schedule(f"{name}:", summary, None, rates)
    folder = out or Path("runs") / f"{slugify(name)}-participation"
    _write_files(folder, name, numbers | {"frequencies": rates.tolist()}, charts)


def _show_async_arrival_schedule(scenario: Scenario, steps: int, folder: Path) -> None:
    """Print and plot when client updates reach an asynchronous server, for `steps` steps or until the time limit."""
    from itertools import islice

    from fedsim.analysis.views.schedule import chart_arrivals
    from fedsim.cli.scenario.label_shift import sample_labels, show_label_shift
    from fedsim.core import ScenarioError
    from fedsim.core.strategy_traits import read_traits
    from fedsim.engine.experiment.build_from_scenario import build_experiment
    from fedsim.engine.experiment.effective_weights import predict_effective_weights
    from fedsim.participation.buffered import statistics
    from fedsim.participation.label_shift import ShiftMeter

    experiment = build_experiment(scenario)  # The durations depend on the model's size.
    population = experiment.population
    limit_s = None if scenario.stop is None else scenario.stop.max_virtual_s

    def iterate_steps() -> Iterator[ServerStep]:
        now_s = 0.0
        for step in islice(experiment.arrival_schedule.steps(), steps):
            if limit_s is not None and (step.find_end_of_wait(now_s) or 0.0) >= limit_s:
                if step.number == 1:
                    raise ScenarioError(f"stop.max_virtual_s: the buffer cannot fill within {limit_s:g} s; raise it")
                return
            now_s = step.time_s
            yield step
            if limit_s is not None and step.time_s >= limit_s:
                return

    counts = statistics.compute_arrival_statistics(iterate_steps(), population.num_clients)
    rates = scenario.client.get_lr if experiment.rescales_stored_updates else None
    params, trial_population, _ = experiment.prepare_trial_round()
    cohorts = (step.cohort for step in iterate_steps())
    rule = scenario.strategy.rule
    assert rule is not None, "other strategies need synchronous rounds"
    effective = predict_effective_weights(rule, trial_population, cohorts, rates, params)
    numbers = statistics.arrival_statistics_to_dict(counts, population.weights, effective)
    if scenario.groups and experiment.membership:
        numbers["groups"] = statistics.summarize_groups(counts, scenario.groups, experiment.membership)
    title = f"{scenario.name}: {read_traits(scenario.strategy).name}, buffered server"

    heading = f"{title}, {population.num_clients:,} clients, {counts.num_steps:,} steps"
    print_table(heading, ("", ""), statistics.build_async_statistics_table(numbers), prose=1)
    header = ("fastest first", "seconds per update", "updates", "target weight", "effective weight")
    print_table("\n", header, statistics.build_client_speed_table(counts, population.weights, effective))
    _print_histogram("staleness", counts.staleness_histogram, first=0)
    if scenario.attack is not None:
        buffers = [step.cohort.clients for step in iterate_steps()]
        numbers |= show_attack_odds(scenario, experiment.environment_info, steps, buffers)
    charts = chart_arrivals(counts, population.weights, effective, numbers.get("groups", {}))
    assert scenario.buffered_server is not None
    logs, log_charts = _show_logs(experiment.process, int(numbers["virtual_s"] // scenario.buffered_server.round_s) + 1)
    meter = ShiftMeter(population.weights)
    for step in iterate_steps():
        meter.add_round(step.cohort.clients)
    shift, shift_charts = show_label_shift(scenario, meter, *sample_labels(experiment.data))
    _write_files(folder, title, numbers | logs | shift, log_charts | charts | shift_charts, columns=len(charts) - 1)


def _write_files(
    folder: Path, title: str, numbers: dict[str, Any], charts: dict[str, Picture], columns: int = 2
) -> None:
    """Write participation.json, each chart as NAME.png and all of them as participation.png, and say where."""
    import json

    from fedsim.analysis.render.figures import render_panels_png
    from fedsim.system.owned_files import place_outputs

    pictures = {"participation.png": render_panels_png(title, [*charts.values()], columns)}
    pictures |= {f"{name}.png": render_panels_png("", [chart], width=7.2) for name, chart in charts.items()}
    folder.mkdir(parents=True, exist_ok=True)
    written = place_outputs(folder, {**pictures, "participation.json": json.dumps(numbers, indent=2)})
    *drawn, counted = written.values()
    typer.echo(f"\npictures in {folder}: {', '.join(drawn)}; numbers in {counted}")


def _describe_participation_process(config: Any) -> str:
    """Summarize a scenario's participation settings in a few words, such as "markov, 10 selected"."""
    modulation = getattr(config.modulate, "kind", None)
    num_selected = getattr(config.select, "size", None)
    is_open = getattr(config.select, "is_adaptive", False)
    parts = [
        config.kind,
        f"modulated by {modulation}" if modulation else "",
        f"{num_selected:,} selected" if num_selected and not is_open else "",
        f"available before {config.select.how} selects {num_selected:,}" if is_open else "",
    ]
    return ", ".join(filter(None, parts))


def _show_logs(process: ParticipationProcess, rounds: int) -> tuple[dict[str, Any], dict[str, Picture]]:
    """Print the statistics of each trace in a process, and return them with their charts."""
    from fedsim.analysis.views.schedule import chart_log
    from fedsim.participation.traces.nesting import find_traces
    from fedsim.participation.traces.statistics import summarize_log, tabulate_log

    logs: list[dict[str, Any]] = []
    charts: dict[str, Picture] = {}
    for one in find_traces(process):
        summary = summarize_log(one.trace, rounds)
        # Groups may share a trace.
        if summary.numbers not in logs:
            suffix = f"-{len(logs) + 1}" if logs else ""
            charts |= {name + suffix: chart for name, chart in chart_log(summary).items()}
            logs.append(summary.numbers)
            print_table(f"\nlog {summary.numbers['file']}", ("", ""), tabulate_log(summary.numbers), prose=1)
    return {"logs": logs} if logs else {}, charts


def _show_schedule(
    name: str, summary: ScheduleSummary, labels: ClientLabels | None, rates: Vector
) -> tuple[dict[str, Any], dict[str, Picture]]:
    """Print a schedule's statistics, and return them with its charts."""
    from fedsim.analysis.views.schedule import chart_schedule
    from fedsim.participation.schedules.report import build_schedule_statistics_table, schedule_statistics_to_dict

    counts = labels.counts if labels is not None and labels.kind == "classes" else None
    numbers = schedule_statistics_to_dict(summary, counts, rates)
    title = f"{name} {summary.num_clients:,} clients, {summary.rounds:,} rounds"
    print_table(title, ("quantity", "expected", "observed"), build_schedule_statistics_table(numbers, labels))
    _print_histogram("gaps between participations", summary.gap_histogram, first=1)
    return numbers, chart_schedule(summary)


def _print_histogram(title: str, counts: Ids, first: int) -> None:
    from fedsim.participation.schedules.report import bin_by_doubling

    if bins := bin_by_doubling(counts, first):
        longest = max(share for _, share in bins)
        rows = [(name, f"{100 * share:.1f} %", "█" * round(30 * share / longest)) for name, share in bins]
        print_table(f"\n{title}", ("", "", ""), rows, stub=0, prose=1)
