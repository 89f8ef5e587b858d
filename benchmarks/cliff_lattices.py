"""Record lattices whose best rates lie beside a cliff, and count how often `tune: auto` chooses a setting that fails.

    python -m benchmarks.cliff_lattices [--record] [--save]

The protocol was fixed before any lattice was recorded:

- There are three tasks at a constant rate: FedStale on digits, FedAvgM on a regression with unscaled features, and
  `HELD_OUT`, which plays no part in developing the search.
- A lattice has 14 seeds, and both rates at factors of 2 (`POINTS`). Its origin is the scenario's rates, or else the
  default server rate and the client rate that validates best there on a further seed. Outside it, a run of the
  regression with a longer step diverges, and any other run stays untrained.
- A search begins at each of the six starts of `benchmarks.tuning_replay`, and takes the seeds in each of their 14
  rotations. It sees the validation curves of the first four.
- The other ten seeds judge its choice by their final scores: the test accuracy, or the regression's last validation
  error. A run that diverged, or that ends below the untrained model, counts as that model.
- The *loss* is the mean of the best point on those seeds, less the choice's. The best point is that of all 14 seeds.
  A choice *fails* if it loses over three points of accuracy, or in the regression a tenth of the best point's gain.
- The goal is that at most 3 % of the replays fail.

The search was revised once after its first replay on `HELD_OUT`, in which 7.1 % of its choices failed. That revision
answered the lattices with momentum of `benchmarks.auto_replay`. Recording takes about five minutes.
"""

from __future__ import annotations

import argparse
from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import cache, cached_property
from itertools import product
from math import log2, nan
from pathlib import Path
from statistics import fmean
from typing import Any

import numpy as np
import torch

from benchmarks.lattice import train_curves
from benchmarks.quiet_lattices import NUM_SEEDS, PILOT_SEED
from benchmarks.report import publish, table
from benchmarks.tuning import train_curve
from benchmarks.tuning_replay import NUM_TRIAL_SEEDS, ORDERS, STARTS, run_search
from fedsim.clients.reproducible_numerics import set_reproducible_numerics
from fedsim.scenario import Scenario, from_dict, load
from fedsim.scenario.tuning import count_allowed_runs
from fedsim.study.comparison.compare import plan_comparison
from fedsim.study.tuning.planning import DEFAULT_VALIDATION
from fedsim.study.tuning.searches.careful import Careful
from fedsim.study.tuning.searches.climb import Climb
from fedsim.study.tuning.searches.closing import Closing
from fedsim.study.tuning.searches.space import Axis, Point, Scale, Space

RECORDS = Path(__file__).with_suffix(".npz")
"""By task, an array with the axes seed, point and evaluation. The last evaluation judges."""
FIRST_COMPARISON = Path(__file__).parents[1] / "scenarios/first-comparison.yaml"
POINTS = [(client, server) for client, server in product(range(-5, 4), range(-3, 5)) if -5 <= client + server <= 4]
README, REGRESSION, HELD_OUT = TASKS = "FedStale of the README", "unscaled regression", "long absences (held out)"
SCENARIOS: dict[str, dict[str, Any]] = {
    REGRESSION: {
        "rounds": 40,
        "data": {"dataset": "benchmarks.cliff_lattices:flights"},
        "model": "linear-regression",
        "client": {"local_steps": 3, "batch_size": 8},
        "participation": {"kind": "bernoulli", "probabilities": 0.3},
        "strategy": {"name": "fedavgm", "server_optimizer": {"momentum": 0.7}},
        "evaluate": {"every": 4, "update_variance": False},
    },
    HELD_OUT: {
        "rounds": 60,
        "data": {"dataset": "digits", "clients": 40, "partition": {"kind": "dirichlet", "alpha": 0.1}},
        "model": {"name": "mlp", "hidden": [32]},
        "client": {"local_steps": 5, "batch_size": 16},
        "participation": {"kind": "markov", "probabilities": 0.15, "activation": 0.05},
        "strategy": "fedvarp",
        "evaluate": {"every": 6},
    },
}


def flights() -> dict[str, Any]:
    """Return made-up flights of ten airlines: their minutes in the air, by their kilometers and headwind."""
    rng = np.random.default_rng(0)
    airline = np.arange(1000) % 10
    distance = rng.lognormal(6.2 + 0.1 * airline, 0.6)
    wind = rng.normal(0, 60, 1000)
    minutes = 20 + 0.075 * distance + 0.3 * wind + rng.normal(0, 8, 1000)
    return {"x": np.stack([distance, wind], 1).astype("f"), "y": minutes.astype("f"), "client": airline}


def build_scenario(task: str) -> Scenario:
    if task != README:
        return from_dict({"name": "cliff", "engine": {"kind": "serial", "nodes": 1}} | SCENARIOS[task])
    runs = plan_comparison(load(FIRST_COMPARISON), (0,), None, None, None).list_runs()
    return next(run.scenario for run in runs if run.scenario.strategy.name == "fedstale")


