"""Compare strategies: run each one on every seed, with the same data and the same available clients."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from math import isfinite
from pathlib import Path
from typing import Any, SupportsIndex

from fedsim.analysis.attendance import participants_differ
from fedsim.analysis.comparison import ComparedRun, Comparison, Target
from fedsim.analysis.comparison_files import LIBRARIES, write
from fedsim.analysis.curves.plot import write_study_figure
from fedsim.analysis.outcome import RunResult
from fedsim.core import ScenarioError
from fedsim.core.config.inputs import HashedInput
from fedsim.core.config.spelling import respell
from fedsim.metrics.registry import check_rankable, check_target_range
from fedsim.models.lora import find_lora
from fedsim.scenario import Scenario, Variant, read_inputs, slug, to_mapping
from fedsim.scenario.messages import did_you_mean
from fedsim.study.batch import (
    PlannedRun,
    SequentialRunner,
    estimate_max_hosts,
    explain_reruns,
    hash_scenario_sections,
    lock_study_folder,
    split_finished_runs,
)
from fedsim.study.search.goals import require_metric
from fedsim.study.search.tuning import Asked, build_tuning_grid, run_grid
from fedsim.study.seeds import seed_numbers
from fedsim.study.strategies import explicit_keys, get_compared_entries, merge_errors, with_strategy
from fedsim.study.workers import build_in_worker, run_all
from fedsim.system.signals import StopSignals, get_stop_signals

RunCallback = Callable[[ComparedRun], None]


def compare(
    scenario: Scenario,
    *,
    seeds: SupportsIndex | Iterable[SupportsIndex] = 5,
    out: str | Path | None = None,
    baseline: str | None = None,
    target: Target | None = None,
    last: int = 1,
    also: Sequence[str] = (),
    tune: Asked | None = None,
    overwrite: bool = False,
    parallel: int | None = None,
    lanes: bool = True,
    signals: StopSignals | None = None,
    tell: RunCallback | None = None,
    say: Callable[[str], None] | None = None,
) -> Comparison:
    """Run the strategies under `compare:` with the same client availability, and write tables and figures.

    The results are bitwise identical for all values of `parallel` and `lanes`.

    Parameters
    ----------
    scenario : a scenario whose `compare:` section lists strategies and variants.
    seeds : the number of seeds, counted up from the scenario's seed, or a list of seeds.
    out : the output folder. The default is under `runs/`.
    baseline : the label of the strategy that the others are compared with. The default is the first.
    target : a metric value, for reporting how long each strategy takes to reach it.
    last : the number of final evaluations to average.
    also : metrics to report in addition to the usual ones.
    tune : hyperparameters to tune first, on held-out training data and separate seeds. The scenario's `validation:`
        then applies only to tuning.
    overwrite : whether to repeat runs that already finished in `out`.
    parallel : the number of worker processes. The default uses up to all cores.
    lanes : whether compatible runs may train their clients in shared batches.
    signals : the interrupt handler.
    tell, say : callbacks for each finished run and for progress messages.

    Raises
    ------
    ScenarioError : some strategies do not fit the scenario. All are reported before any run starts.
    Stopped : the study was interrupted. The same call reuses the finished runs.
    """
    tuned_keys = [] if tune is None else [*tune.axes, *map(respell, tune.axes)]
    lines = get_compared_entries(scenario, [key.removeprefix("strategy.") for key in tuned_keys])
    ready = _build_scenarios(scenario, lines)
    rules = {label: one.strategy for label, one in ready.items()}
    chosen = _find_baseline(baseline, rules)
    numbers = seed_numbers(seeds, scenario.seed)
    never = None if target is None else check_rankable(target.metric) or check_target_range(target.metric, target.value)
    if never is not None:
        raise ScenarioError(f"--target: {never}")
    cells = None if tune is None else build_tuning_grid(tune, ready, explicit_keys(scenario, lines), numbers)
    if cells is not None:  # the validation split is only for tuning; the compared runs train on all data
        ready = {label: replace(one, validation=None) for label, one in ready.items()}
    held = {label: read_inputs(one) for label, one in ready.items()}
    if target is not None:
        require_metric("--target", target.metric, ready.values())
    if cells is not None and cells.asked.metric is not None:
        require_metric("--tune-metric", cells.asked.metric, (cell.tried for cell in cells.cells))
    plan = _plan_runs(ready, held, numbers)
    grid_runs = None if cells is None else [one for _, one in cells.plan]
    all_runs = [*(one for _, one in plan), *(grid_runs or ())]
    home = lock_study_folder(out, f"compare-{slug(scenario.name)}", all_runs, first=grid_runs)
    signals = signals or get_stop_signals()
    with home as folder, SequentialRunner(signals, estimate_max_hosts(list(ready.values()))) as batch:
        tuning = None
        if cells is not None:
            options: Any = {"last": last, "parallel": parallel, "lanes": lanes, "overwrite": overwrite}
            tuning, best = run_grid(cells, folder, **options, signals=signals, tell=tell, say=say)
            ready |= best
            rules = {label: one.strategy for label, one in ready.items()}
            plan = _plan_runs(ready, held, numbers)
        runs = [one for _, one in plan]
        finished, jobs = split_finished_runs(folder, runs, overwrite=overwrite)
        if jobs and not build_in_worker(runs[: len(ready)], jobs, parallel, signals, LIBRARIES):
            _build_all(batch, numbers[0], ready, held)
        why = explain_reruns(folder, runs)
        ended: dict[int, ComparedRun] = {}
        to_report = iter(range(len(plan)))
        waiting = next(to_report)

        def done(place: int, outcome: RunResult) -> None:
            nonlocal waiting
            label, one = plan[place]
            ended[place] = ComparedRun(label, one.scenario.seed, outcome)
            while waiting in ended:  # report results in the planned order
                if tell is not None:
                    tell(ended[waiting])
                waiting = next(to_report, -1)

        for place, result in finished.items():
            done(place, result)

        def newly(place: int, outcome: RunResult) -> None:
            done(place, replace(outcome, anew=why[place]))

        run_all(jobs, parallel, lanes=lanes, signals=signals, done=newly, here=True, load=LIBRARIES, say=say)
        entries = [ended[place] for place in range(len(plan))]
        plain = [label for label, one in lines.items() if not isinstance(one, Variant)]
        if scenario.buffered is None:  # A buffered schedule also depends on how much a strategy sends.
            _assert_same_schedules([entry for entry in entries if entry.label in plain])
        marks = _note_differences(ready, held, entries, chosen if chosen in plain or not plain else plain[0])
        found = Comparison(
            scenario.name, folder, rules, chosen, numbers, tuple(entries), target, last, marks, tuple(also), tuning
        )
        write(found)
        if scenario.figure is not None:
            write_study_figure(folder, [entry.outcome for entry in entries], scenario.figure)
    return found


def _plan_runs(
    ready: Mapping[str, Scenario], held: Mapping[str, tuple[HashedInput, ...]], seeds: Sequence[int]
) -> list[tuple[str, PlannedRun]]:
    """Return all runs, seed by seed."""
    return [
        (label, PlannedRun(f"{label}-seed{seed}", replace(one, seed=seed), held[label]))
        for seed in seeds
        for label, one in ready.items()
    ]


def parse_target(text: str) -> Target:
    """Parse `--target METRIC=VALUE`.

    >>> parse_target("test_accuracy=0.9").value
    0.9
    """
    metric, equals, value = text.partition("=")
    try:
        number = float(value)
    except ValueError:
        number = float("nan")
    if not equals or not isfinite(number):
        raise ScenarioError(f"--target: write it as METRIC=VALUE, for instance test_accuracy=0.9; got {text!r}")
    return Target(metric.strip(), number)


def _find_baseline(asked: str | None, rules: Mapping[str, Any]) -> str:
    """Return the baseline's label, given a label or an unambiguous strategy name."""
    if asked is None or asked in rules:
        return asked or next(iter(rules))
    if respell(asked) in rules:
        return respell(asked)
    named = [label for label, rule in rules.items() if rule.name == asked]
    if len(named) != 1:
        known = ", ".join(rules)
        why = f"several strategies have the name {asked!r}" if named else f"{asked!r} is not in this comparison"
        raise ScenarioError(f"--baseline: {why}{'' if named else did_you_mean(asked, rules)}; choose from {known}")
    return named[0]


