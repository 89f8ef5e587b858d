"""Replay `tune: auto`, with and without `tune.momentum`, on recorded lattices.

    python -m benchmarks.auto_replay [--save]

- The lattices are those of `benchmarks.tuning_replay`, with its starts, orders of the seeds and false verdicts, and
  those of `benchmarks.momentum_lattices`. The lattices that are held out played no part in developing `climb`.
- The default search is replayed by accuracy, beside `climb`. The lattices of rates are also replayed by errors in 1,000
  examples, which have another unit and direction, and those with momentum by the loss, which then judges the verdicts.
- The *loss* is always in points of test accuracy: that of the lattice's best point, less the choice's.
- The *gain* of momentum is the best point's accuracy, less that of the best point without momentum. A search keeps the
  share of it by which its choice beats that of `auto` without momentum.
- A start at 0.875 stands for `fedavgm`'s 0.9. The rule that such a start tries no momentum once was added after
  the lattice that is held out had been replayed.
- On the lattice on which 0.9 harms, a smaller momentum still gains. The row `only harms` was therefore added after
  the recording. It leaves out the horizons 2 and 4, so that each momentum stands for four times its horizon.
"""

from __future__ import annotations

import argparse
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cache
from itertools import combinations
from math import log2
from statistics import fmean
from typing import Any

import numpy as np

from benchmarks import momentum_lattices
from benchmarks.report import publish, table
from benchmarks.tuning_replay import (
    BETA,
    CHANCE,
    LATE,
    NUM_TRIAL_SEEDS,
    ORDERS,
    PARTS,
    STARTS,
    TEST,
    THREE_KEYS,
    Lattice,
    Outcome,
    judge,
    load_lattices,
    run_search,
)
from fedsim.analysis.tuning import AT_CAP
from fedsim.scenario.tuning import count_allowed_runs
from fedsim.study.tuning.searches.careful import Careful
from fedsim.study.tuning.searches.closing import Closing
from fedsim.study.tuning.searches.search import Search
from fedsim.study.tuning.searches.space import Axis, Point, Scale, Space

ACCURACY, ERRORS, LOSS = "accuracy", "errors", "loss"
LETTER_CHANCE = 1 / 26
ONLY_HARMS = "only harms"
AUTO = Closing("auto", Careful())


@dataclass(frozen=True, eq=False)
class MomentumLattice(Lattice):
    """A lattice whose third key is the momentum. `losses` are laid out like `runs`."""

    losses: Mapping[tuple[int, ...], Any]
    untrained_loss: float

    def read(self, point: Point) -> Any:
        return self.runs.get(self._locate(point), np.full((len(ORDERS), 2), LETTER_CHANCE))

    def read_losses(self, point: Point) -> Any:
        return self.losses.get(self._locate(point), np.full((len(ORDERS), 2), self.untrained_loss))

    def _locate(self, point: Point) -> tuple[int, ...]:
        client, server, momentum, *_ = (*point, 0.0)
        return round(log2(client)), round(log2(server)), round(-log2(1 - momentum))


@cache
def load_momentum_lattices() -> dict[str, MomentumLattice]:
    lattices = {}
    for task, stored in np.load(momentum_lattices.RECORDS).items():
        values = np.where(stored < 0, np.nan, stored / np.reshape(momentum_lattices.UNITS, (2, 1, 1)))
        accuracies, losses = (
            dict(zip(momentum_lattices.POINTS, values[:, k, :, 1:].swapaxes(0, 1), strict=True)) for k in range(2)
        )
        method = momentum_lattices.TASKS[task][-1]
        lattices[task] = MomentumLattice(method, task, accuracies, losses, float(values[:, 1, 0, 0].mean()))
    lattices[ONLY_HARMS] = _skip_small_horizons(lattices[momentum_lattices.HARMS])
    return lattices


def _skip_small_horizons(lattice: MomentumLattice) -> MomentumLattice:
    def shift(runs: Mapping[tuple[int, ...], Any]) -> dict[tuple[int, ...], Any]:
        plain = {powers: one for powers, one in runs.items() if powers[2] == 0}
        return plain | {(client, server + 2, k - 2): one for (client, server, k), one in runs.items() if k > 2}

    return replace(lattice, runs=shift(lattice.runs), losses=shift(lattice.losses))


def read_scores(lattice: Any, point: Point, metric: str) -> Any:
    """Return a point's scores by seed and column, of which higher ones are better."""
    if metric == LOSS:
        return -lattice.read_losses(point)
    if metric == ERRORS:
        return -1000 * (1 - lattice.read(point))
    return lattice.read(point)


def get_scale(lattice: Any, metric: str) -> Scale:
    if metric == LOSS:
        return Scale(-lattice.untrained_loss, 0.0)
    chance = LETTER_CHANCE if isinstance(lattice, MomentumLattice) else CHANCE
    if metric == ERRORS:
        return Scale(-1000 * (1 - chance), 0.0)
    return Scale(chance, 1.0)


