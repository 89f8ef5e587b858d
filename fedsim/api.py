"""The Python API: `run`, `compare`, `sweep`, `phase`, `resume` and `branch`."""

from __future__ import annotations

import logging
import os
import sys
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import fields
from types import FrameType
from typing import TYPE_CHECKING, Any, Literal, SupportsIndex, overload

from fedsim.core import ScenarioError
from fedsim.scenario import Scenario, find_warnings, from_dict, load, override
from fedsim.scenario.keywords import to_dotted_overrides
from fedsim.scenario.loading import load_for_single_run
from fedsim.system.garbage_collection import freeing_finished_runs

if TYPE_CHECKING:
    from rich.console import Console

    from fedsim.analysis.comparison import Comparison
    from fedsim.analysis.comparison_grid import ComparisonGrid
    from fedsim.analysis.explanation import Explanation
    from fedsim.analysis.phase.map import PhaseMap
    from fedsim.analysis.results.compared import ComparedRun
    from fedsim.core import Rule
    from fedsim.engine.run.run import Run
    from fedsim.study.sweep import Sweep

log = logging.getLogger(__name__)

PLUGIN_LOADER_MODULE = "fedsim.plugins.reference"
"""The name of the module that imports plugin files. If it is on the call stack, a plugin file is being imported."""


def read(source: str | os.PathLike[str] | Mapping[str, Any] | Scenario, overrides: Mapping[str, Any]) -> Scenario:
    """Return a validated scenario from a file, a mapping or a `Scenario`, with overrides applied.

    Parameters
    ----------
    source : the path of a scenario file, the same content as a mapping, or a `Scenario`.
    overrides : new values by key, with two underscores for a dot: `strategy__beta` sets `strategy.beta`. Values can be
        Python or NumPy numbers, arrays, paths, strings, and config objects such as an aggregation rule.

    Raises
    ------
    ScenarioError : the scenario is invalid. The error lists all problems.
    """
    options = to_dotted_overrides(overrides)
    if isinstance(source, Scenario):
        return override(source, options) if options else source
    return from_dict(source, options) if isinstance(source, Mapping) else load(source, options)


def _reject_call_during_import() -> None:
    """Raise ScenarioError if the caller is the top level of a plugin file that fedsim is importing.

    Workers import the file that defines a custom model. An unguarded `fedsim.run` in that file would run in each
    worker.
    """
    frame: FrameType | None = sys._getframe(2)
    while frame is not None:
        if frame.f_globals.get("__name__") == PLUGIN_LOADER_MODULE:
            raise ScenarioError(
                "this file calls fedsim while it is being imported as a plugin; "
                "move the call under if __name__ == '__main__':"
            )
        frame = frame.f_back


