"""Phase diagrams: which strategy has the smallest update error in each setting of a two-dimensional grid.

Each setting is trained once per seed. Along that trajectory, the probe estimates every strategy's bias and variance at
the same models, stored updates and participants. Where the best strategy changes between neighboring cells, the
prediction is tested: both strategies are trained, and their final models are compared with that of full participation.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, fields, replace
from pathlib import Path
from typing import Any

import numpy as np
from sqlalchemy.exc import SQLAlchemyError

from fedsim.analysis.frames import load_run
from fedsim.analysis.outcome import RunResult
from fedsim.analysis.phase.cells import PhaseAxis, PhaseCell, UpdateErrors, find_border_cells
from fedsim.analysis.phase.files import write
from fedsim.analysis.phase.map import BorderValidation, PhaseMap
from fedsim.analysis.phase.picture import format_axis_value
from fedsim.core import DiskError, Problem, ScenarioError
from fedsim.core.config.plain import plain_value
from fedsim.core.contracts import Vector
from fedsim.engine.experiment import build
from fedsim.metrics.outputs import store_of
from fedsim.metrics.spool import SPOOL
from fedsim.participation.processes.full import Full
from fedsim.scenario import OF_A_STUDY, Scenario, override, slug
from fedsim.server.probe import build_tags
from fedsim.store.schema import StoreError
from fedsim.store.sink import deliver_spool
from fedsim.strategies.fedavg import FedAvg
from fedsim.study.axes import refine_axis
from fedsim.study.batch import PlannedRun, lock_study_folder, run_key, split_finished_runs
from fedsim.study.strategies import Blocks, get_compared_entries, read_with_strategies, with_strategy
from fedsim.study.workers import run_all
from fedsim.system.signals import StopSignals, get_stop_signals

FAMILY = "fedavg,fedau,fedvarp,mifa,fedstale:beta=0,0.5,1"
"""The strategies to compare if neither `--family` nor the scenario's `compare:` names any."""
DRAWS = 200
Say = Callable[[str], None]


def read_family(source: Any, family: Blocks | None, overrides: Sequence[str | tuple[str, Any]]) -> Scenario:
    """Load a scenario with the diagram's strategies under `compare:`.

    Raises ScenarioError with every problem in the scenario, the overrides and the strategies.
    """
    try:
        found = read_with_strategies(source, family, overrides)
        variants = found.origin.variants if found.origin is not None else ()
        if found.compare is None and not variants:
            found = read_with_strategies(source, FAMILY, overrides)
    except ScenarioError as error:
        raise _rename_options(error, {"--strategies": "--family"}) from None
    if variants:
        text = "which changes the setting; a phase diagram compares only strategies"
        raise ScenarioError(f"--family: {variants[0].name} is a variant, {text}")
    return found


@dataclass(frozen=True)
class _PhaseRunner:
    """The output folder and execution options for a phase diagram's runs."""

    folder: Path
    parallel: int | None
    lanes: bool
    overwrite: bool
    signals: StopSignals
    say: Say | None

    def run_all(self, plan: Sequence[PlannedRun], what: str) -> list[RunResult]:
        """Execute the runs that have not finished yet, and return the results of all runs."""
        found, jobs = split_finished_runs(self.folder, plan, overwrite=self.overwrite)
        if self.say is not None:
            self.say(f"{what}: {len(plan)} runs" + (f", {len(found)} finished before" if found else ""))

        def done(place: int, outcome: RunResult) -> None:
            found[place] = outcome
            # Report progress at every 10%.
            if self.say is not None and len(found) * 10 // len(plan) > (len(found) - 1) * 10 // len(plan):
                self.say(f"{what}: {len(found)} of {len(plan)}")

        run_all(jobs, self.parallel, lanes=self.lanes, signals=self.signals, done=done, here=True, say=self.say)
        empty = [str(one.summary["empty"]) for one in found.values() if "empty" in one.summary]
        if self.say is not None:
            for why in dict.fromkeys(empty):
                self.say(f"{what}: {empty.count(why)} of {len(plan)} runs trained nothing: {why}")
        return [found[place] for place in range(len(plan))]


