"""Measure how close a pattern search of 24 runs comes to an exhaustive grid, beside Optuna and a fixed grid.

    python -m benchmarks.tuning [--cache FILE]

Each of six small scenarios has three methods, and every tuner chooses both rates on validation data:

- The exhaustive grid tries 10 client rates by 8 server rates, a factor of 2 apart, and its best five on 3 more seeds.
- The other tuners get 24 runs and a bad start: the default server rate, and 10 times less or more than the client rate
  that the exhaustive grid finds best there.
- Optuna's TPE sampler tries the start, and then client rates within a factor of 32 and server rates within 8. The fixed
  grid covers that range with 6 by 4 values. Both use the exhaustive grid's lattice, on which the start is 8 times off.

The chosen rates are then scored by the test accuracy on five fresh seeds. No run is trained twice. The pattern
search was revised once, after ten of the 18 pairs of scenario and method had been seen.

From a bad start, the pattern search ends 0.2 points below an exhaustive grid on average, and 8.7 at worst. Optuna's TPE
ends 1.1 and 11.6 below it.
"""

from __future__ import annotations

import argparse
import json
import sys
from collections.abc import Sequence
from dataclasses import replace
from itertools import product
from math import nan
from pathlib import Path
from statistics import fmean
from tempfile import TemporaryDirectory
from typing import Any
from unittest.mock import MagicMock

import numpy as np

from benchmarks.report import table
from fedsim.analysis.run_result import RunResult
from fedsim.backends.serial import SerialGrid
from fedsim.clients.reproducible_numerics import set_reproducible_numerics
from fedsim.core import ClientData, NonFiniteError
from fedsim.engine.experiment import build_experiment
from fedsim.engine.round.callbacks import Callbacks
from fedsim.engine.round.features import list_features
from fedsim.engine.run.open_backend import create_training_loop
from fedsim.metrics.events import Evaluated
from fedsim.scenario import Scenario, from_dict
from fedsim.study.execution.run_execution import PlannedRun, compute_run_hash
from fedsim.study.tuning.planning import DEFAULT_VALIDATION, TUNING_SEED_OFFSET, build_tuning_grid
from fedsim.study.tuning.tuning_options import RATES, HyperparameterTuningOptions
from fedsim.study.tuning.tuning_runs import TuningProgress, run_searches
from fedsim.system.signals import get_stop_signals

BUDGET = 24
FRESH_SEEDS = range(5)
CLIENT_POWERS = {"linear": range(-3, 7), "mlp": range(-6, 4)}
SERVER_POWERS = range(-3, 5)
# At a constant rate, the final accuracy swings by more than the tuners differ.
CLIENT = {"local_steps": 3, "batch_size": 16, "schedule": {"kind": "cosine", "rounds": 20}}
COMMON = {
    "name": "tuning",
    "rounds": 20,
    "data": {"dataset": "digits", "clients": 20, "partition": {"kind": "dirichlet", "alpha": 0.1}},
    "model": "linear",
    "client": CLIENT,
    "participation": {"kind": "bernoulli", "probabilities": 0.2},
    "evaluate": {"every": 20},
    "engine": {"kind": "serial", "nodes": 1},
}
MLP = {"model": {"name": "mlp", "hidden": [32]}}
UNEQUAL = {"law": "label_dirichlet", "alpha": 0.1, "mean": 0.2, "min": 0.05}
SAMPLED = {"participation": {"kind": "uniform", "size": 4}}
SCENARIOS: dict[str, tuple[dict[str, Any], tuple[str, ...]]] = {
    "linear": ({}, ("fedavg", "fedau", "fedvarp")),
    "linear, cyclic": (
        {"participation": {"kind": "cyclic", "probabilities": 0.3, "period": 10}},
        ("fedavg", "fedawe", "mifa"),
    ),
    "linear, synthetic": (
        SAMPLED | {"data": {"dataset": "synthetic", "clients": 20}},
        ("fedavg", "fedadam", "fedvarp"),
    ),
    "MLP, unequal": (
        MLP | {"participation": {"kind": "bernoulli", "probabilities": UNEQUAL}},
        ("fedavg", "fedvarp", "fedstale"),
    ),
    "MLP, sampled": (MLP | SAMPLED, ("fedavg", "scaffold", "mifa")),
    "MLP, momentum": (
        MLP | {"client": CLIENT | {"momentum": 0.9}},
        ("fedavg", "fedadam", "fedau"),
    ),
}

