"""Replay the searches of `tune` on recorded lattices of rates, and test the verdicts that follow.

    python -m benchmarks.tuning_replay [--budget RUNS] [--save]

- The lattices are those of `benchmarks.quiet_lattices`, and three of CIFAR-10 at 8 by 8 pixels (an MLP, 200 rounds, 100
  clients with unequal probabilities). Only the part `HELD_OUT` played no part in developing the climb and the margin.
  All of them were used to develop `careful`. They hold no curves, so its penalty for a fall plays no part here.
- A search begins at each of the `STARTS`, and takes the 14 seeds in each of their 14 rotations. It sees the first four.
  The test accuracy on the other ten judges its choice. A run that diverged counts as 0. All searches get the
  climb's scores, although the pattern search would use the last evaluation alone.
- The *loss* is the best point's mean test accuracy over all seeds, less the choice's.
- A *false verdict* says that a method beats itself: two of its searches, from different starts, differ by the paired
  t-test at 5 %. With the margin, the near end of the interval must also exceed the loser's margin.
"""

from __future__ import annotations

import argparse
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import cache
from itertools import combinations
from math import log2
from pathlib import Path
from statistics import fmean
from typing import Any

import numpy as np

from benchmarks import quiet_lattices
from benchmarks.report import publish, table
from fedsim.analysis.results.paired_statistics import allow_for_tuning, paired_difference
from fedsim.scenario.tuning import SEARCHES
from fedsim.study.tuning.searches.search import Search, load_search
from fedsim.study.tuning.searches.space import Axis, Point, Scale, Space

CIFAR_RECORDS = Path(__file__).with_name("cifar_lattices.npz")
"""By method and seed, rows of two powers of 2, a trial's score and the test accuracy."""
PARTS = HELD_OUT, DEVELOPMENT, THREE_KEYS, CIFAR = "held out", "development", "three keys", "CIFAR-10"
STARTS = GOOD_START, *_ = (0, 0), (1, 0), (-3, 0), (3, 0), (0, -2), (-2, 2)
"""Powers of 2 of the good client rate and of the default server rate."""
BUDGET = 24
ORDERS = [np.roll(range(quiet_lattices.NUM_SEEDS), -first).tolist() for first in range(quiet_lattices.NUM_SEEDS)]
NUM_TRIAL_SEEDS = 4
CHANCE = 0.1
LATE, TEST = range(2)
BETA = Axis((0.5,), "number", high=1)


def run_search(
    search: Search, space: Space, budget: int, scale: Scale, read: Callable[[list[tuple[int, Point]]], Sequence[float]]
) -> dict[Point, list[float]]:
    """Return the scores of a whole search. `read` scores a batch, whose runs are a seed's number and a point."""
    scores: dict[Point, list[float]] = {}
    while points := search.propose(space, scores, budget, scale):
        runs = [(len(scores.get(point, ())), point) for point in points]
        for point, score in zip(points, read(runs), strict=True):
            scores.setdefault(point, []).append(score)
    return scores


@dataclass(frozen=True, eq=False)
class Lattice:
    """One method's runs, by the powers of 2 of its keys. Each has a row per seed, with the columns LATE and TEST."""

    method: str
    part: str
    runs: Mapping[tuple[int, ...], Any]

    def read(self, point: Point) -> Any:
        powers = [round(log2(rate)) for rate in point[:2]]
        powers += [max(round(log2(beta / BETA.starts[0])), min(quiet_lattices.BETAS)) for beta in point[2:]]
        return self.runs.get(tuple(powers), np.full((quiet_lattices.NUM_SEEDS, 2), CHANCE))


@cache
def load_lattices() -> list[Lattice]:
    lattices = []
    for key, stored in np.load(quiet_lattices.RECORDS).items():
        task, method = key.split(": ")
        accuracies = np.where(stored < 0, np.nan, stored / quiet_lattices.UNIT)[..., 2:]
        part = HELD_OUT if task == quiet_lattices.HELD_OUT else DEVELOPMENT
        betas: list[tuple[int, ...]] = [()]
        if key == quiet_lattices.THREE_KEYS:
            part = THREE_KEYS
            betas = [(power,) for power in quiet_lattices.BETAS]
        points = list(enumerate(quiet_lattices.POINTS))
        runs = {(*rates, *beta): accuracies[:, j, k] for j, beta in enumerate(betas) for k, rates in points}
        lattices.append(Lattice(method, part, runs))
    for method, stored in np.load(CIFAR_RECORDS).items():
        runs = {tuple(rows[0, :2].tolist()): rows[:, 2:] / quiet_lattices.UNIT for rows in stored.swapaxes(0, 1)}
        lattices.append(Lattice(method, CIFAR, runs))
    return lattices