def run(
    source: str | os.PathLike[str] | Mapping[str, Any] | Scenario,
    *,
    out: str | os.PathLike[str] | None = None,
    overwrite: bool = False,
    callbacks: Callable[..., Any] | Sequence[Callable[..., Any]] = (),
    verbose: bool = False,
    **overrides: Any,
) -> Run:
    """Run a scenario and return its results.

    Parameters
    ----------
    source : the path of a scenario file, the same content as a mapping, or a `Scenario`.
    out : the folder for the results. The default is `runs/NAME-HASH`.
    overwrite : whether to replace an existing run in `out`.
    callbacks : functions `f(round, metrics)`, called before the first round and after each round. `metrics` holds the
        round's metrics and those of the last evaluation, whose round is `metrics["evaluated"]`. If a callback returns
        True, the run ends with status "stopped"; other return values are ignored. If it raises an exception, the run
        ends with an error that gives the file and line. Callbacks are not part of the scenario and do not change the
        results.
    verbose : whether to print progress, as `fedsim run` does.
    overrides : scenario values, as with `--set`. Write two underscores for a dot: `client__lr=0.1`. `model=`, `data=`,
        `strategy=` and `participation=` replace the whole section, and accept classes, functions and objects.
        `client_work=`, `loss=` and `metrics=[...]` set `client.work`, `task.loss` and `task.metrics`.

    Returns
    -------
    Run : the run's status, summary, folder and metrics.

    Raises
    ------
    ScenarioError : the scenario is invalid. The error lists all problems.
    FedsimError : the run fails for another reason, which the message gives.

    Examples
    --------
    ::

        run = fedsim.run("scenarios/quickstart.yaml", rounds=20, strategy__server_lr=0.5)
        run.rounds.query("metric == 'test_accuracy'").plot(x="round", y="value")
    """
    _reject_call_during_import()
    from fedsim.backends.processes.fork_server_prestart import prestart_fork_server
    from fedsim.engine.round.callbacks import Callbacks

    scenario = load_for_single_run(
        lambda more: read(source, {**overrides, **dict.fromkeys(override[0] for override in more)})
    )
    user_callbacks = Callbacks.from_argument(callbacks)
    for warning in find_warnings(scenario, single_run=True):
        log.warning("%s", warning)
    folder = None if out is None else os.fspath(out)
    with freeing_finished_runs(), prestart_fork_server(scenario) as fork_server:
        from fedsim.engine.run.run import execute_run
        from fedsim.metrics.sinks.console import ConsoleSink

        sinks = [ConsoleSink(_create_console())] if verbose else ()
        result = execute_run(
            scenario,
            out=folder,
            overwrite=overwrite,
            sinks=sinks,
            callbacks=user_callbacks,
            fork_server=fork_server,
            note=sinks[0].add_note if sinks else log.info,
        )
    # The console prints this among its notices.
    if not verbose and result.summary.get("empty") is not None:
        log.warning("participation: warning: %s", result.summary["empty"])
    return result


def _create_console() -> Console:
    from rich.console import Console

    return Console()


@overload
def compare(
    source: str | os.PathLike[str] | Mapping[str, Any] | Scenario,
    strategies: str | Mapping[str, Any] | Rule | Iterable[str | Mapping[str, Any] | Rule] | None = None,
    seeds: SupportsIndex | Iterable[SupportsIndex] | None = None,
    *,
    baseline: str | None = None,
    target: str | None = None,
    last: int = 1,
    tune: Mapping[str, Any] | Literal["auto", False] | None = None,
    tune_seeds: int | None = None,
    tune_metric: str | None = None,
    out: str | os.PathLike[str] | None = None,
    overwrite: bool = False,
    parallel: int | None = None,
    verbose: bool = False,
    personalization: str | Iterable[str] | None = None,
    metric: str | None = None,
    across: None = None,
    **overrides: Any,
) -> Comparison: ...


@overload
def compare(
    source: str | os.PathLike[str] | Mapping[str, Any] | Scenario,
    strategies: str | Mapping[str, Any] | Rule | Iterable[str | Mapping[str, Any] | Rule] | None = None,
    seeds: SupportsIndex | Iterable[SupportsIndex] | None = None,
    *,
    across: Mapping[str, Any],
    **options: Any,
) -> ComparisonGrid: ...