SHARED = {
    "data": "different data",
    "validation": "different data",
    "model": "different initial parameters",
    "task": "different loss",
    "rounds": "different number of rounds",
}
"""The sections that compared entries normally share, each with the note shown for an entry that differs."""


def _note_differences(
    ready: Mapping[str, Scenario],
    held: Mapping[str, Sequence[HashedInput]],
    entries: Sequence[ComparedRun],
    against: str,
) -> dict[str, str]:
    """Return a note for each entry that differs from the entry `against` in more than its method.

    Actual participation counts too: an entry that sends more data or trains longer may lose other clients to a
    deadline.
    """
    runs = {(entry.label, entry.seed): entry.outcome for entry in entries}
    sure = all(one.devices is None and one.faults is None and one.on_client_error == "fail" for one in ready.values())
    shared, found = _hash_shared_sections(ready[against], held[against]), dict[str, str]()
    for label, one in ready.items():
        ours = _hash_shared_sections(one, held[label])
        words = [word for key, word in SHARED.items() if ours[key] != shared[key]]
        seeds = [seed for name, seed in runs if name == label]
        if any(participants_differ(runs[label, seed], runs[against, seed], all_replied=sure) for seed in seeds):
            words.append("different participants")
        if words:
            found[label] = ", ".join(dict.fromkeys(words))
    return found


