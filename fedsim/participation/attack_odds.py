"""The chance that a cohort has more attackers than a robust rule tolerates, before any training.

It is exact for uniform samples and for independent participation. Otherwise it is estimated from further seeds.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from functools import reduce
from typing import Any

import numpy as np
from scipy import stats

from fedsim.core import ParticipationProcess
from fedsim.core.attackers import Attackers
from fedsim.core.contracts import Ids, Vector
from fedsim.participation.client_selection import ClientSelection
from fedsim.participation.cohort_resampling import is_independent_bernoulli
from fedsim.participation.config import Participation
from fedsim.participation.processes.uniform import Uniform

# An estimate uses this many seeds, or fewer if they would draw more than so many clients and rounds.
MAX_SEEDS = 200
MAX_DRAWS = 2 * 10**7

NEGLIGIBLE = 1e-18
Event = Callable[[Ids, Ids], Any]
"""Marks cohorts, given their numbers of attackers and their sizes."""


@dataclass(frozen=True)
class CohortCounts:
    """Cohorts by their number of attackers and their size, each with a weight such as its probability."""

    attackers: Ids
    sizes: Ids
    weights: Vector

    def compute_chance(self, event: Event) -> float:
        """Return the share of the weight on the cohorts that the event marks."""
        return float(np.average(event(self.attackers, self.sizes), weights=self.weights))

    @property
    def attacker_share(self) -> float:
        """The attackers' share of all updates."""
        return float(self.weights @ self.attackers / max(float(self.weights @ self.sizes), NEGLIGIBLE))


def count_attackers(cohorts: Iterable[Ids], attackers: Attackers) -> CohortCounts:
    """Count the attackers in some cohorts."""
    counts = np.array([(attackers.mask[cohort].sum(), len(cohort)) for cohort in cohorts], np.int64).reshape(-1, 2)
    return CohortCounts(counts[:, 0], counts[:, 1], np.ones(len(counts)))


def compute_distribution(
    config: Participation, process: ParticipationProcess, attackers: Attackers
) -> CohortCounts | None:
    """Return the distribution of one cohort if the rounds are independent and it has a closed form."""
    total = process.num_clients
    count = int(attackers.mask.sum())
    if (size := _get_uniform_size(config, total)) is not None:
        drawn = np.arange(size + 1)
        present = np.full(size + 1, count) if attackers.are_always_present else drawn
        return CohortCounts(present, size - drawn + present, stats.hypergeom.pmf(drawn, total, count, size))
    if process.probabilities is None or not is_independent_bernoulli(config):
        return None
    false, honest = (_add_coins(process.probabilities[mask]) for mask in (attackers.mask, ~attackers.mask))
    false_counts, honest_counts = (grid.ravel() for grid in np.meshgrid(false[0], honest[0], indexing="ij"))
    return CohortCounts(false_counts, false_counts + honest_counts, np.outer(false[1], honest[1]).ravel())


def _get_uniform_size(config: Participation, num_clients: int) -> int | None:
    if config.modulate is not None:
        return None
    size = None
    if isinstance(config, Uniform):
        size = config.size
    elif config.kind == "full":
        size = num_clients
    if size is None or config.select is None:
        return size
    return min(size, config.select.count_places(size)) if isinstance(config.select, ClientSelection) else None


def _add_coins(probabilities: Vector) -> tuple[Ids, Vector]:
    """Return the values of a sum of independent coins, without the negligible ones, and their probabilities."""

    def add(total: tuple[int, Vector], coins: tuple[float, int]) -> tuple[int, Vector]:
        probability, count = coins
        own = [1 - probability, probability] if count == 1 else stats.binom.pmf(range(count + 1), count, probability)
        mass = np.convolve(total[1], own)
        first, last = np.flatnonzero(mass > NEGLIGIBLE)[[0, -1]]
        return total[0] + first, mass[first : last + 1]

    lowest, mass = reduce(add, zip(*np.unique(probabilities, return_counts=True), strict=True), (0, np.ones(1)))
    return lowest + np.arange(len(mass)), mass


def define_events(resolve_f: Callable[[int, int], int] | None) -> dict[str, Event]:
    """Return the events to report. `resolve_f` maps a cohort's size and its number of attackers to f."""
    events: dict[str, Event] = {"half": lambda attackers, sizes: (2 * attackers >= sizes) & (attackers > 0)}
    if resolve_f is not None:
        events["above_f"] = lambda attackers, sizes: attackers > np.vectorize(resolve_f, [int])(sizes, attackers)
    return events


def summarize_odds(
    events: Mapping[str, Event], observed: CohortCounts, exact: CohortCounts | None, samples: Iterable[CohortCounts]
) -> dict[str, Any]:
    """Return the chance of each event in one cohort and in any of the run's, beside what the run's own seed gives.

    `samples` holds the cohorts of other seeds. It is read only without the `exact` distribution.
    """
    rounds = len(observed.sizes)
    runs = [] if exact is not None else list(samples)
    numbers: dict[str, Any] = {"rounds": rounds, "seeds": len(runs), "update_share_observed": observed.attacker_share}
    numbers["update_share"] = _average(run.attacker_share for run in runs) if exact is None else exact.attacker_share
    for name, event in events.items():
        if exact is None:
            chances = [run.compute_chance(event) for run in runs]
            once = _average(chances)
            ever = _average(chance > 0 for chance in chances)
        else:
            once = exact.compute_chance(event)
            ever = 1 - (1 - once) ** rounds
        seen = int(np.sum(event(observed.attackers, observed.sizes)))
        numbers[name] = {"in_one_cohort": once, "in_some_cohort": ever, "observed_cohorts": seen}
    return numbers


def _average(values: Iterable[float]) -> float | None:
    listed = list(values)
    return float(np.mean(listed)) if listed else None


def count_affordable_seeds(num_clients: int, rounds: int) -> int:
    """Return the number of seeds for an estimate."""
    # A round of few clients costs as much as one of a thousand.
    return min(MAX_SEEDS, MAX_DRAWS // (max(num_clients, 1000) * rounds))