def compare(
    source: str | os.PathLike[str] | Mapping[str, Any] | Scenario,
    strategies: str | Mapping[str, Any] | Rule | Iterable[str | Mapping[str, Any] | Rule] | None = None,
    seeds: SupportsIndex | Iterable[SupportsIndex] | None = None,
    *,
    baseline: str | None = None,
    target: str | None = None,
    last: int = 1,
    tune: Mapping[str, Any] | Literal["auto", False] | None = None,
    tune_seeds: int | None = None,
    tune_metric: str | None = None,
    out: str | os.PathLike[str] | None = None,
    overwrite: bool = False,
    parallel: int | None = None,
    verbose: bool = False,
    personalization: str | Iterable[str] | None = None,
    metric: str | None = None,
    **overrides: Any,
) -> Comparison | ComparisonGrid:
    """Run several strategies with the same data and client availability, and compare them with tests paired by seed.

    Parameters
    ----------
    source : the path of a scenario file, the same content as a mapping, or a `Scenario`.
    strategies : one or several strategies, each as text ("fedstale:beta=0.3"), a mapping ({"name": "fedstale", "beta":
        0.3}) or a rule (FedStale(beta=0.3)). A mapping can also be a variant, which changes other keys: {"name":
        "slow", "client": {"lr": 0.01}}. The default is the scenario's `compare:` list.
    seeds : a number of seeds, starting at the scenario's seed, or the seeds themselves. The default is the scenario's
        `seeds`, or 5.
    baseline : the strategy that the others are compared with. The default is the first.
    target : a goal such as "test_accuracy=0.9", or "within=2%" of each run's final score. target.csv has the cost of
        reaching it. The default is `stop.target`.
    metric : the main metric. The default is the task's test score, or the score of personal or clustered models.
    last : final values are averaged over this many evaluations.
    tune : how to choose each strategy's settings on a validation split of the training data: a section `tune`, such
        as "auto" or {"budget": 24}, or only its grid, such as {"client.lr": [0.01, 0.1]}. False turns the scenario's
        off.
    tune_seeds : the number of seeds per trial. The default is `tune.seeds`, or 2 without that section.
    tune_metric : the metric to tune for. The default is the main metric.
    out : the folder for all results. The default is `runs/compare-NAME-HASH`.
    overwrite : whether to repeat the finished runs in `out`.
    parallel : the number of processes. The default is one per core.
    verbose : whether to print a line for each run as it ends. A notebook always shows the study's progress.
    personalization : personalization methods to compare too, as text ("fedper,ditto:proximal_mu=0.1") or a list. The
        baselines `local` (local training only) and `finetune` (FedAvg with fine-tuning) are always added.
    overrides : scenario values, as in `run`. With `across={"data.partition.alpha": [0.1, 1]}`, every strategy runs in
        each of these settings.

    Returns
    -------
    Comparison : the runs, their summaries and the paired differences. With `across`, a `ComparisonGrid` that holds one
        for each setting. Type checkers expect that only if `across` is an argument, and not a section of the file.

    Raises
    ------
    ScenarioError : the scenario or a strategy is invalid. All problems are reported before anything runs.

    Examples
    --------
    ::

        result = fedsim.compare("scenarios/quickstart.yaml", ["fedavg", "fedstale:beta=0.3"], seeds=5)
        result.table["test_accuracy_difference"]
    """
    _reject_call_during_import()
    from fedsim.analysis.results.target import parse_target
    from fedsim.study.comparison.compare import compare as run_all
    from fedsim.study.comparison.notebook_progress import show_progress_in_notebook
    from fedsim.study.comparison.personalization_variants import add_personalization_variants
    from fedsim.study.comparison.seeds import choose_seeds
    from fedsim.study.comparison.strategy_lists import load_scenario_with_strategies
    from fedsim.study.tuning.tuning_options import read_tuning_request

    variants = strategies
    changes: Sequence[str | tuple[str, Any]] = to_dotted_overrides(overrides)
    if personalization is not None:
        variants, changes = add_personalization_variants(source, variants, personalization, changes)
    section, grid = _split_tuning(tune)
    scenario = load_scenario_with_strategies(source, variants, [*section, *changes])
    with freeing_finished_runs(), show_progress_in_notebook() as progress:
        return run_all(
            scenario,
            seeds=choose_seeds(scenario, seeds),
            out=None if out is None else os.fspath(out),
            baseline=baseline,
            metric=metric,
            target=None if target is None else parse_target(target),
            last=last,
            tune=read_tuning_request(scenario, grid, tune_seeds, tune_metric),
            overwrite=overwrite,
            parallel=parallel,
            on_result=_print_run if verbose else None,
            progress=progress,
        )