def _hash_shared_sections(scenario: Scenario, inputs: Sequence[HashedInput]) -> dict[str, str]:
    """Return a hash of each section in `SHARED`. Input files are hashed by content."""
    whole = to_mapping(scenario)
    whole["task"] = {"loss": (whole.get("task") or {}).get("loss")}  # extra metrics do not affect training
    if find_lora(scenario.model) is not None:
        # These options decide how the adapters train. The initial model is the same for all their values.
        whole["model"]["lora"] |= {"method": None, "dropout": None}
    return {
        key: hash_scenario_sections(
            {key: whole.get(key)}, [one for one in inputs if one.key[0] == key and one.key[:2] != ("task", "metrics")]
        )
        for key in SHARED
    }


def _build_scenarios(scenario: Scenario, rules: Mapping[str, Any]) -> dict[str, Scenario]:
    ready, errors = {}, []
    for label, rule in rules.items():
        try:
            ready[label] = rule.scenario if isinstance(rule, Variant) else with_strategy(scenario, rule, label)
        except ScenarioError as error:
            errors.append((label, error))
    if errors:
        raise merge_errors(errors)
    return ready


def _build_all(
    batch: SequentialRunner, seed: int, ready: Mapping[str, Scenario], held: Mapping[str, Sequence[HashedInput]]
) -> None:
    """Build each strategy's run once, so that errors that depend on the data are found before training."""
    from fedsim.engine.experiment import build

    errors = []
    first = [(label, replace(one, seed=seed)) for label, one in ready.items()]
    batch.load_data(first[0][1], held[first[0][0]])  # report an error in the shared data only once
    for label, one in first:
        try:
            build(one, batch.load_data(one, held[label]), held[label])
        except ScenarioError as error:
            errors.append((label, error))
    if errors:
        raise merge_errors(errors)


def _assert_same_schedules(entries: Sequence[ComparedRun]) -> None:
    """Assert that all strategies saw the same client availability for the same seed and number of rounds."""
    seen: dict[tuple[int, int], str] = {}
    for entry in entries:
        summary = entry.outcome.summary
        if summary.get("schedule_hash"):
            place = (entry.seed, int(summary["rounds"]))
            first = seen.setdefault(place, summary["schedule_hash"])
            assert first == summary["schedule_hash"], f"seed {entry.seed}: {entry.label} saw different availability"
