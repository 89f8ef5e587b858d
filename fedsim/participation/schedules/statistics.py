"""Compute statistics of a participation process in a single pass over its rounds.

Memory grows with clients plus rounds, and the work per round grows with the number of participants.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field

import numpy as np
import numpy.typing as npt

from fedsim.core import ParticipationProcess
from fedsim.core.contracts import Vector
from fedsim.participation.client_selection import ClientSamplingProcess
from fedsim.participation.membership import Membership
from fedsim.participation.processes.bernoulli import BernoulliProcess
from fedsim.participation.processes.full import FullParticipationProcess
from fedsim.participation.processes.markov import MarkovProcess
from fedsim.participation.processes.uniform import UniformProcess

Counts = npt.NDArray[np.int64]
MAX_HEAT_MAP_ROWS = 240
MAX_HEAT_MAP_COLUMNS = 480


@dataclass(frozen=True, eq=False)
class ScheduleSummary:
    """Statistics of a participation process over R rounds and N clients, such as cohort sizes and absence times.

    Attributes
    ----------
    cohort_sizes : (R,) cohort sizes.
    participation_counts : (N,) the number of rounds in which each client took part.
    gap_histogram : (R + 1,) the histogram of rounds between consecutive participations; 1 means the very next round.
    mean_age, max_age : (R,) the mean and maximum over clients of the rounds since the last participation. A client
        that has not taken part by round r has age r.
    num_stays : how often a client took part in two consecutive rounds.
    num_departures : how often a client took part in one round, but not in the next.
    num_returns : how often a client took part in one round, but not in the previous one.
    heat_map : (bands, columns) the participation rate in each cell of a grid, for plotting. The grid has at most
        240 bands of consecutive clients and 480 columns of consecutive rounds.
    probabilities : (N,) the probabilities that the process reports, or None.
    empty_round_probability : P(empty round), if clients are independent or the cohort size is fixed; otherwise None.
    groups : for each named group, its size and its participants (R,) in each round. They sort the heat map.
    """

    cohort_sizes: Counts
    participation_counts: npt.NDArray[np.int32]
    gap_histogram: Counts
    mean_age: Vector
    max_age: Counts
    num_stays: int
    num_departures: int
    num_returns: int
    heat_map: Vector
    probabilities: Vector | None
    empty_round_probability: float | None
    groups: Mapping[str, tuple[int, Counts]] = field(default_factory=dict)

    @property
    def num_clients(self) -> int:
        """The total number of clients."""
        return len(self.participation_counts)

    @property
    def rounds(self) -> int:
        """The number of rounds that the statistics cover."""
        return len(self.cohort_sizes)

    @property
    def participation_rates(self) -> Vector:
        """The observed fraction of rounds in which each client took part."""
        return self.participation_counts / self.rounds

    @property
    def mean_participation_streak_rounds(self) -> float:
        """The mean number of consecutive rounds in which a client takes part, or NaN if no client ever left.

        Streaks that the first or the last round cuts short count with their observed lengths.
        """
        streaks = self.num_departures + int(self.cohort_sizes[-1])
        return int(self.cohort_sizes.sum()) / streaks if self.num_departures else float("nan")

    @property
    def mean_absence_streak_rounds(self) -> float:
        """The same for the rounds in which a client is absent, or NaN if no client ever returned."""
        away = self.num_clients - self.cohort_sizes
        return int(away.sum()) / (self.num_returns + int(away[-1])) if self.num_returns else float("nan")


def summarize_participation_process(
    process: ParticipationProcess,
    rounds: int,
    names: Sequence[str] = (),
    membership: Membership | None = None,
    on_round: Callable[[int, Counts], None] | None = None,
) -> ScheduleSummary:
    """Run a participation process through rounds 1..`rounds` and return its statistics.

    `on_round` receives each round and its cohort, so that other statistics need not draw them again.
    """
    clients = process.num_clients
    bands = min(clients, MAX_HEAT_MAP_ROWS)
    columns = min(rounds, MAX_HEAT_MAP_COLUMNS)
    sizes = np.zeros(rounds, np.int64)
    worst = np.zeros(rounds, np.int64)
    mean_age = np.zeros(rounds)
    gaps = np.zeros(rounds + 1, np.int64)
    taken = np.zeros(clients, np.int32)
    last = np.zeros(clients, np.int32)
    presence = np.zeros((bands, columns))
    membership = membership or Membership((0, clients))
    group_sizes = np.diff(membership.boundaries).tolist()
    by_group = np.zeros((len(group_sizes), rounds), np.int64)
    places = None if membership.order is None else np.argsort(membership.order)
    stayed = 0
    sum_last = 0
    oldest = 0
    oldest_left = clients
    for round in range(1, rounds + 1):
        cohort = process.cohort(round)
        if on_round is not None:
            on_round(round, cohort)
        before = last[cohort]
        since = round - before[before > 0]  # 0 marks a first participation, which has no gap
        if since.size:
            gaps[: since.max() + 1] += np.bincount(since)
        stayed += int(np.count_nonzero(since == 1))
        sum_last += round * len(cohort) - int(before.sum(dtype=np.int64))
        # The oldest last round only grows. Count the clients that have it, and search again when none is left.
        oldest_left -= int(np.count_nonzero(before == oldest))
        taken[cohort] += 1
        last[cohort] = round
        if oldest_left == 0:
            oldest = int(last.min())
            oldest_left = int(np.count_nonzero(last == oldest))
        sizes[round - 1] = len(cohort)
        mean_age[round - 1] = round - sum_last / clients
        worst[round - 1] = round - oldest
        by_group[:, round - 1] = membership.count_members(cohort)
        rows = cohort if places is None else places[cohort]
        presence[:, (round - 1) * columns // rounds] += np.bincount(rows * bands // clients, minlength=bands)
    presence /= np.outer(_compute_bin_sizes(clients, bands), _compute_bin_sizes(rounds, columns))
    return ScheduleSummary(
        cohort_sizes=sizes,
        groups={name: (group_sizes[k], by_group[k]) for k, name in enumerate(names)},
        participation_counts=taken,
        gap_histogram=gaps,
        mean_age=mean_age,
        max_age=worst,
        num_stays=stayed,
        num_departures=int(sizes[:-1].sum()) - stayed,
        num_returns=int(sizes[1:].sum()) - stayed,
        heat_map=presence,
        probabilities=process.probabilities,
        empty_round_probability=_compute_empty_round_probability(process),
    )


def correlate_labels_with_participation(rates: Vector, label_counts: Counts) -> Vector:
    """For each class, correlate how often the clients take part with the share of that class in their data.

    Clients without examples are left out. The result is NaN where the rates or the shares do not vary.
    """
    # The counts may be a sparse array, so only those above zero are read.
    totals = label_counts.sum(axis=1)
    count = np.count_nonzero(totals)
    classes = label_counts.shape[1]
    clients, labels = label_counts.nonzero()
    shares = np.ravel(label_counts[clients, labels]) / totals[clients]
    means = np.bincount(labels, shares, classes) / count
    zeros = count - np.bincount(labels, minlength=classes)
    squares = np.bincount(labels, (shares - means[labels]) ** 2, classes) + zeros * means**2
    rates = rates - rates[totals > 0].mean()
    products = np.bincount(labels, rates[clients] * shares, classes)
    scale = np.sqrt((rates[totals > 0] ** 2).sum() * squares)
    correlations: Vector = np.divide(products, scale, out=np.full(classes, np.nan), where=scale > 1e-9)
    return correlations


def _compute_bin_sizes(total: int, parts: int) -> Vector:
    """Return the bin sizes when `total` rounds or clients are divided into `parts` nearly equal bins."""
    # Item k is in bin k * parts // total.
    edges = -(-np.arange(parts + 1) * total // parts)
    return np.diff(edges).astype(np.float64)


def _compute_empty_round_probability(process: ParticipationProcess) -> float | None:
    if isinstance(process, ClientSamplingProcess):
        return _compute_empty_round_probability(process.inner)  # the sample is empty only if no client is available
    if isinstance(process, FullParticipationProcess | UniformProcess):
        return 0.0
    if isinstance(process, BernoulliProcess | MarkovProcess):
        with np.errstate(divide="ignore"):
            return float(np.exp(np.log1p(-process.probabilities).sum()))
    return None