def train(task: str, scenario: Scenario, rates: Sequence[tuple[float, float]]) -> Any:
    """Return a row of evaluations for each pair of rates. Higher is better."""
    if task != REGRESSION:
        return train_curves(scenario, [(*pair, 0.0) for pair in rates])[0]
    scenario = replace(scenario, validation=DEFAULT_VALIDATION)
    data = scenario.load_data()
    rounds = [*range(0, scenario.rounds + 1, scenario.evaluate.every), scenario.rounds]
    rows = []
    for client, server in rates:
        client_section = replace(scenario.client, lr=client)
        trial = replace(scenario, client=client_section, strategy=replace(scenario.strategy, server_lr=server))
        curve = train_curve(trial, data, "test_mae")
        rows.append([-curve.get(round, nan) for round in rounds])
    return np.array(rows)


def record(task: str) -> Any:
    scenario = build_scenario(task)
    origin = scenario.client.lr
    if task != README:
        rates = [2.0**power for power in (range(-30, -16) if task == REGRESSION else range(-7, 2))]
        pilot = train(task, replace(scenario, seed=PILOT_SEED), [(rate, 1.0) for rate in rates])
        origin = rates[np.nanargmax(pilot[:, -6:-1].mean(axis=1))]
    pairs = [(origin * 2.0**client, 2.0**server) for client, server in POINTS]
    curves = np.array([train(task, replace(scenario, seed=seed), pairs) for seed in range(NUM_SEEDS)])
    # Half precision keeps the file small, and turns an error that has blown up into infinity.
    with np.errstate(over="ignore"):
        return curves.astype(np.float16)


@dataclass(frozen=True, eq=False)
class Lattice:
    """One task's part of `RECORDS`."""

    task: str
    curves: Any

    def read(self, point: Point) -> Any:
        """Return a point's evaluations by seed."""
        powers = round(log2(point[0])), round(log2(point[1]))
        if powers in POINTS:
            return self.curves[:, POINTS.index(powers)]
        untrained = np.broadcast_to(self.curves[:, 0, :1], self.curves[:, 0].shape)
        return untrained * nan if self.task == REGRESSION and sum(powers) > 0 else untrained

    def judge(self, point: Point) -> Any:
        """Return a point's final gain over the untrained model, by seed."""
        curves = self.read(point)
        return np.fmax(curves[:, -1] - curves[:, 0], 0)

    @cached_property
    def best(self) -> Point:
        return max(((2.0**client, 2.0**server) for client, server in POINTS), key=lambda one: self.judge(one).mean())

    @property
    def limit(self) -> float:
        return 0.1 * self.judge(self.best).mean() if self.task == REGRESSION else 0.03


@cache
def load_lattices() -> dict[str, Lattice]:
    return {task: Lattice(task, curves.astype(float)) for task, curves in np.load(RECORDS).items()}


def replay(lattice: Lattice, climb: Climb, start: tuple[int, int], order: Sequence[int]) -> tuple[float, int]:
    """Return the loss of a search, and its number of runs."""
    search = Closing("auto", climb)
    space = Space([Axis((2.0**power,)) for power in start])
    scale = Scale(lattice.curves[order[0], 0, 0], 0.0 if lattice.task == REGRESSION else 1.0)

    def read(runs: list[tuple[int, Point]]) -> list[float]:
        curves = (lattice.read(point)[order[seed], -1 - search.late_evaluations : -1] for seed, point in runs)
        return [search.score(late.tolist(), scale) if np.isfinite(late).all() else nan for late in curves]

    scores = run_search(search, space, count_allowed_runs("auto", 2), scale, read)
    losses = lattice.judge(lattice.best) - lattice.judge(search.conclude(space, scores, scale).choice)
    return float(losses[list(order[NUM_TRIAL_SEEDS:])].mean()), sum(map(len, scores.values()))


@dataclass(frozen=True)
class Figures:
    """The share of choices that fail, and the means of the loss and of the runs."""

    failed: float
    loss: float
    runs: float


def measure(lattice: Lattice, climb: Climb) -> Figures:
    losses, runs = zip(*(replay(lattice, climb, start, order) for start in STARTS for order in ORDERS), strict=True)
    return Figures(fmean(loss > lattice.limit for loss in losses), fmean(losses), fmean(runs))


def tabulate() -> str:
    rows = []
    for task, climb in product(TASKS, (Careful(), Climb())):
        lattice = load_lattices()[task]
        figures = measure(lattice, climb)
        loss = f"{100 * figures.loss:.2f} points"
        if task == REGRESSION:
            loss = f"{figures.loss / lattice.judge(lattice.best).mean():.1%} of the gain"
        rows.append([task, f"`{climb.name}`", f"{figures.failed:.1%}", loss, f"{figures.runs:.1f}"])
    return table(["Task", "Search", "Choices that fail", "Mean loss", "Runs"], rows)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--record", action="store_true", help="train the lattices, and replay nothing")
    parser.add_argument("--save", action="store_true", help="put the table into benchmarks/results.md")
    options = parser.parse_args()
    if options.record:
        set_reproducible_numerics()
        torch.set_flush_denormal(True)
        np.savez_compressed(RECORDS, **{task: record(task) for task in TASKS})
    else:
        publish("Tuning beside a cliff", tabulate(), options.save)


if __name__ == "__main__":
    main()