Rates = tuple[float, float]


def train(scenario: Scenario, data: ClientData) -> float:
    """Return a run's final accuracy, or NaN if it diverges."""
    return train_curve(scenario, data, "test_accuracy")[scenario.rounds]


def train_curve(scenario: Scenario, data: ClientData, metric: str) -> dict[int, float]:
    """Return a metric by round. If the run diverges, it ends in NaN. Writing files would take longer than training."""
    events: list[Any] = []
    experiment = build_experiment(scenario, data)
    environment = experiment.create_participation_simulator()
    loop = create_training_loop(
        experiment,
        environment,
        None,
        grid=SerialGrid(experiment.build_host_plan(), data, experiment.num_nodes),
        run_id="",
        schedule_hash=environment.compute_running_hash(0),
        emit=events.append,
        csv=MagicMock(),
        signals=get_stop_signals(),
        write_checkpoint=lambda: None,
        on_phase=lambda *_: None,
        check_folder=lambda *_: None,
    )
    loop.features = tuple(list_features(loop, (), Callbacks()))
    loop.restore(loop.create_initial_state())
    try:
        loop.train(scenario.rounds)
        has_diverged = loop.status == "diverged"
    except NonFiniteError:
        has_diverged = True
    curve = {one.round: one.values[metric] for one in events if isinstance(one, Evaluated) and metric in one.values}
    return curve | {scenario.rounds: nan} if has_diverged else curve


class Runs:
    """Trains runs, and remembers their accuracy in a file."""

    def __init__(self, cache: Path) -> None:
        self._cache = cache
        self._known: dict[str, float] = json.loads(cache.read_text()) if cache.exists() else {}
        self._data: dict[str, ClientData] = {}

    def score(self, scenarios: Sequence[Scenario]) -> list[float]:
        keys = [compute_run_hash(scenario) for scenario in scenarios]
        new = {key: scenario for key, scenario in zip(keys, scenarios, strict=True) if key not in self._known}
        for key, scenario in new.items():
            source = repr((scenario.data, scenario.seed, scenario.validation))
            if source not in self._data:
                self._data[source] = scenario.load_data()
            self._known[key] = train(scenario, self._data[source])
        if new:
            self._cache.write_text(json.dumps(self._known))
        return [self._known[key] for key in keys]