@cache
def find_best(lattice: Lattice, *, with_third_key: bool = True) -> float:
    runs = (runs for powers, runs in lattice.runs.items() if with_third_key or not any(powers[2:]))
    return float(max(np.nan_to_num(one[:, TEST]).mean() for one in runs))


@dataclass(frozen=True)
class Replay(Outcome):
    """One search. Its `accuracies` and its margin are in the unit of its metric."""

    runs: int
    ending: str


def replay(lattice: Lattice, search: Search, space: Space, metric: str, order: Sequence[int]) -> Replay:
    def read(runs: list[tuple[int, Point]]) -> list[float]:
        seen = order[:NUM_TRIAL_SEEDS]
        return [float(read_scores(lattice, point, metric)[seen[seed], LATE]) for seed, point in runs]

    scale = get_scale(lattice, metric)
    scores = run_search(search, space, count_allowed_runs("auto", len(space.axes)), scale, read)
    conclusion = search.conclude(space, scores, scale)
    choice = conclusion.choice
    return Replay(
        choice,
        margin=search.measure_margin(space, scores, choice, scale) or 0.0,
        loss=find_best(lattice) - np.nan_to_num(lattice.read(choice)[:, TEST]).mean(),
        accuracies=np.nan_to_num(
            read_scores(lattice, choice, metric)[order[NUM_TRIAL_SEEDS:], TEST], nan=scale.untrained
        ),
        runs=sum(map(len, scores.values())),
        ending=conclusion.ending,
    )


@dataclass(frozen=True)
class Figures:
    """The means of one search. `wide` is the share of margins above 1.5 points, if the metric is the accuracy."""

    runs: float
    loss: float
    capped: float
    wide: float
    false_verdicts: float


def measure(
    lattices: Sequence[Lattice],
    search: Search,
    third: Axis | None = None,
    metric: str = ACCURACY,
    orders: Sequence[Sequence[int]] = ORDERS,
) -> Figures:
    more = [] if third is None else [third]
    spaces = [Space([*(Axis((2.0**power,)) for power in start), *more]) for start in STARTS]
    groups = [[replay(one, search, space, metric, order) for space in spaces] for one in lattices for order in orders]
    replays = [one for group in groups for one in group]
    return Figures(
        runs=fmean(one.runs for one in replays),
        loss=100 * fmean(one.loss for one in replays),
        capped=fmean(one.ending == AT_CAP for one in replays),
        wide=fmean(one.margin > 0.015 for one in replays),
        false_verdicts=fmean(bool(judge(*pair)) for group in groups for pair in combinations(group, 2)),
    )


def format_figures(figures: Figures, metric: str) -> list[str]:
    wide = f"{figures.wide:.0%}" if metric == ACCURACY else ""
    return [
        f"{figures.runs:.1f}",
        f"{figures.loss:.2f}",
        f"{figures.capped:.0%}",
        wide,
        f"{figures.false_verdicts:.1%}",
    ]


def list_rows_of_rates(parts: Sequence[str] = PARTS) -> Iterator[list[str]]:
    for part in parts:
        lattices = [one for one in load_lattices() if one.part == part]
        third = BETA if part == THREE_KEYS else None
        for search, metric in (AUTO, ACCURACY), (AUTO, ERRORS), (Closing(), ACCURACY):
            figures = measure(lattices, search, third, metric)
            yield [part, f"`{search.name}`, by {metric}", *format_figures(figures, metric)]


def list_rows_of_momentum(tasks: Sequence[str] = (*momentum_lattices.TASKS, ONLY_HARMS)) -> Iterator[list[str]]:
    for task in tasks:
        lattice = load_momentum_lattices()[task]
        gain = 100 * (find_best(lattice) - find_best(lattice, with_third_key=False))
        name = f"{task} ({gain:.1f})"
        without = measure([lattice], AUTO)
        yield [name, "`careful`, no momentum", *format_figures(without, ACCURACY), ""]
        for search, start, metric in (
            (AUTO, 0.0, ACCURACY),
            (AUTO, 0.875, ACCURACY),
            (AUTO, 0.0, LOSS),
            (Closing(), 0.0, ACCURACY),
        ):
            figures = measure([lattice], search, Axis((start,), "momentum"), metric)
            lead = f"{without.loss - figures.loss:+.2f}"
            yield [name, f"`{search.name}` from {start:g}, by {metric}", *format_figures(figures, metric), lead]


def tabulate() -> str:
    header = ["Search", "Runs", "Loss", "At the cap", "Margin over 1.5", "False verdicts"]
    rates = table(["Lattices", *header], list(list_rows_of_rates()))
    momentum = table(["Momentum (its gain)", *header, "Points over no momentum"], list(list_rows_of_momentum()))
    return f"{rates}\n\n{momentum}"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--save", action="store_true", help="put the tables into benchmarks/results.md")
    options = parser.parse_args()
    publish("Automatic tuning", tabulate(), options.save)


if __name__ == "__main__":
    main()
