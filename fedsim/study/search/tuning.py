"""Tuning as papers do it: for each method of a comparison the best of some values, found apart from its test set.

Every cell of the grid is run with seeds that the comparison does not have, on data of which a part of the training
examples is held out by key; what is best there is what the method is compared with, trained on all examples again.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, is_dataclass, replace
from itertools import product
from math import nan, prod
from operator import index
from pathlib import Path
from typing import Any, SupportsIndex

import numpy as np

from fedsim.analysis.comparison import ComparedRun
from fedsim.analysis.frames import load_run
from fedsim.analysis.outcome import RunResult
from fedsim.analysis.tuned import Tried, Tuning
from fedsim.core import FedsimError, Problem, ScenarioError
from fedsim.core.config.spelling import field_name, respell
from fedsim.metrics.registry import HEADLINES, no_goal
from fedsim.scenario import Scenario, as_plain, override, plain_text
from fedsim.scenario.loading import MAX_RUNS
from fedsim.scenario.messages import did_you_mean, show
from fedsim.scenario.types import keys_of
from fedsim.study.batch import Planned, RunJob, recognised, run_folders
from fedsim.study.search.goals import beyond_target
from fedsim.study.workers import run_all
from fedsim.system.signals import Signals

FOLDER = "tuning"
"""Where the runs are, in the folder of the comparison; they have a store of their own there."""
SHARE = 0.2
"""Of the training examples is held out where the scenario has no `validation:`."""
SEED_STEP = 100_000
"""Seeds of tuning begin so far above the scenario's own: a comparison has at most as many."""
SECTIONS = ("strategy", "client", "uplink", "memory")
"""What a method may have of its own. The other sections are the world in which methods are compared."""

Axes = Mapping[str, tuple[Any, ...]]


@dataclass(frozen=True)
class Asked:
    """What is to be tuned: the values of each dotted key, on how many seeds, and by which metric (None: its usual)."""

    axes: Axes
    seeds: int = 2
    metric: str | None = None

    @classmethod
    def of(
        cls,
        tune: Mapping[str, Any] | Sequence[str] | None,
        seeds: SupportsIndex = 2,
        metric: str | None = None,
    ) -> Asked | None:
        """Return what the options of `compare` ask for; None where they ask for nothing.

        >>> Asked.of(["client.lr=0.01,0.1", "strategy.beta=[0, 0.5]"]).axes
        {'client.lr': (0.01, 0.1), 'strategy.beta': (0, 0.5)}

        Raises
        ------
        ScenarioError : no values, values that are there twice, no seeds, or a metric that there is not.
        """
        if not tune:
            if metric is not None:
                raise ScenarioError("--tune-metric: judges the values of --tune, and there are none")
            return None
        axes = {key: _values(key, given) for key, given in tune.items()} if isinstance(tune, Mapping) else _read(tune)
        count = index(seeds)
        if count < 1:
            raise ScenarioError(f"--tune-seeds: must be at least 1, got {count}")
        if metric is not None and (why := no_goal(metric)) is not None:
            raise ScenarioError(f"--tune-metric: {why}")
        return cls(axes, count, metric)


def _read(options: Sequence[str]) -> Axes:
    """Read `--tune KEY=VALUE,...`; values are YAML."""
    found: dict[str, tuple[Any, ...]] = {}
    for option in options:
        key, equals, text = (part.strip() for part in option.partition("="))
        if not equals or not key or not text:
            raise ScenarioError(f"--tune: write KEY=VALUE,..., for instance client.lr=0.01,0.1; got {show(option)}")
        if key in found:
            raise ScenarioError(f"--tune: {key} is there twice; give all its values at once")
        read = plain_text(f"[{text}]")
        if not isinstance(read, list):
            raise ScenarioError(f"--tune {option}: the values cannot be read; write them as in a scenario")
        found[key] = _values(key, read[0] if len(read) == 1 and isinstance(read[0], list) else read)
    return found


def _values(key: str, given: Any) -> tuple[Any, ...]:
    listed = list(given) if isinstance(given, Iterable) and not isinstance(given, str | Mapping) else [given]
    values = [as_plain(one, key) for one in listed]
    if not values:
        raise ScenarioError(f"--tune {key}: give at least one value")
    twice = next((one for place, one in enumerate(values) if one in values[:place]), None)
    if twice is not None:
        raise ScenarioError(f"--tune {key}: {show(twice)} is there twice; each value is tried once")
    return tuple(values)


@dataclass(frozen=True)
class Cell:
    """One method with some values: the scenario that is tried, and the one that is compared if it is the best."""

    label: str
    values: Mapping[str, Any]
    tried: Scenario
    compared: Scenario


