"""Tune each method of a comparison by grid search, without using the test set.

Every grid cell is trained on seeds that the comparison does not use, and evaluated on a held-out part of the training
data. The comparison then trains each method with its best values on all training data.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, is_dataclass, replace
from itertools import islice, product
from math import nan, prod
from operator import index
from pathlib import Path
from typing import Any, SupportsIndex

import numpy as np

from fedsim.analysis.comparison import ComparedRun
from fedsim.analysis.frames import load_run
from fedsim.analysis.outcome import RunResult
from fedsim.analysis.per_client import find_stand_in
from fedsim.analysis.tables import format_settings
from fedsim.analysis.tuned import Tuning, TuningResult
from fedsim.core import FedsimError, Problem, ScenarioError
from fedsim.core.config.spelling import field_name, respell
from fedsim.metrics.registry import HEADLINES, check_rankable
from fedsim.scenario import Scenario, as_plain, override, plain_text
from fedsim.scenario.loading import MAX_RUNS
from fedsim.scenario.messages import did_you_mean, format_value
from fedsim.scenario.types import get_config_keys
from fedsim.study.batch import PlannedRun, split_finished_runs
from fedsim.study.search.goals import without_target
from fedsim.study.workers import run_all
from fedsim.system.signals import StopSignals

FOLDER = "tuning"
"""The subfolder of a comparison that holds the tuning runs and their database."""
DEFAULT_VALIDATION = 0.2
"""The fraction of training examples to hold out if the scenario sets no `validation:`."""
SEED_STEP = 100_000
"""The offset of the tuning seeds from the scenario's seed. A comparison has at most this many seeds."""
SECTIONS = ("strategy", "client", "uplink", "memory")
"""The sections that can be tuned per method. All others describe the setting, which the methods share."""

Axes = Mapping[str, tuple[Any, ...]]


@dataclass(frozen=True)
class Asked:
    """A tuning request: the values to try for each dotted key, the number of seeds, and the metric (None: default)."""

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
        """Build a request from the tuning options of `compare`. Return None if there is nothing to tune.

        >>> Asked.of(["client.lr=0.01,0.1", "strategy.beta=[0, 0.5]"]).axes
        {'client.lr': (0.01, 0.1), 'strategy.beta': (0, 0.5)}

        Raises
        ------
        ScenarioError : a key has no values or duplicate values, `seeds` is below 1, or the metric is unknown.
        """
        if not tune:
            if metric is not None:
                raise ScenarioError("--tune-metric: has no effect without --tune; add --tune or remove this option")
            return None
        axes = (
            {key: _parse_values(key, given) for key, given in tune.items()}
            if isinstance(tune, Mapping)
            else _read(tune)
        )
        count = index(seeds)
        if count < 1:
            raise ScenarioError(f"--tune-seeds: must be at least 1, got {count}")
        if metric is not None and (why := check_rankable(metric)) is not None:
            raise ScenarioError(f"--tune-metric: {why}")
        return cls(axes, count, metric)


def _read(options: Sequence[str]) -> Axes:
    """Read `--tune KEY=VALUE,...`; values are YAML."""
    found: dict[str, tuple[Any, ...]] = {}
    for option in options:
        key, equals, text = (part.strip() for part in option.partition("="))
        if not equals or not key or not text:
            raise ScenarioError(
                f"--tune: write KEY=VALUE,..., for instance client.lr=0.01,0.1; got {format_value(option)}"
            )
        if key in found:
            raise ScenarioError(f"--tune: {key} is listed twice; give all its values in one option")
        read = plain_text(f"[{text}]")
        if not isinstance(read, list):
            raise ScenarioError(f"--tune {option}: the values cannot be read; write them as in a scenario")
        found[key] = _parse_values(key, read[0] if len(read) == 1 and isinstance(read[0], list) else read)
    return found


def _parse_values(key: str, given: Any) -> tuple[Any, ...]:
    listed = list(given) if isinstance(given, Iterable) and not isinstance(given, str | Mapping) else [given]
    values = [as_plain(one, key) for one in listed]
    if not values:
        raise ScenarioError(f"--tune {key}: give at least one value")
    twice = next((one for place, one in enumerate(values) if one in values[:place]), None)
    if twice is not None:
        raise ScenarioError(f"--tune {key}: {format_value(twice)} is listed twice; remove the duplicate")
    return tuple(values)


@dataclass(frozen=True)
class TuningPoint:
    """One method with one combination of values. `tried` is the scenario for tuning, `compared` for the comparison."""

    label: str
    values: Mapping[str, Any]
    tried: Scenario
    compared: Scenario