def explain(
    source: str | os.PathLike[str] | Mapping[str, Any] | Scenario,
    strategies: str | Mapping[str, Any] | Rule | Iterable[str | Mapping[str, Any] | Rule] | None = None,
    seeds: SupportsIndex | Iterable[SupportsIndex] | None = None,
    *,
    full: bool = False,
    metric: str | None = None,
    last: int = 1,
    tune: Mapping[str, Any] | Literal["auto", False] | None = None,
    out: str | os.PathLike[str] | None = None,
    overwrite: bool = False,
    parallel: int | None = None,
    **overrides: Any,
) -> Explanation:
    """Measure what the timing of participation, and its inequality, cost each method.

    Each method trains on the actual schedule, on its rounds in random order, and on as many clients drawn uniformly.
    The cost of timing is the gain from the first to the second, and that of unequal participation the further gain.

    Parameters
    ----------
    source, strategies, seeds, last : the scenario, methods, seeds and averaged evaluations, as in `compare`.
    full : whether to train with all clients too, which gives the cost of small cohorts.
    metric : the score. The default is the task's metric, such as the test accuracy.
    tune : as in `compare`. Each method is tuned on the actual schedule, and keeps those settings.
    out : the folder for all results. The default is `runs/explain-NAME-HASH`.
    overwrite, parallel : the execution options, as in `compare`.
    overrides : scenario values, as in `run`.

    Returns
    -------
    Explanation : the scores, and the costs with their simultaneous paired intervals.

    Raises
    ------
    ScenarioError : the scenario is invalid, or a shuffle would change more than who takes part when.

    Examples
    --------
    ::

        print(fedsim.explain("scenarios/quickstart.yaml", ["fedavg", "fedvarp"]))
    """
    _reject_call_during_import()
    from fedsim.study.comparison.explain import explain as run_all
    from fedsim.study.comparison.notebook_progress import show_progress_in_notebook
    from fedsim.study.comparison.seeds import choose_seeds
    from fedsim.study.comparison.strategy_lists import load_scenario_with_strategies
    from fedsim.study.tuning.tuning_options import read_tuning_request

    section, grid = _split_tuning(tune)
    scenario = load_scenario_with_strategies(source, strategies, [*section, *to_dotted_overrides(overrides)])
    with freeing_finished_runs(), show_progress_in_notebook() as progress:
        return run_all(
            scenario,
            choose_seeds(scenario, seeds),
            full=full,
            metric=metric,
            last=last,
            tune=read_tuning_request(scenario, grid),
            out=None if out is None else os.fspath(out),
            overwrite=overwrite,
            parallel=parallel,
            progress=progress,
        )


def _split_tuning(
    tune: Mapping[str, Any] | Literal["auto", False] | None,
) -> tuple[list[tuple[str, Any]], Mapping[str, Any] | None]:
    """Return the argument `tune` either as an override of that section, or as a grid."""
    from fedsim.scenario.tuning import Tuning

    if tune == "auto":
        return [("tune", "auto")], None
    if tune is False or (isinstance(tune, Mapping) and tune.keys() & {field.name for field in fields(Tuning)}):
        return [("tune", tune or None)], None
    return [], tune


def _print_run(run: ComparedRun) -> None:
    numbers = "  ".join(f"{name} {value:.4g}" for name, value in run.outcome.main_metrics.items())
    _create_console().print(
        f"{run.label.removeprefix('object:')}, seed {run.seed}: {run.outcome.status}  {numbers}".rstrip(),
        markup=False,
        highlight=False,
        soft_wrap=True,
    )


