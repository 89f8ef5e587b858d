"""The Python face: run a scenario, get tidy frames."""

from __future__ import annotations

import logging
import os
import sys
from collections.abc import Callable, Iterable, Mapping, Sequence
from types import FrameType
from typing import TYPE_CHECKING, Any, SupportsIndex

from fedsim.core import ScenarioError
from fedsim.scenario import Scenario, from_dict, load, override, warnings

if TYPE_CHECKING:
    from rich.console import Console

    from fedsim.analysis.comparison import ComparedRun, Comparison
    from fedsim.analysis.phase.map import PhaseMap
    from fedsim.core import Rule
    from fedsim.engine.run.run import Run
    from fedsim.metrics.sinks.base import Sink
    from fedsim.study.sweep import Sweep

log = logging.getLogger(__name__)

LOADER = "fedsim.plugins.reference"
"""The module that imports files of a user's."""


def read(source: str | os.PathLike[str] | Mapping[str, Any] | Scenario, overrides: Mapping[str, Any]) -> Scenario:
    """Return the scenario of a file, of a mapping, or one that was read before.

    `strategy__beta=0.3` overrides `strategy.beta`; values are Python's own: numbers and arrays of numpy, paths, any
    text, and configs such as a rule.
    """
    options = dotted(overrides)
    if isinstance(source, Scenario):
        return override(source, options) if options else source
    return from_dict(source, options) if isinstance(source, Mapping) else load(source, options)


def _refuse_being_imported() -> None:
    """Refuse a call at the top of a file that fedsim is importing, as a worker does for a model that stands in it."""
    frame: FrameType | None = sys._getframe(2)
    while frame is not None:
        if frame.f_globals.get("__name__") == LOADER:
            text = (
                "a file that other processes import calls fedsim at its top; put that under if __name__ == '__main__':"
            )
            raise ScenarioError(text)
        frame = frame.f_back


def dotted(overrides: Mapping[str, Any]) -> list[tuple[str, Any]]:
    """Return keywords as overrides of dotted keys.

    >>> dotted({"strategy__beta": 0.3, "loss": "mse", "metrics": ["mae"]})
    [('strategy.beta', 0.3), ('task.loss', 'mse'), ('task.metrics', ['mae'])]
    """
    return [(_key(name, value), value) for name, value in overrides.items()]


SHORT = {"loss": "task.loss", "client_work": "client.work"}
"""Keywords that stand for a key inside a section."""


def _key(name: str, value: Any) -> str:
    listed = isinstance(value, Sequence) and not isinstance(value, str)
    return "task.metrics" if name == "metrics" and listed else SHORT.get(name, name).replace("__", ".")


def run(
    source: str | os.PathLike[str] | Mapping[str, Any] | Scenario,
    *,
    out: str | os.PathLike[str] | None = None,
    overwrite: bool = False,
    callbacks: Callable[..., Any] | Sequence[Callable[..., Any]] = (),
    verbose: bool = False,
    **overrides: Any,
) -> Run:
    """Run a scenario and return what it came to.

    Parameters
    ----------
    source : a scenario file, its content as a mapping, or a scenario that was read before.
    out, overwrite : as `--out` and `--overwrite` of `fedsim run`.
    callbacks : functions f(round, metrics), called after each round, and once before the first, with its metrics by
        name and those of the last evaluation, whose round is `metrics["evaluated"]`. One that returns True ends the run
        there, with status "stopped", as `stop:` would; nothing else that it returns counts.
        They are no part of the scenario and move no bit. One that raises ends the run with its file and line.
    verbose : whether to print progress, as `fedsim run` does.
    overrides : values by dotted key, as `--set`; in a keyword write two underscores for a dot. `model=`, `data=`,
        `strategy=` and `participation=` replace the whole section, and may be classes, functions and objects;
        `client_work=`, `loss=` and `metrics=[...]` stand for `client.work`, `task.loss` and `task.metrics`.

    Raises
    ------
    ScenarioError : with every problem of the scenario at once.
    FedsimError : another stop with a reason.

    Examples
    --------
    ::

        run = fedsim.run("scenarios/quickstart.yaml", rounds=20, strategy__server_lr=0.5)
        run.rounds.query("metric == 'test_accuracy'").plot(x="round", y="value")
    """
    _refuse_being_imported()
    from fedsim.backends.processes.prestart import started_ahead
    from fedsim.engine.round.callbacks import Callbacks

    scenario, heard = read(source, overrides), Callbacks.of(callbacks)
    for warning in warnings(scenario, alone=True):
        log.warning("%s", warning)
    place = None if out is None else os.fspath(out)
    with started_ahead(scenario) as zygote:
        from fedsim.engine.run.run import execute

        sinks = [_progress()] if verbose else ()
        return execute(scenario, out=place, overwrite=overwrite, sinks=sinks, heard=heard, zygote=zygote)