@dataclass(frozen=True)
class Grid:
    """All cells of all methods, and the runs that they take, seed by seed."""

    asked: Asked
    share: float | None
    seeds: tuple[int, ...]
    cells: tuple[Cell, ...]
    kept: Mapping[tuple[str, str], str]

    @property
    def plan(self) -> list[tuple[Cell, Planned]]:
        """Every run."""
        return [
            (cell, Planned.of(f"{cell.label}-{_words(cell.values)}-seed{seed}", replace(cell.tried, seed=seed)))
            for seed in self.seeds
            for cell in self.cells
        ]


def _words(values: Mapping[str, Any]) -> str:
    return Tried("", values, ()).words


def grid(asked: Asked, ready: Mapping[str, Scenario], said: Mapping[str, Sequence[str]], seeds: Sequence[int]) -> Grid:
    """Return what is tried for each of the lines of a comparison with some `seeds`.

    `said` are the dotted keys that a line says itself: those stay as they are.

    Raises
    ------
    ScenarioError : keys that no line has, or values that do not fit, all of them at once.
    """
    kept: dict[tuple[str, str], str] = {}
    for label, one in ready.items():
        for key in asked.axes:
            if _lacks(one, key):
                kept[label, key] = "it has no such option"
            elif any(_overlap(key, own) for own in said[label]):
                kept[label, key] = "the line itself says what it is"
    _refuse_unknown(asked.axes, ready, kept)
    tuned = {label: [key for key in asked.axes if (label, key) not in kept] for label in ready}
    count = asked.seeds * sum(prod(len(asked.axes[key]) for key in keys) for keys in tuned.values() if keys)
    if count > MAX_RUNS:
        raise ScenarioError(f"--tune: makes {count:,} runs; at most {MAX_RUNS:,} are allowed")
    first = next(iter(ready.values()))
    if any(one.validation != first.validation for one in ready.values()):
        raise ScenarioError("--tune: all lines are tuned on the same examples; say `validation` once, in the scenario")
    exact = first.data.dataset == "quadratic"  # a quadratic has no examples to hold out
    share = None if exact else first.validation or SHARE
    cells: list[Cell] = []
    problems: dict[Problem, None] = {}
    for label, keys in tuned.items():
        for values in product(*(asked.axes[key] for key in keys)) if keys else ():
            chosen = dict(zip(keys, values, strict=True))
            try:
                cells.append(_cell(label, ready[label], chosen, share))
            except ScenarioError as error:
                where = f"--tune {_words(chosen)} ({label})"
                problems.update({replace(p, file=where, line=1, column=0): None for p in error.problems})
    if problems:
        raise ScenarioError(list(problems))
    start = first.seed + SEED_STEP
    fresh = (seed % 2**63 for seed in range(start, start + asked.seeds + len(seeds)) if seed % 2**63 not in seeds)
    return Grid(
        asked, share, tuple(seed for seed, _ in zip(fresh, range(asked.seeds), strict=False)), tuple(cells), kept
    )


def _cell(label: str, whole: Scenario, values: Mapping[str, Any], share: float | None) -> Cell:
    chosen = override(whole, [*values.items(), ("validation", None)])
    tried = override(whole, [*values.items(), ("validation", share), ("probe", None)])  # a probe would only take time
    name = f"{whole.name}, {_words(values)}"[:200]
    return Cell(label, values, replace(tried, name=name, stop=beyond_target(tried.stop)), chosen)


def _overlap(first: str, second: str) -> bool:
    """Return whether two dotted keys are equal or one contains the other, in any spelling."""
    first, second = f"{respell(first)}.", f"{respell(second)}."
    return first.startswith(second) or second.startswith(first)


def _lacks(config: Any, key: str) -> bool:
    """Return whether a config has no such key; below what is no config anything may be."""
    for part in key.split("."):
        if not is_dataclass(config) or isinstance(config, type):
            return False
        name = field_name(part, _keys(config))
        if name not in _keys(config):
            return True
        config = getattr(config, name)
    return False


def _refuse_unknown(axes: Axes, ready: Mapping[str, Scenario], kept: Mapping[tuple[str, str], str]) -> None:
    """Raise ScenarioError for keys that are no option of a method, or tuned for none of them."""
    wrong = []
    for key in axes:
        section, _, last = key.rpartition(".")
        if key.split(".")[0] not in SECTIONS or not section:
            near = did_you_mean(key.split(".")[0], SECTIONS)
            wrong.append(f"--tune {key}: is no option of a method; those are below {', '.join(SECTIONS)}{near}")
        elif all((label, key) in kept for label in ready):
            lacking = [_lacks(one, key) for one in ready.values()]
            if all(lacking):
                holders = (_at(one, section) for one in ready.values())
                known = {name for held in holders if is_dataclass(held) for name in _keys(held)}
                wrong.append(f"--tune {key}: none of the methods has such an option{did_you_mean(last, known)}")
            else:
                wrong.append(f"--tune {key}: every line that has it says itself what it is; leave it out there")
    if wrong:
        raise ScenarioError("\n".join(wrong))