@dataclass(frozen=True)
class TuningGrid:
    """The tuning grid of all methods. `kept` gives the reason for each (label, key) that is not tuned."""

    asked: Asked
    share: float | None
    seeds: tuple[int, ...]
    cells: tuple[TuningPoint, ...]
    kept: Mapping[tuple[str, str], str]

    @property
    def plan(self) -> list[tuple[TuningPoint, PlannedRun]]:
        """All tuning runs, ordered by seed."""
        return [
            (
                cell,
                PlannedRun.from_scenario(
                    f"{cell.label}-{format_settings(cell.values)}-seed{seed}", replace(cell.tried, seed=seed)
                ),
            )
            for seed in self.seeds
            for cell in self.cells
        ]


def build_tuning_grid(
    asked: Asked, ready: Mapping[str, Scenario], said: Mapping[str, Sequence[str]], seeds: Sequence[int]
) -> TuningGrid:
    """Build the tuning grid for a comparison.

    Parameters
    ----------
    asked : the keys and values to try.
    ready : the scenario of each entry, by label.
    said : the dotted keys that each entry sets explicitly. They are not tuned for that entry.
    seeds : the comparison's seeds, which tuning avoids.

    Raises
    ------
    ScenarioError : no entry has a key, or some values are invalid. All problems are reported together.
    """
    kept: dict[tuple[str, str], str] = {}
    for label, one in ready.items():
        for key in asked.axes:
            if _lacks_key(one, key):
                kept[label, key] = "it has no such option"
            elif any(_do_keys_overlap(key, own) for own in said[label]):
                kept[label, key] = "the entry sets it explicitly"
    _reject_unknown(asked.axes, ready, kept)
    tuned = {label: [key for key in asked.axes if (label, key) not in kept] for label in ready}
    count = asked.seeds * sum(prod(len(asked.axes[key]) for key in keys) for keys in tuned.values() if keys)
    if count > MAX_RUNS:
        raise ScenarioError(f"--tune: needs {count:,} runs, but at most {MAX_RUNS:,} are allowed; list fewer values")
    first = next(iter(ready.values()))
    if any(one.validation != first.validation for one in ready.values()):
        raise ScenarioError("--tune: all entries must use the same validation split; set `validation` only once")
    exact = first.data.dataset == "quadratic"  # a quadratic has no examples to hold out
    share = None if exact else first.validation or DEFAULT_VALIDATION
    cells: list[TuningPoint] = []
    problems: dict[Problem, None] = {}
    for label, keys in tuned.items():
        for values in product(*(asked.axes[key] for key in keys)) if keys else ():
            chosen = dict(zip(keys, values, strict=True))
            try:
                cells.append(_build_cell(label, ready[label], chosen, share))
            except ScenarioError as error:
                where = f"--tune {format_settings(chosen)} ({label})"
                problems.update({replace(p, file=where, line=1, column=0): None for p in error.problems})
    if problems:
        raise ScenarioError(list(problems))
    start = first.seed + SEED_STEP
    fresh = (seed % 2**63 for seed in range(start, start + asked.seeds + len(seeds)) if seed % 2**63 not in seeds)
    return TuningGrid(asked, share, tuple(islice(fresh, asked.seeds)), tuple(cells), kept)


def _build_cell(label: str, whole: Scenario, values: Mapping[str, Any], share: float | None) -> TuningPoint:
    chosen = override(whole, [*values.items(), ("validation", None)])
    tried = override(whole, [*values.items(), ("validation", share), ("probe", None)])  # a probe would only take time
    name = f"{whole.name}, {format_settings(values)}"[:200]
    return TuningPoint(label, values, replace(tried, name=name, stop=without_target(tried.stop)), chosen)


def _do_keys_overlap(first: str, second: str) -> bool:
    """Return whether two dotted keys are equal or one contains the other, in any spelling."""
    first, second = f"{respell(first)}.", f"{respell(second)}."
    return first.startswith(second) or second.startswith(first)


def _lacks_key(config: Any, key: str) -> bool:
    """Return whether a config lacks a dotted key. Any key is allowed below a value that is not a config."""
    for part in key.split("."):
        if not is_dataclass(config) or isinstance(config, type):
            return False
        keys = get_config_keys(type(config))
        name = field_name(part, keys)
        if name not in keys:
            return True
        config = getattr(config, name)
    return False


def _reject_unknown(axes: Axes, ready: Mapping[str, Scenario], kept: Mapping[tuple[str, str], str]) -> None:
    """Raise ScenarioError for keys that cannot be tuned for any method."""
    wrong = []
    for key in axes:
        section, _, last = key.rpartition(".")
        if key.split(".")[0] not in SECTIONS or not section:
            near = did_you_mean(key.split(".")[0], SECTIONS)
            wrong.append(f"--tune {key}: only keys under {', '.join(SECTIONS)} can be tuned{near}")
        elif all((label, key) in kept for label in ready):
            lacking = [_lacks_key(one, key) for one in ready.values()]
            if all(lacking):
                holders = (_get_dotted(one, section) for one in ready.values())
                known = {name for held in holders if is_dataclass(held) for name in get_config_keys(type(held))}
                wrong.append(f"--tune {key}: none of the methods has such an option{did_you_mean(last, known)}")
            else:
                wrong.append(f"--tune {key}: every entry with this option sets it explicitly; remove it there")
    if wrong:
        raise ScenarioError("\n".join(wrong))