def phase(
    scenario: Scenario,
    x: PhaseAxis,
    y: PhaseAxis,
    *,
    seeds: Sequence[int],
    updates: int | None = None,
    probes: int = 5,
    trials: int | None = None,
    out: str | Path | None = None,
    parallel: int | None = None,
    lanes: bool = True,
    overwrite: bool = False,
    signals: StopSignals | None = None,
    say: Say | None = None,
) -> PhaseMap:
    """Find the strategy with the smallest update error in each cell of a grid, and test the borders by training.

    Parameters
    ----------
    scenario : the base scenario, with the strategies under `compare:`.
    x, y : the two axes.
    seeds : at least two seeds.
    updates : the error is that of the mean of this many updates. None means the run's number of rounds.
    probes : the number of probes along each trajectory.
    trials : the maximum number of border pairs to test by training. None tests all.
    out, parallel, lanes, overwrite, signals, say : see `fedsim.study.compare.compare`.

    Raises
    ------
    ScenarioError : a setting is invalid, or a strategy cannot be probed. This is raised before any run starts.
    Stopped : the study was interrupted. The same call reuses the finished runs.
    """
    if len(seeds) < 2:
        raise ScenarioError(
            f"--seeds: a phase diagram needs at least 2 seeds to estimate uncertainty, got {len(seeds)}"
        )
    if x.key == y.key:
        raise ScenarioError(f"--y: {x.key} is already used by --x; choose another key")
    x, y = refine_axis(x, scenario), refine_axis(y, scenario)
    rules = _relabel_strategies(get_compared_entries(scenario))
    places = [(column, row) for row in range(len(y.values)) for column in range(len(x.values))]
    worlds = _build_cell_scenarios(scenario, x, y, places, tuple(rules.values()), probes)
    plan = [
        PlannedRun.from_scenario(f"{x.values[column]}-{y.values[row]}-seed{seed}", replace(world, seed=seed))
        for (column, row), world in worlds.items()
        for seed in seeds
    ]
    with lock_study_folder(out, f"phase-{slug(scenario.name)}", plan, first=plan) as folder:
        runs = _PhaseRunner(folder, parallel, lanes, overwrite, signals or get_stop_signals(), say)
        ended = runs.run_all(plan, "trajectories")
        named = dict(zip(rules, build_tags(list(rules.values())), strict=True))
        cells = []
        for number, ((column, row), world) in enumerate(worlds.items()):
            mine = ended[number * len(seeds) : (number + 1) * len(seeds)]
            errors = _read_errors(mine, named)
            cells.append(PhaseCell(column, row, x.values[column], y.values[row], errors, updates or world.rounds))
        failed = _select_failed_runs(ended)
        found = PhaseMap(scenario.name, folder, x, y, tuple(rules), tuple(seeds), updates, tuple(cells), (), failed)
        write(found)  # save the diagram now, in case the border trials are interrupted
        pairs = _select_evenly(find_border_cells(cells), trials)
        if pairs:
            plain = {place: replace(world, probe=None) for place, world in worlds.items()}
            tried, others = _run_border_trials(runs, pairs, plain, rules, seeds)
            found = replace(found, trials=tuple(tried), failed=(*found.failed, *_select_failed_runs(others)))
            write(found)
    return found