def sweep(
    source: str | os.PathLike[str] | Mapping[str, Any] | Scenario,
    *,
    out: str | os.PathLike[str] | None = None,
    parallel: int | None = None,
    overwrite: bool = False,
    target: str | None = None,
    **overrides: Any,
) -> Sweep:
    """Run the grid of settings or the hyperparameter search that a scenario defines in its `sweep:` section.

    Parameters
    ----------
    source : the path of a scenario file, the same content as a mapping, or a `Scenario`.
    out : the folder for all results. The default is `runs/sweep-NAME-HASH`.
    parallel, overwrite, target : as in `compare`.
    overrides : scenario values, as in `run`. Other processes cannot import an object that has no source file, such as a
        class defined in a notebook. With such an object, the runs execute one after another in this process.

    Returns
    -------
    Sweep : the values and the result of each run.

    Raises
    ------
    ScenarioError : a combination of values is invalid. All problems are reported before anything runs.

    Examples
    --------
    ::

        result = fedsim.sweep("scenario.yaml", model=Net, sweep={"model.hidden": [16, 64], "seed": [1, 2, 3]})
        result.table
    """
    _reject_call_during_import()
    from fedsim.analysis.results.target import parse_target
    from fedsim.study.sweep import sweep as run_all

    folder = None if out is None else os.fspath(out)
    with freeing_finished_runs():
        return run_all(
            source,
            to_dotted_overrides(overrides),
            out=folder,
            parallel=parallel,
            overwrite=overwrite,
            target=None if target is None else parse_target(target),
        )


def phase(
    source: str | os.PathLike[str] | Mapping[str, Any] | Scenario,
    x: str | Mapping[str, Any],
    y: str | Mapping[str, Any],
    family: str | Mapping[str, Any] | Rule | Iterable[str | Mapping[str, Any] | Rule] | None = None,
    seeds: SupportsIndex | Iterable[SupportsIndex] = 5,
    *,
    grid: str = "8x8",
    updates: int | None = None,
    probes: int = 5,
    trials: int | None = None,
    out: str | os.PathLike[str] | None = None,
    parallel: int | None = None,
    overwrite: bool = False,
    verbose: bool = False,
    **overrides: Any,
) -> PhaseMap:
    """Compute a phase diagram: which strategy has the lowest update error at each point of a grid of two settings.

    The update error is the squared bias plus the variance of the server's update. Where the best strategy changes
    between neighboring cells, fedsim checks the prediction by training both strategies.

    Parameters
    ----------
    source : the path of a scenario file, the same content as a mapping, or a `Scenario`.
    x, y : a scenario key and its values, as a mapping ({"client.lr": [0.1, 0.2]}) or as text with a list or a range
        ("data.partition.alpha=0.05..10").
    family : the strategies to consider, given like `strategies` in `compare`.
    seeds : a number of seeds, starting at the scenario's seed, or the seeds themselves.
    grid : how many values to take from the x range and from the y range, such as "8x8".
    updates : the number of updates that are averaged before the error is computed. The default is the number of rounds.
    probes : how many times bias and variance are measured in each run.
    trials : how many pairs of neighboring cells with different best strategies to check by training. The default is
        all such pairs.
    out : the folder for all results. The default is `runs/phase-NAME-HASH`.
    parallel, overwrite : as in `compare`.
    verbose : whether to print progress.
    overrides : scenario values, as in `run`.

    Returns
    -------
    PhaseMap : the error of each strategy in each cell of the grid, and the results of the checks by training.

    Raises
    ------
    ScenarioError : a cell's scenario is invalid, or a strategy cannot be probed. This is checked before anything runs.

    Examples
    --------
    ::

        result = fedsim.phase("s.yaml", {"data.partition.alpha": [0.1, 1, 10]}, "client.batch_size=2..32", grid="3x4")
        result.table.query("least")
    """
    _reject_call_during_import()
    from fedsim.study.comparison.seeds import resolve_seeds
    from fedsim.study.phase import load_phase_scenario
    from fedsim.study.phase import phase as run_all
    from fedsim.study.phase_diagram_axes import build_phase_diagram_axis, parse_grid_size

    columns, rows = parse_grid_size(grid)
    x_axis = build_phase_diagram_axis("x", x, columns)
    y_axis = build_phase_diagram_axis("y", y, rows)
    scenario = load_phase_scenario(source, family, to_dotted_overrides(overrides))
    with freeing_finished_runs():
        return run_all(
            scenario,
            x_axis,
            y_axis,
            seeds=resolve_seeds(seeds, scenario.seed),
            updates=updates,
            probes=probes,
            trials=trials,
            out=None if out is None else os.fspath(out),
            parallel=parallel,
            overwrite=overwrite,
            on_progress=print if verbose else None,
        )