def _get_dotted(config: Any, key: str) -> Any:
    for part in key.split("."):
        config = getattr(config, part, None)
    return config


def run_grid(
    found: TuningGrid,
    parent: Path,
    *,
    last: int,
    parallel: int | None,
    lanes: bool,
    overwrite: bool,
    signals: StopSignals,
    tell: Callable[[ComparedRun], None] | None,
    say: Callable[[str], None] | None,
) -> tuple[Tuning, dict[str, Scenario]]:
    """Run a tuning grid inside the comparison's folder. Return the results and the best scenario for each label.

    Runs that already finished there are reused.

    Raises
    ------
    TuningError : a run failed for a reason other than divergence.
    Stopped : the study was interrupted. All runs have been saved.
    """
    plan = found.plan
    runs = [one for _, one in plan]
    ended, jobs = split_finished_runs(parent / FOLDER, runs, overwrite=overwrite)

    def done(place: int, outcome: RunResult) -> None:
        ended[place] = outcome
        if tell is not None:
            cell = plan[place][0]
            tell(ComparedRun(f"{cell.label}, {format_settings(cell.values)}", runs[place].scenario.seed, outcome))

    if say is not None:
        again = f", {len(ended)} of them finished before" if ended else ""
        say(f"tuning {', '.join(found.asked.axes)}: {len(runs)} runs{again}")
    run_all(jobs, parallel, lanes=lanes, signals=signals, done=done, here=True, say=say)
    outcomes = [ended[place] for place in range(len(plan))]
    _raise_on_failures(plan, outcomes)
    metric = found.asked.metric or _default_metric(outcomes)
    ends = [_final_values(outcome, metric, last) for outcome in outcomes]
    values = [float(np.mean(end)) if end else nan for end in ends]
    averaged = min((len(end) for end in ends if end), default=last)
    width = len(found.cells)
    # Runs are ordered by seed, so those of one cell are `width` apart.
    tried = tuple(
        TuningResult(cell.label, cell.values, tuple(values[place::width])) for place, cell in enumerate(found.cells)
    )
    result = Tuning(metric, found.share, found.asked.axes, found.seeds, tried, found.kept, last, averaged)
    best = {
        label: next(cell.compared for cell, one in zip(found.cells, tried, strict=True) if one is picked)
        for label, picked in result.best_by_method.items()
    }
    if say is not None:
        for line in result.summary_lines:
            say(line)
    return result, best


def _raise_on_failures(plan: Sequence[tuple[TuningPoint, PlannedRun]], outcomes: Sequence[RunResult]) -> None:
    """Raise TuningError if a run failed, because its cell has no score. Divergence counts as a valid result."""
    failed = [(cell, one, end) for (cell, one), end in zip(plan, outcomes, strict=True) if end.status == "failed"]
    if failed:
        lines = (
            f"tuning {cell.label}, {format_settings(cell.values)}, seed {one.scenario.seed}: {end.error}"
            for cell, one, end in failed
        )
        raise TuningError("\n".join(dict.fromkeys(lines)), max(end.exit_code for _, _, end in failed))


class TuningError(FedsimError):
    """Some tuning runs failed. The exit code is the highest of their exit codes."""

    def __init__(self, text: str, exit_code: int) -> None:
        super().__init__(text)
        self.exit_code = exit_code


def _default_metric(outcomes: Sequence[RunResult]) -> str:
    """Return the default tuning metric: that of the personal models, or else the run's first main metric."""
    if personal := next(filter(None, (outcome.personal_metric for outcome in outcomes)), None):
        return personal
    reported = {name for outcome in outcomes for name in outcome.final}
    return next((name for name in HEADLINES if name in reported), HEADLINES[0])


def _final_values(outcome: RunResult, metric: str, last: int) -> list[float]:
    """Return a metric's values at a run's `last` evaluations, or an empty list if the run did not finish."""
    if outcome.exit_code:
        return []
    metric = metric if metric in outcome.final else find_stand_in(metric)
    if last == 1 and metric in outcome.final:
        return [float(outcome.final[metric])]
    rows = load_run(outcome.folder)
    # Round 0 evaluates the untrained model, which does not depend on the tuned values.
    seen = rows[(rows["metric"] == metric) & (rows["round"] > 0)].sort_values("round")["value"]
    return [float(value) for value in seen.tail(last)]
