"""Replay the searches of `tune` on lattices of short, noisy runs, from starts that are far off.

    python -m benchmarks.noisy_lattices [--record]

The protocol of each lattice was fixed before it was recorded:

- The scenarios are those of `benchmarks.tuning`, and an MLP on the README's data. `HELD_OUT` names those that play no
  part in developing a search. Each has three further lattices, with the fresh seeds 8 to 31, which were added when
  the results of seeds 0 to 7 were known.
- A lattice has both rates at factors of 2, and eight seeds. `--record` adds the runs that a search asks for, so the
  lattice has no edge. It continues after an interruption.
- A search has 24 runs, and takes the seeds in one of 24 orders. Its choice is judged by the last test accuracy on the
  order's last three seeds, which it has not seen. A run that diverged counts as 0.
- The good start has the default server rate, and the client rate that validates best there on all seeds, or the
  README's. The bad starts have 64 times less or more. On the costly MLP, they get only the first six orders.
- `benchmarks.lattice` trains the runs. Each holds out a validation set, and each seed splits off its own test set.
- A choice ends at chance if it is at most five points above the untrained model.
- The race's thresholds come from the development scenarios alone. The searches of a row share their seeds, so they are
  not independent.

On runs of 20 or 100 rounds with fresh seeds, the race ends over three points below a good start in 3.1% of its
searches, and the pattern search in 14.8%. From a rate 64 times too small and too large, the shares are 16.4% and 18.7%
for the race, and 24.4% and 21.0% for the pattern search.
"""

from __future__ import annotations

import argparse
from collections import defaultdict
from collections.abc import Iterable, Sequence
from contextlib import nullcontext, suppress
from dataclasses import dataclass
from functools import cached_property
from io import BytesIO
from itertools import product
from math import log2
from pathlib import Path
from statistics import fmean
from typing import Any

import numpy as np
import torch

from benchmarks.lattice import train_lattice
from benchmarks.report import table
from benchmarks.tuning import BUDGET, CLIENT_POWERS, COMMON, MLP, SCENARIOS
from benchmarks.tuning_replay import run_search
from fedsim.clients.reproducible_numerics import set_reproducible_numerics
from fedsim.scenario import from_dict
from fedsim.study.tuning.searches.search import load_search
from fedsim.study.tuning.searches.space import Axis, Point, Scale, Space
from fedsim.system.files import atomic_write

RECORDS = Path(__file__).with_name("tuning_lattices.npz")
HELD_OUT = ("linear, cyclic", "MLP, unequal", "MLP, momentum")
README = "MLP, the README's data"
RARE = {"law": "label_dirichlet", "alpha": 0.1, "mean": 0.1, "min": 0.02}
README_CHANGES = MLP | {
    "rounds": 100,
    "data": {"dataset": "digits", "clients": 100, "partition": {"kind": "dirichlet", "alpha": 0.1}},
    "client": {"local_steps": 5, "batch_size": 16, "lr": 0.2},
    "participation": {"kind": "bernoulli", "probabilities": RARE},
    "evaluate": {"every": 10},
}
ALL_SCENARIOS = SCENARIOS | {README: (README_CHANGES, ("fedavg", "fedvarp", "fedstale", "fedau"))}
SEEDS = range(8)
PARTS = FRESH, KNOWN, DEVELOPMENT = "held out, fresh seeds", "held out", "development"
ORDERS = [[(first + stride * k) % 8 for k in SEEDS] for first in SEEDS for stride in (1, 3, 7)]
UNTRAINED, LAST, LATE, TEST = range(4)
Powers = tuple[int, int]


class NotRecordedError(Exception):
    """A search has asked for a run that the lattice lacks."""


class Lattice:
    """The runs of one method in one scenario. A stored row is a seed, two powers of 2 and accuracies per mille.

    Seeds are counted from `first_seed`.
    """

    def __init__(self, name: str, method: str, stored: dict[str, Any], first_seed: int = 0) -> None:
        self.name = name
        self.method = method
        self.first_seed = first_seed
        self.key = f"{name}: {method}"
        self.part = KNOWN if name in HELD_OUT else DEVELOPMENT
        if first_seed:
            self.key += f", from seed {first_seed}"
            self.part = FRESH
        self.stored = stored
        self.runs = {tuple(row[:3]): row[3:] for row in stored.get(self.key, np.zeros((7, 0))).T.tolist()}
        self.wanted: dict[int, set[Powers]] = defaultdict(set)

    def read(self, runs: Iterable[tuple[int, Point]], column: int) -> list[float]:
        """Return accuracies by seed and point. A point's rates are multiples of the lattice's origin."""
        keys = [(seed, round(log2(point[0])), round(log2(point[1]))) for seed, point in runs]
        missing = [key for key in keys if key not in self.runs]
        for seed, client, server in missing:
            self.wanted[seed].add((client, server))
        if missing:
            raise NotRecordedError(f"{self.key} lacks runs; add --record")
        return [self.runs[key][column] / 1000 if self.runs[key][column] >= 0 else np.nan for key in keys]

    def average(self, point: Point, seeds: Sequence[int], column: int) -> float:
        return 100 * float(np.nan_to_num(self.read(product(seeds, [point]), column)).mean())

    @cached_property
    def good_power(self) -> int:
        if self.name == README:
            return 0
        return max(self._client_powers, key=lambda power: self.average((2.0**power, 1), SEEDS, LAST))

    @property
    def _client_powers(self) -> range:
        return CLIENT_POWERS["mlp" if self.name.startswith("MLP") else "linear"]

    def record(self, seed: int, powers: Iterable[Powers]) -> None:
        new = sorted(pair for pair in powers if (seed, *pair) not in self.runs)
        if not new:
            return
        strategy = {"name": self.method}
        if (self.name, self.method) == (README, "fedstale"):
            strategy["probabilities"] = "estimated"
        changes = {"strategy": strategy, "seed": self.first_seed + seed}
        scenario = from_dict(COMMON | ALL_SCENARIOS[self.name][0] | changes)
        origin = scenario.client.lr if self.name == README else 1.0
        rates = [(origin * 2.0**client, scenario.strategy.server_lr * 2.0**server) for client, server in new]
        rows = np.nan_to_num(np.rint(1000 * train_lattice(scenario, rates)), nan=-1)
        self.runs |= {(seed, *pair): row for pair, row in zip(new, rows.tolist(), strict=True)}
        self.stored[self.key] = np.array([[*key, *row] for key, row in sorted(self.runs.items())], np.int16).T.copy()
        file = BytesIO()
        np.savez_compressed(file, **self.stored)
        atomic_write(RECORDS, file.getvalue())

    def record_center(self) -> None:
        """Record the runs around the good start together, which is cheaper than on demand."""
        near = range(-4, 5)
        if self.name == README:
            powers = [pair for pair in product(near, near) if -2 <= sum(pair) <= 3]
        else:
            for seed in SEEDS:
                self.record(seed, product(self._client_powers, [0]))
            good = self.good_power
            powers = list(product(range(good - 8, good + 9), near))
        for seed in SEEDS:
            self.record(seed, powers)