class Case:
    """One method in one scenario, with the tuners."""

    def __init__(self, scenario: Scenario, runs: Runs) -> None:
        self.scenario = scenario
        self.runs = runs
        self.client_powers = CLIENT_POWERS[scenario.model.name]
        self.server_lr: float = scenario.strategy.server_lr

    def build(self, rates: Rates) -> Scenario:
        client = replace(self.scenario.client, lr=rates[0])
        return replace(self.scenario, client=client, strategy=replace(self.scenario.strategy, server_lr=rates[1]))

    def on_lattice(self, client: int, server: int) -> Rates:
        return 2.0**client, self.server_lr * 2.0**server

    def validate(self, settings: Sequence[Rates], seeds: int = 1) -> list[float]:
        trials = [
            replace(self.build(rates), seed=TUNING_SEED_OFFSET + k, validation=DEFAULT_VALIDATION)
            for k in range(seeds)
            for rates in settings
        ]
        return [*np.nan_to_num(np.reshape(self.runs.score(trials), (seeds, -1)).mean(axis=0))]

    def test(self, rates: Rates) -> float:
        """Return the mean test accuracy in percent. A run that diverged counts as 0."""
        runs = [replace(self.build(rates), seed=seed) for seed in FRESH_SEEDS]
        return 100 * float(np.nan_to_num(self.runs.score(runs)).mean())

    def pick(self, settings: Sequence[Rates], seeds: int = 1) -> Rates:
        return settings[int(np.argmax(self.validate(settings, seeds)))]

    def tune_exhaustively(self) -> Rates:
        grid = [self.on_lattice(*powers) for powers in product(self.client_powers, SERVER_POWERS)]
        order = np.argsort(-np.array(self.validate(grid)), kind="stable")
        return self.pick([grid[k] for k in order[:5]], seeds=4)

    def find_best_client_power(self) -> int:
        scores = self.validate([self.on_lattice(power, 0) for power in self.client_powers])
        return self.client_powers[int(np.argmax(scores))]

    def tune_fixed_grid(self, start: int) -> Rates:
        return self.pick([self.on_lattice(start + a, b) for a, b in product(range(-5, 6, 2), range(-3, 4, 2))])

    def tune_with_optuna(self, start: int) -> Rates:
        import optuna

        optuna.logging.set_verbosity(optuna.logging.WARNING)
        study = optuna.create_study(direction="maximize", sampler=optuna.samplers.TPESampler(seed=0))
        study.enqueue_trial({"client": start, "server": 0})
        tried: dict[Rates, None] = {}
        # A repeated proposal costs no run, so it does not count against the budget.
        while len(tried) < BUDGET and len(study.trials) < 4 * BUDGET:
            trial = study.ask()
            rates = self.on_lattice(
                trial.suggest_int("client", start - 5, start + 5), trial.suggest_int("server", -3, 3)
            )
            tried[rates] = None
            study.tell(trial, self.validate([rates])[0])
        return self.pick(list(tried))

    def search(self, client_lr: float) -> tuple[Rates, bool]:
        """Tune as `tune: {budget: 24, search: pattern}` does. Return the rates, and whether one is at an edge."""

        def execute(batch: Sequence[PlannedRun]) -> list[RunResult]:
            scores = self.runs.score([run.scenario for run in batch])
            return [RunResult(Path(), "completed", {"final": {"test_accuracy": score}}, curves={}) for score in scores]

        start = {"method": self.build((client_lr, self.server_lr))}
        request = HyperparameterTuningOptions({}, num_seeds=1, budget=BUDGET, search="pattern")
        progress = TuningProgress(build_tuning_grid(request, start, {"method": ()}, FRESH_SEEDS), last=1)
        run_searches([progress], execute)
        assert len(progress.trials) <= BUDGET
        result = progress.summarize()[0]
        values = result.best_settings_by_method["method"].values
        return (values[RATES[0]], values[RATES[1]]), bool(result.as_json()["at_edge"]["method"])


def list_cases(runs: Runs) -> dict[tuple[str, str], Case]:
    return {
        (name, method): Case(from_dict(COMMON | changes | {"strategy": method}), runs)
        for name, (changes, methods) in SCENARIOS.items()
        for method in methods
    }


def measure(runs: Runs) -> str:
    """Return the table of each tuner's test accuracy, less that of the exhaustive grid."""
    gaps: dict[str, list[list[float]]] = {}
    edges = []
    for (name, method), case in list_cases(runs).items():
        exhaustive = case.test(case.tune_exhaustively())
        power = case.find_best_client_power()
        for sign in (-1, 1):
            searched, is_at_edge = case.search(2.0**power * 10.0**sign)
            chosen = searched, case.tune_with_optuna(power + 3 * sign), case.tune_fixed_grid(power + 3 * sign)
            row = [case.test(rates) - exhaustive for rates in chosen]
            gaps.setdefault(name, []).append(row)
            edges.append(is_at_edge)
            print(name, method, sign, f"{exhaustive:.1f}", np.round(row, 1), searched, is_at_edge, file=sys.stderr)
    every = np.array([row for rows in gaps.values() for row in rows])
    summary = {name: np.mean(rows, axis=0) for name, rows in gaps.items()}
    summary |= {f"mean of all {len(every)}": every.mean(axis=0), "worst": every.min(axis=0)}
    rows = [[name, *(f"{gap:+.1f}" for gap in row)] for name, row in summary.items()]
    header = ["points above the exhaustive grid", "pattern search", "Optuna's TPE", "fixed 4 by 6 grid"]
    share = 1 - fmean(edges)
    return f"{table(header, rows)}\n\nOf the choices of the pattern search, {share:.0%} are at no edge."


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--cache", type=Path, help="keep the runs' accuracies in this file, to continue later")
    options = parser.parse_args()
    set_reproducible_numerics()
    with TemporaryDirectory() as folder:
        text = measure(Runs(options.cache or Path(folder, "cache.json")))
    print(text)


if __name__ == "__main__":
    main()