def _build_cell_scenarios(
    scenario: Scenario,
    x: PhaseAxis,
    y: PhaseAxis,
    places: Sequence[tuple[int, int]],
    rules: Sequence[Any],
    probes: int,
) -> dict[tuple[int, int], Scenario]:
    """Return the scenario of each grid cell, with the probe enabled.

    Raises ScenarioError with the first problem of each key.
    """
    family = [plain_value(rule) for rule in rules]
    found: dict[tuple[int, int], Scenario] = {}
    problems: dict[tuple[str, str], Problem] = {}
    apart: dict[str, Any] = dict.fromkeys(OF_A_STUDY)
    for column, row in places:
        here = [(x.key, x.values[column]), (y.key, y.values[row])]
        try:
            world = override(scenario, [*here, ("probe", {"every": 1, "draws": DRAWS, "family": family})])
        except ScenarioError as error:
            names = {f"--set {key}=": f"{option} {key}=" for option, (key, _) in zip(("--x", "--y"), here, strict=True)}
            renamed_error = _rename_options(error, names | {"--set compare=": "--family", "--set probe=": "--family"})
            # Reversed, so that the first problem of each key is kept.
            problems.update({(p.file.partition("=")[0], p.key): p for p in reversed(renamed_error.problems)} | problems)
            continue
        assert world.probe is not None, "the override above enables the probe"
        found[column, row] = replace(
            world,
            name=f"{scenario.name[:120]}: {x.key}={x.values[column]}, {y.key}={y.values[row]}"[:200],
            probe=replace(world.probe, every=max(1, world.rounds // probes)),
            evaluate=replace(world.evaluate, every=world.rounds),  # only the final value is used
            stop=None,  # a run that ended early would lack probes
            **apart,
        )
    if problems:
        raise ScenarioError(list(problems.values()))
    return found


def _relabel_strategies(rules: Mapping[str, Any]) -> dict[str, Any]:
    """Relabel strategies of the same class so that each label shows the option that differs, even at its default.

    >>> from fedsim.strategies.fedstale import FedStale
    >>> list(_relabel_strategies({"fedstale": FedStale(), "fedstale:beta=1": FedStale(beta=1.0)}))
    ['fedstale:beta=0.5', 'fedstale:beta=1']
    """
    found = {}
    for name, rule in rules.items():
        kin = [other for other in rules.values() if type(other) is type(rule)]
        differ = [
            f.name for f in fields(rule) if f.init and any(getattr(o, f.name) != getattr(rule, f.name) for o in kin)
        ]
        plain = name == rule.name and len(differ) == 1
        found[f"{name}:{differ[0]}={format_axis_value(getattr(rule, differ[0]))}" if plain else name] = rule
    return found


def _rename_options(error: ScenarioError, names: Mapping[str, str]) -> ScenarioError:
    """Rewrite an error to use the option names of `fedsim phase`. A name that ends in `=` keeps the value after it."""
    if not error.problems:
        return ScenarioError(str(error).replace("--strategies", "--family", 1))

    def option_name(file: str) -> str:
        for before, name in names.items():
            if file.startswith(before):
                return f"{name}{file.removeprefix(before)}" if name.endswith("=") else name
        return file

    renamed = [(problem, option_name(problem.file)) for problem in error.problems]
    return ScenarioError(
        [problem if file == problem.file else replace(problem, file=file, column=0) for problem, file in renamed]
    )


def _read_errors(runs: Sequence[RunResult], named: Mapping[str, str]) -> dict[str, UpdateErrors]:
    """Return each strategy's squared bias and variance in one cell, relative to the full-participation update.

    Closed-form values are used where they exist.
    """
    bias2, variance = (np.full((len(named), len(runs)), np.nan) for _ in range(2))
    for seed, run in enumerate(runs):
        if run.exit_code:  # a failed run's entries stay NaN
            continue
        sums = _sum_probes(run)
        for place, tag in enumerate(named.values()):
            for into, name in ((bias2, "probe_bias2"), (variance, "probe_variance")):
                total = sums.get(f"{name}_exact.{tag}", sums.get(f"{name}.{tag}", np.nan))
                into[place, seed] = total / sums["probe_full"]
    return {label: UpdateErrors(bias2[place], variance[place]) for place, label in enumerate(named)}


def _sum_probes(run: RunResult) -> Mapping[str, float]:
    """Return each probe metric of a run, summed over the rounds."""
    with suppress(OSError, SQLAlchemyError, StoreError):  # events that cannot be flushed are reported as missing below
        deliver_spool(run.folder / SPOOL, store_of(run.folder, run.summary) or run.summary["store"])
    frame = load_run(run.folder)
    probed = frame[frame.metric.str.startswith("probe_")].groupby("metric").value.sum()
    sums = {str(name): float(total) for name, total in probed.items()}
    if "probe_full" not in sums:
        text = f"the probe's results are missing from {run.summary['store']}; repeat the run with --overwrite"
        raise DiskError(f"{run.folder}: {text}")
    return sums


def _select_evenly(pairs: Sequence[Any], most: int | None) -> list[Any]:
    """Select at most `most` pairs, evenly spread over the diagram."""
    if most is None or len(pairs) <= most:
        return list(pairs)
    return [pairs[place] for place in np.linspace(0, len(pairs) - 1, most).round().astype(int)] if most else []


def build_full_participation_scenario(world: Scenario) -> Scenario:
    """Return the reference scenario for a cell: FedAvg with full participation and no failures."""
    rule = FedAvg(weights=world.strategy.weights)
    return replace(world, participation=Full(), devices=None, faults=None, strategy=rule)


def _run_border_trials(
    runs: _PhaseRunner,
    pairs: Sequence[tuple[PhaseCell, str, str]],
    worlds: Mapping[tuple[int, int], Scenario],
    rules: Mapping[str, Any],
    seeds: Sequence[int],
) -> tuple[list[BorderValidation], list[RunResult]]:
    """Train both strategies of each pair, and the full-participation reference, on all seeds."""
    plan: dict[str, PlannedRun] = {}

    def planned(words: str, scenario: Scenario) -> list[str]:
        """Add one run per seed, unless it is already planned, and return the runs' keys."""
        keys = []
        for seed in seeds:
            one = PlannedRun.from_scenario(f"{words}-seed{seed}", replace(scenario, seed=seed))
            keys.append(run_key(one.scenario))
            plan.setdefault(keys[-1], one)
        return keys

    asked = []
    for cell, better, other in pairs:
        world = worlds[cell.column, cell.row]
        both = [
            planned(f"{cell.x}-{cell.y}-{label}", with_strategy(world, rules[label], label))
            for label in (better, other)
        ]
        asked.append((planned("everybody", build_full_participation_scenario(world)), both))
    ended = dict(zip(plan, runs.run_all(list(plan.values()), "trials at the borders"), strict=True))
    found = []
    for (cell, better, other), (full_keys, both) in zip(pairs, asked, strict=True):
        names = _trainable_names(worlds[cell.column, cell.row])
        targets = [_load_final_model(ended[key], names) for key in full_keys]
        distances, losses = [], []
        for keys in both:
            models = [_load_final_model(ended[key], names) for key in keys]
            distances.append(np.array([float(((a - b) ** 2).sum()) for a, b in zip(models, targets, strict=True)]))
            losses.append(np.array([float(ended[key].final.get("test_loss", np.nan)) for key in keys]))
        found.append(BorderValidation(cell, better, other, (distances[0], distances[1]), (losses[0], losses[1])))
    return found, list(ended.values())


def _trainable_names(world: Scenario) -> frozenset[str] | None:
    """Return the names of a custom model's trainable parameters and buffers. None means all arrays."""
    if not world.model.brought:
        return None
    layout = build(world).trainer.layout
    return frozenset(layout.names + layout.buffers.names)


def _load_final_model(run: RunResult, names: frozenset[str] | None) -> Vector:
    """Return a run's final parameters with the given `names` as one vector, or NaN if the run failed."""
    if run.exit_code:
        return np.full(1, np.nan)  # broadcasts to any length, so every distance from it is NaN
    with np.load(run.folder / "params.npz") as held:
        return np.concatenate([held[name].ravel() for name in sorted(names or held.files)]).astype(np.float64)


def _select_failed_runs(runs: Sequence[RunResult]) -> tuple[RunResult, ...]:
    return tuple(run for run in runs if run.exit_code)