def _console() -> Console:
    from rich.console import Console

    return Console()


def _progress() -> Sink:
    from fedsim.metrics.sinks.console import ConsoleSink

    return ConsoleSink(_console())


def compare(
    source: str | os.PathLike[str] | Mapping[str, Any] | Scenario,
    strategies: str | Mapping[str, Any] | Rule | Iterable[str | Mapping[str, Any] | Rule] | None = None,
    seeds: SupportsIndex | Iterable[SupportsIndex] = 5,
    *,
    baseline: str | None = None,
    target: str | None = None,
    last: int = 1,
    tune: Mapping[str, Any] | None = None,
    tune_seeds: int = 2,
    tune_metric: str | None = None,
    out: str | os.PathLike[str] | None = None,
    overwrite: bool = False,
    parallel: int | None = None,
    lanes: bool = True,
    verbose: bool = False,
    **overrides: Any,
) -> Comparison:
    """Run several strategies on the same data and absences, and compare them seed by seed.

    Parameters
    ----------
    source : a scenario file, its content as a mapping, or a scenario that was read before.
    strategies : one or several, as on the command line ("fedstale:beta=0.3"), as blocks ({"name": "fedstale",
        "beta": 0.3}) or as rules (FedStale(beta=0.3)), and variants ({"name": "slow", "client": {"lr": 0.01}}); those
        under the scenario's `compare:` when None.
    seeds : how many, from the scenario's own on, or which.
    baseline, target, last, out, overwrite, parallel, lanes : as of `fedsim compare`.
    tune : values by dotted key, {"client.lr": [0.01, 0.1]}: the best for each line is found first, on training examples
        that are held out, over `tune_seeds` seeds that the comparison does not have, by `tune_metric`.
    verbose : whether to print how each run ended, as it ends.
    overrides : values by dotted key, as `--set`; in a keyword write two underscores for a dot.

    Raises
    ------
    ScenarioError : strategies that do not fit the scenario, all of them at once, before anything runs.

    Examples
    --------
    ::

        found = fedsim.compare("scenarios/quickstart.yaml", ["fedavg", "fedstale:beta=0.3"], seeds=5)
        found.table["test_accuracy_difference"]
    """
    _refuse_being_imported()
    from fedsim.study.compare import compare as run_all
    from fedsim.study.compare import parse_target
    from fedsim.study.search.tuning import Asked
    from fedsim.study.strategies import read_with_strategies

    return run_all(
        read_with_strategies(source, strategies, dotted(overrides)),
        seeds=seeds,
        out=None if out is None else os.fspath(out),
        baseline=baseline,
        target=None if target is None else parse_target(target),
        last=last,
        tune=Asked.of(tune, tune_seeds, tune_metric),
        overwrite=overwrite,
        parallel=parallel,
        lanes=lanes,
        tell=_tell if verbose else None,
    )


def _tell(run: ComparedRun) -> None:
    numbers = "  ".join(f"{name} {value:.4g}" for name, value in run.outcome.headlines.items())
    _console().print(
        f"{run.label}, seed {run.seed}: {run.outcome.status}  {numbers}".rstrip(),
        markup=False,
        highlight=False,
        soft_wrap=True,
    )