def load_lattices() -> list[Lattice]:
    stored = dict(np.load(RECORDS)) if RECORDS.exists() else {}
    return [
        Lattice(name, method, stored, first_seed)
        for name, (_, methods) in ALL_SCENARIOS.items()
        for method in methods
        for first_seed in ((0, 8, 16, 24) if name in HELD_OUT else (0,))
    ]


@dataclass(frozen=True)
class Outcome:
    """One search. `offset` is its start's power of 2, and `gain` its points above the good start."""

    part: str
    search: str
    offset: int
    gain: float
    is_at_chance: bool


def replay(lattice: Lattice, search: str, offset: int, order: Sequence[int]) -> Outcome:
    good = 2.0**lattice.good_power, 1.0
    space = Space([Axis((good[0] * 2.0**offset,)), Axis((1.0,))])
    seen, unseen = order[:5], order[5:]
    scale = Scale(lattice.read([(seen[0], good)], UNTRAINED)[0], 1.0)
    tuner = load_search(search)
    column = LATE if tuner.late_evaluations > 1 else LAST
    scores = run_search(tuner, space, BUDGET, scale, lambda runs: lattice.read(((seen[k], p) for k, p in runs), column))
    choice = tuner.conclude(space, scores, scale).choice
    accuracy = lattice.average(choice, unseen, TEST)
    gain = accuracy - lattice.average(good, unseen, TEST)
    return Outcome(lattice.part, search, offset, gain, accuracy <= lattice.average(good, unseen, UNTRAINED) + 5)


def replay_all(lattice: Lattice, *, record: bool = False) -> list[Outcome]:
    """Replay every search on a lattice. With `record`, train what they lack, until all of them finish."""
    pending = [
        (search, offset, order)
        for search, offset in product(("race", "pattern"), (0, -6, 6))
        for order in (ORDERS[:6] if offset and lattice.name == README else ORDERS)
    ]
    if record:
        lattice.record_center()
    outcomes = []
    while pending:
        for task in pending.copy():
            with suppress(NotRecordedError) if record else nullcontext():
                outcomes.append(replay(lattice, *task))
                pending.remove(task)
        # Seeds with few requests wait, because runs are cheaper in large batches.
        most = max(map(len, lattice.wanted.values()), default=0)
        for seed in [seed for seed, powers in lattice.wanted.items() if 2 * len(powers) > most]:
            lattice.record(seed, lattice.wanted.pop(seed))
    return outcomes


def tabulate(outcomes: Sequence[Outcome]) -> str:
    rows = []
    for name, (start, offset) in product(PARTS, {"good": 0, "64 times less": -6, "64 times more": 6}.items()):
        part = [one for one in outcomes if one.part == name and one.offset == offset]
        if part:
            both = [[one for one in part if one.search == search] for search in ("race", "pattern")]
            means = " / ".join(f"{fmean(one.gain for one in own):+.1f}" for own in both)
            harmed = " / ".join(f"{fmean(one.gain < -3 for one in own):.1%}" for own in both)
            lost = " / ".join(str(sum(one.is_at_chance for one in own)) for own in both)
            rows.append([name, start, str(len(both[0])), means, harmed, lost])
    header = ["Scenarios", "Start", "Searches", "Points above the good start", "Over 3 points below it", "At chance"]
    return f"{table(header, rows)}\n\nEach cell gives the race, and then the pattern search."


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--record", action="store_true", help="train the runs that the lattices lack")
    options = parser.parse_args()
    set_reproducible_numerics()
    torch.set_flush_denormal(True)
    outcomes = [one for lattice in load_lattices() for one in replay_all(lattice, record=options.record)]
    print(tabulate(outcomes))


if __name__ == "__main__":
    main()