def _keys(config: Any) -> Mapping[str, object]:
    kind: type = type(config)
    return keys_of(kind)


def _at(config: Any, key: str) -> Any:
    for part in key.split("."):
        config = getattr(config, part, None)
    return config


def tuned(
    found: Grid,
    parent: Path,
    *,
    last: int,
    parallel: int | None,
    lanes: bool,
    overwrite: bool,
    signals: Signals,
    tell: Callable[[ComparedRun], None] | None,
    say: Callable[[str], None] | None,
) -> tuple[Tuning, dict[str, Scenario]]:
    """Run a grid below the folder of its comparison; return what was found, and the picked scenarios by label.

    Runs that were finished there before are recognised.

    Raises
    ------
    TuningError : a run failed, other than by diverging.
    Stopped : after a signal, when all runs have been saved.
    """
    plan = found.plan
    runs = [one for _, one in plan]
    folders = run_folders(parent / FOLDER, runs)
    ended = {
        place: known
        for place, (path, one) in enumerate(zip(folders, runs, strict=True))
        if not overwrite and (known := recognised(path, one)) is not None
    }

    def done(place: int, outcome: RunResult) -> None:
        ended[place] = outcome
        if tell is not None:
            cell = plan[place][0]
            tell(ComparedRun(f"{cell.label}, {_words(cell.values)}", runs[place].scenario.seed, outcome))

    jobs = {
        place: RunJob.of(one, folders[place], anew=overwrite) for place, one in enumerate(runs) if place not in ended
    }
    if say is not None:
        again = f", {len(ended)} of them finished before" if ended else ""
        say(f"tuning {', '.join(found.asked.axes)}: {len(runs)} runs{again}")
    run_all(jobs, parallel, lanes=lanes, signals=signals, done=done, here=True, say=say)
    outcomes = [ended[place] for place in range(len(plan))]
    _refuse_failures(plan, outcomes)
    metric = found.asked.metric or _usual(outcomes)
    ends = [_end(outcome, metric, last) for outcome in outcomes]
    values = [float(np.mean(end)) if end else nan for end in ends]
    averaged = min((len(end) for end in ends if end), default=last)
    width = len(found.cells)
    # runs go seed by seed: those of a cell are `width` apart
    tried = tuple(Tried(cell.label, cell.values, tuple(values[place::width])) for place, cell in enumerate(found.cells))
    result = Tuning(metric, found.share, found.asked.axes, found.seeds, tried, found.kept, last, averaged)
    best = {
        label: next(cell.compared for cell, one in zip(found.cells, tried, strict=True) if one is picked)
        for label, picked in result.picked.items()
    }
    if say is not None:
        for line in result.sentences:
            say(line)
    return result, best


def _refuse_failures(plan: Sequence[tuple[Cell, Planned]], outcomes: Sequence[RunResult]) -> None:
    """Raise where a run failed: its cell cannot be judged; one that diverged has told what its values are worth."""
    failed = [(cell, one, end) for (cell, one), end in zip(plan, outcomes, strict=True) if end.status == "failed"]
    if failed:
        lines = (
            f"tuning {cell.label}, {_words(cell.values)}, seed {one.scenario.seed}: {end.error}"
            for cell, one, end in failed
        )
        raise TuningError("\n".join(dict.fromkeys(lines)), max(end.exit_code for _, _, end in failed))


class TuningError(FedsimError):
    """Runs of a grid failed; the exit code is the worst of theirs."""

    def __init__(self, text: str, exit_code: int) -> None:
        super().__init__(text)
        self.exit_code = exit_code


def _usual(outcomes: Sequence[RunResult]) -> str:
    """Return the metric that runs are judged by at a glance."""
    reported = {name for outcome in outcomes for name in outcome.final}
    return next((name for name in HEADLINES if name in reported), HEADLINES[0])


def _end(outcome: RunResult, metric: str, last: int) -> list[float]:
    """Return a metric at the `last` evaluations of a run; nothing where it did not come to its end."""
    if outcome.exit_code:
        return []
    if last == 1 and metric in outcome.final:
        return [float(outcome.final[metric])]
    rows = load_run(outcome.folder)
    # the untrained model of round 0 tells nothing of the values
    seen = rows[(rows["metric"] == metric) & (rows["round"] > 0)].sort_values("round")["value"]
    return [float(value) for value in seen.tail(last)]