def sweep(
    source: str | os.PathLike[str] | Mapping[str, Any] | Scenario,
    *,
    out: str | os.PathLike[str] | None = None,
    parallel: int | None = None,
    lanes: bool = True,
    overwrite: bool = False,
    **overrides: Any,
) -> Sweep:
    """Run every combination of the values under a scenario's `sweep:`.

    Parameters
    ----------
    source : a scenario file, its content as a mapping, or a scenario that was read before.
    out, parallel, lanes, overwrite : as of `fedsim sweep`.
    overrides : as of `run`. Objects without a source run one after the other in this process.

    Raises
    ------
    ScenarioError : with every problem of every combination, before anything runs.

    Examples
    --------
    ::

        found = fedsim.sweep("scenario.yaml", model=Net, sweep={"model.hidden": [16, 64], "seed": [1, 2, 3]})
        found.table
    """
    _refuse_being_imported()
    from fedsim.study.sweep import sweep as run_all

    place = None if out is None else os.fspath(out)
    return run_all(source, dotted(overrides), out=place, parallel=parallel, lanes=lanes, overwrite=overwrite)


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
    lanes: bool = True,
    overwrite: bool = False,
    verbose: bool = False,
    **overrides: Any,
) -> PhaseMap:
    """Map which strategy errs least in which world, and try the borders of the map by real runs.

    Parameters
    ----------
    source : a scenario file, its content as a mapping, or a scenario that was read before.
    x, y : a key of the scenario and its values: {"client.lr": [0.1, 0.2]}, or as on the command line,
        "data.partition.alpha=0.05..10".
    family : as the strategies of `compare`.
    seeds, grid, updates, probes, trials, out, parallel, lanes, overwrite : as of `fedsim phase`.
    verbose : whether to print how far it is.
    overrides : values by dotted key, as `--set`; in a keyword write two underscores for a dot.

    Raises
    ------
    ScenarioError : worlds that cannot be, or strategies that cannot be probed, before anything runs.

    Examples
    --------
    ::

        found = fedsim.phase("s.yaml", {"data.partition.alpha": [0.1, 1, 10]}, "client.batch_size=2..32", grid="3x4")
        found.table.query("least")
    """
    _refuse_being_imported()
    from fedsim.study.axes import axis, parse_grid
    from fedsim.study.phase import phase as run_all
    from fedsim.study.phase import read_family
    from fedsim.study.seeds import seed_numbers

    columns, rows = parse_grid(grid)
    across, up = axis("x", x, columns), axis("y", y, rows)
    scenario = read_family(source, family, dotted(overrides))
    return run_all(
        scenario,
        across,
        up,
        seeds=seed_numbers(seeds, scenario.seed),
        updates=updates,
        probes=probes,
        trials=trials,
        out=None if out is None else os.fspath(out),
        parallel=parallel,
        lanes=lanes,
        overwrite=overwrite,
        say=print if verbose else None,
    )


def resume(
    folder: str | os.PathLike[str],
    *,
    rounds: int | None = None,
    strict: bool = False,
    out: str | os.PathLike[str] | None = None,
    **objects: Any,
) -> Run:
    """Continue a run. The results are bitwise identical to those of a run that never stopped.

    Parameters
    ----------
    folder : the run's folder, or the URL of its checkpoints, such as `s3://bucket/path/<run id>`.
    rounds : the new total number of rounds, to extend the run.
    strict : raise an error instead of a warning if the software or hardware has changed.
    out : with a URL, the run folder to create. The default is `runs/<run id>`.
    objects : the Python objects that were passed to `run`, under the same keywords. Only objects without a source file
        are required.

    Raises
    ------
    ScenarioError : there is no run, an object differs from the original one, or an input file has changed.
    NoCheckpointError : none of the run's checkpoints is usable.
    FedsimError : the run fails for another reason, as in `run`.
    """
    _refuse_being_imported()
    from fedsim.engine.run.bucket import run_folder_of
    from fedsim.engine.run.run import resume as go_on
    from fedsim.scenario.loading import given

    options = dotted(objects)
    with given(options):
        return go_on(run_folder_of(os.fspath(folder), out), rounds=rounds, strict=strict, unchanged=options)