def resume(
    folder: str | os.PathLike[str],
    *,
    rounds: int | None = None,
    strict: bool = False,
    out: str | os.PathLike[str] | None = None,
    **objects: Any,
) -> Run:
    """Continue a run from its last checkpoint. The results are bitwise identical to those of an uninterrupted run.

    Parameters
    ----------
    folder : the run's folder, or the URL of its checkpoints, such as `s3://bucket/path/<run id>`.
    rounds : the new total number of rounds, to extend the run.
    strict : raise an error instead of a warning if the software or hardware has changed.
    out : with a URL, the run folder to create. The default is `runs/<run id>`.
    objects : the Python objects that were passed to `run`, under the same keywords. You need to repeat only those that
        fedsim cannot load from a file, such as a class defined in a notebook.

    Returns
    -------
    Run : the results of the whole run, including the rounds before it stopped.

    Raises
    ------
    ScenarioError : there is no run, an object differs from the original one, or an input file has changed.
    NoCheckpointError : none of the run's checkpoints is usable.
    FedsimError : the run fails for another reason, as in `run`.

    Examples
    --------
    ::

        run = fedsim.run("scenarios/quickstart.yaml", rounds=20, checkpoint={"every": 10})
        longer = fedsim.resume(run.folder, rounds=40)
    """
    _reject_call_during_import()
    from fedsim.engine.run.remote_storage import resolve_run_folder
    from fedsim.engine.run.run import resume as continue_run
    from fedsim.scenario.loading import use_python_objects_as_plugins

    options = to_dotted_overrides(objects)
    with freeing_finished_runs(), use_python_objects_as_plugins(options):
        return continue_run(
            resolve_run_folder(os.fspath(folder), out), rounds=rounds, strict=strict, repeated_overrides=options
        )


def branch(
    folder: str | os.PathLike[str],
    *,
    out: str | os.PathLike[str] | None = None,
    overwrite: bool = False,
    verbose: bool = False,
    **overrides: Any,
) -> Run:
    """Start a new run from another's last checkpoint, with its model, its stored updates and all other state.

    A parent without a checkpoint is replayed first, and its hash is checked. The parent's folder is not changed.

    Parameters
    ----------
    folder : the parent's folder.
    out, overwrite, verbose : as in `run`.
    overrides : scenario values, as in `run`. A branch may change the rounds, which include the parent's, the rates,
        local steps, availability, evaluation and a rule's numeric options. Repeat the parent's Python objects that
        have no file, as in `resume`.

    Returns
    -------
    Run : the branch, with the parent's rounds and its own. `summary["parent"]` has the parent's `run` and `round`.

    Raises
    ------
    ScenarioError : there is no run, or its state cannot follow a change. Nothing has been written.
    NoCheckpointError : no checkpoint is usable, or the replay gives another model.
    FedsimError : the run fails for another reason, as in `run`.

    Examples
    --------
    ::

        run = fedsim.run("scenarios/quickstart.yaml", rounds=20)
        slower = fedsim.branch(run.folder, rounds=40, client__lr=0.01)
    """
    _reject_call_during_import()
    from fedsim.engine.branch.run import execute_branch
    from fedsim.metrics.sinks.console import ConsoleSink
    from fedsim.scenario.loading import use_python_objects_as_plugins

    options = to_dotted_overrides(overrides)
    with freeing_finished_runs(), use_python_objects_as_plugins(options):
        return execute_branch(
            os.fspath(folder),
            options,
            note=log.warning,
            out=None if out is None else os.fspath(out),
            overwrite=overwrite,
            sinks=[ConsoleSink(_create_console())] if verbose else (),
        )