@dataclass(frozen=True)
class Outcome:
    """One search. `accuracies` are those of its choice on the seeds that judge it."""

    choice: Point
    margin: float
    loss: float
    accuracies: Any


def replay(lattice: Lattice, name: str, budget: int, start: tuple[int, int], order: Sequence[int]) -> Outcome:
    axes = [Axis((2.0**power,)) for power in start]
    if lattice.part == THREE_KEYS:
        axes.append(BETA)
    space = Space(axes)
    search = load_search(name)
    scale = Scale(CHANCE, 1.0)
    seen = order[:NUM_TRIAL_SEEDS]

    def read(runs: list[tuple[int, Point]]) -> list[float]:
        return [float(lattice.read(point)[seen[seed], LATE]) for seed, point in runs]

    scores = run_search(search, space, budget, scale, read)
    choice = search.conclude(space, scores, scale).choice
    accuracies = np.nan_to_num(lattice.read(choice)[:, TEST])
    margin = search.measure_margin(space, scores, choice, scale) or 0.0
    return Outcome(choice, margin, _find_best(lattice) - accuracies.mean(), accuracies[order[NUM_TRIAL_SEEDS:]])


@cache
def _find_best(lattice: Lattice) -> float:
    return float(max(np.nan_to_num(runs[:, TEST]).mean() for runs in lattice.runs.values()))


@cache
def replay_all(lattice: Lattice, name: str, budget: int) -> list[list[Outcome]]:
    """Return the outcomes by order and start."""
    return [[replay(lattice, name, budget, start, order) for start in STARTS] for order in ORDERS]


def judge(own: Outcome, other: Outcome, *, with_margin: bool = True) -> str:
    difference = paired_difference(own.accuracies, other.accuracies)
    if with_margin:
        difference = allow_for_tuning(difference, own.margin, other.margin, "higher")
    return difference.sign_if_significant


@dataclass(frozen=True)
class Figures:
    """The means of one search in one part. Losses and margins are in points of accuracy."""

    loss: float
    loss_from_good_start: float
    margin: float
    false_without_margin: float
    false_verdicts: float


def measure(part: str, name: str, budget: int) -> Figures:
    groups = [group for one in load_lattices() if one.part == part for group in replay_all(one, name, budget)]
    pairs = [pair for group in groups for pair in combinations(group, 2)]
    return Figures(
        loss=100 * fmean(one.loss for group in groups for one in group),
        loss_from_good_start=100 * fmean(group[STARTS.index(GOOD_START)].loss for group in groups),
        margin=100 * fmean(one.margin for group in groups for one in group),
        false_without_margin=fmean(bool(judge(*pair, with_margin=False)) for pair in pairs),
        false_verdicts=fmean(bool(judge(*pair)) for pair in pairs),
    )


def measure_power(method: str, name: str, budget: int = 24) -> float:
    """Return how often a method's lead over FedAvg on CIFAR-10 is decided, if both begin at the same start."""
    outcomes = {one.method: replay_all(one, name, budget) for one in load_lattices() if one.part == CIFAR}
    groups = zip(outcomes[method], outcomes["fedavg"], strict=True)
    return fmean(judge(*pair) == "above" for both in groups for pair in zip(*both, strict=True))


def tabulate(budget: int = BUDGET) -> str:
    """Return one row for each search."""
    header = ["Search", *(f"Loss: {part}" for part in PARTS), "Margin", "False verdicts", "With the margin", "Decided"]
    rows = []
    for name in SEARCHES:
        parts = [measure(part, name, budget) for part in PARTS]
        rows.append(
            [
                f"`{name}`",
                *(f"{one.loss:.2f}" for one in parts),
                f"{parts[PARTS.index(HELD_OUT)].margin:.2f}",
                f"{max(one.false_without_margin for one in parts):.0%}",
                f"{max(one.false_verdicts for one in parts):.1%}",
                " / ".join(f"{measure_power(method, name, budget):.0%}" for method in ("fedvarp", "fedau")),
            ]
        )
    return table(header, rows)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--budget", type=int, default=BUDGET, help="the runs of each search")
    parser.add_argument("--save", action="store_true", help="put the table into benchmarks/results.md")
    options = parser.parse_args()
    publish("Replayed searches", tabulate(options.budget), options.save)


if __name__ == "__main__":
    main()
