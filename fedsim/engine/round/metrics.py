"""Compute the metrics of a round and the per-client totals of a run.

Nothing here draws random numbers or affects training.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from math import isnan, sqrt
from typing import Any

import numpy as np
import numpy.typing as npt

from fedsim.clients.update_validation import METRIC_COUNT_PREFIX, METRIC_SUM_PREFIX, NO_EXAMPLES
from fedsim.core import Cohort, Diagnostics, Failure, Population, Reply, Strategy
from fedsim.core.column_blocks import start_dot
from fedsim.core.contracts import CUTOFF, WEIGHT, Ids, Parameters, Vector
from fedsim.core.gpu_arrays import download
from fedsim.core.rng import Mask
from fedsim.core.update_age import compute_update_ages, read_max_update_age
from fedsim.participation.message_account import MessageHistory
from fedsim.participation.simulator import RoundAttendance
from fedsim.server.base import RoundResult
from fedsim.server.influence import add_influence, store_work
from fedsim.server.update_variance import (
    measure_update_variance,
    square_mean_update,
)

Arrays = dict[str, npt.NDArray[Any]]
CRASH_KINDS = ("raised", "non-finite", "shape", "timeout", "crash", "host", NO_EXAMPLES)
"""The kinds of client failure that count in `num_crashed`. The other kinds are lost messages."""


def compute_participation_metrics(
    cohort: Cohort, failures: Sequence[Failure], attendance: RoundAttendance
) -> dict[str, float]:
    """Return a round's metrics that count clients: how many were selected, took part, failed or were late."""
    crashed = sum(failure.kind in CRASH_KINDS for failure in failures)
    values = {
        "cohort_size": float(len(cohort)),
        "empty_round": float(len(cohort) == 0),
        "num_invited": float(len(attendance.scheduled)),
        "num_crashed": float(crashed),
        "num_lost": float(len(failures) - crashed),
    }
    if attendance.available is not None:
        values["num_available"] = float(len(attendance.available))
    if attendance.dropped_out is not None:
        values["num_dropped_out"] = float(len(attendance.dropped_out))
    if attendance.arrivals is not None:
        values["num_late"] = float(len(attendance.arrivals.late))
        values["num_surplus"] = float(len(attendance.arrivals.surplus))
    return values


def compute_round_metrics(
    outcome: RoundResult,
    totals: RunTotals,
    traffic: Mapping[str, float],
    attendance: RoundAttendance,
    rule: Strategy,
    population: Population,
    params: Parameters,
) -> dict[str, float]:
    """Return the metrics of one training round."""
    statistics = outcome.cohort.statistics
    clients = statistics.get("clients", 0.0)
    params_square, update_square, mean_square = download(
        # In float32, the squares overflow long before the parameters do.
        start_dot(params, params, lambda block: block.astype(np.float64)),
        0.0 if outcome.update is None else start_dot(outcome.update, outcome.update),
        square_mean_update(outcome, clients) if clients and outcome.cohort_sum is not None else 0.0,
    )
    values = {
        **compute_participation_metrics(outcome.cohort, outcome.failures, attendance),
        "params_norm": sqrt(params_square),
        "update_norm": sqrt(update_square),
    }
    if outcome.coefficients is not None:  # Only a rule that is linear in the clients' updates has coefficients.
        values["objective_tv"] = totals.compute_client_weight_tv_distance(population.weights)
    for report in outcome.reports.values():
        values |= report.to_metrics()
    if clients:
        if not isnan(statistics["loss"]):  # Custom client code may not report a loss.
            values["train_loss"] = statistics["loss"] / clients
        values |= average_custom_metrics(statistics)
        if outcome.cohort_sum is not None:
            values["update_variance"] = measure_update_variance(outcome, clients, float(mean_square))
    values |= traffic
    values["messages"] = 2.0 * len(outcome.replies)  # One task and one reply per node.
    # The model is sent once per node, regardless of how many of its clients train.
    values["wire_bytes"] = float(count_reply_bytes(outcome.replies) + len(outcome.replies) * params.nbytes)
    if attendance.arrivals is not None:
        values["virtual_s"] = totals.virtual_s
    if outcome.cohort.delays is not None and len(outcome.cohort):
        values["staleness_mean"] = float(outcome.cohort.delays.mean())
        values["staleness_max"] = float(outcome.cohort.delays.max())
    if totals.staleness is not None:
        values["client_updates"] = float(totals.staleness.sum())
    if rule.stores_updates:
        ages = totals.compute_stored_update_ages(outcome.cohort.round, read_max_update_age(rule))
        values["memory_age_mean"] = float(ages.mean()) if len(ages) else 0.0
        values["memory_age_max"] = float(ages.max(initial=0))
    values |= outcome.diagnostics.values
    if WEIGHT in outcome.diagnostics.vectors:
        values |= measure_estimated_client_weight_error(outcome.diagnostics, population)
    return values


def average_custom_metrics(statistics: Mapping[str, float]) -> dict[str, float]:
    """Return the metrics that custom client code reports, each averaged over the clients that report it.

    >>> average_custom_metrics({f"{METRIC_SUM_PREFIX}accuracy": 1.5, f"{METRIC_COUNT_PREFIX}accuracy": 2.0})
    {'client.accuracy': 0.75}
    """
    names = [name.removeprefix(METRIC_SUM_PREFIX) for name in statistics if name.startswith(METRIC_SUM_PREFIX)]
    return {
        f"client.{name}": statistics[f"{METRIC_SUM_PREFIX}{name}"] / statistics[f"{METRIC_COUNT_PREFIX}{name}"]
        for name in names
    }


def count_reply_bytes(replies: Iterable[Reply]) -> int:
    """Return the bytes of the arrays, such as summed client updates, that the nodes sent to the server."""
    return sum(
        reply.added_bytes + sum(part.nbytes for part in (*reply.sums.values(), reply.clients)) for reply in replies
    )


def measure_estimated_client_weight_error(diagnostics: Diagnostics, population: Population) -> dict[str, float]:
    """Return the bias and variance of a strategy's estimates of the clients' inverse participation probabilities.

    The result is empty if the true probabilities are unknown.
    """
    if population.probabilities is None:
        return {}
    relative = (diagnostics.vectors[WEIGHT] * population.probabilities)[population.training_clients]
    return {
        "weight_bias": float(relative.mean() - 1.0),
        "weight_variance": float(((relative - relative.mean()) ** 2).mean()),
    }


@dataclass(frozen=True)
class InverseProbabilityTotals:
    """Accumulates statistics of the client weights of a strategy that estimates 1/p_i, such as FedAU.

    Attributes
    ----------
    rounds : the number of rounds so far.
    total, square : (N,) the sum of each client's weights over these rounds, and the sum of their squares.
    cutoffs : (N,) how often each client's weight was capped.
    """

    rounds: int
    total: Vector
    square: Vector
    cutoffs: Ids

    def add_round(self, weight: Vector, cutoff: npt.NDArray[np.bool_]) -> InverseProbabilityTotals:
        """Return the running sums of the clients' estimated aggregation weights 1/p_i, with one more round added.

        `weight` holds each client's estimate in that round, and `cutoff` whether the estimate hit its upper limit.
        """
        return InverseProbabilityTotals(
            self.rounds + 1, self.total + weight, self.square + weight**2, self.cutoffs + cutoff
        )

    def build_per_client_metrics(self, probabilities: Vector | None) -> Arrays:
        """Summarize, for each client, a strategy's estimates of its aggregation weight 1/p_i over the rounds.

        The metrics are the mean, the variance, how often the estimate was capped and, if p_i is known, the bias.
        """
        count = max(1, self.rounds)
        mean = self.total / count
        vectors: Arrays = {
            "weight_mean": mean,
            "weight_variance": np.maximum(0.0, self.square / count - mean**2),  # Rounding can make it negative.
            "cutoff_hits": self.cutoffs,
        }
        if probabilities is None:
            return vectors
        # A held-out client has no estimate, which shows as a weight of 0.
        return vectors | {"weight_bias": np.where((mean > 0) | (self.rounds == 0), mean - 1.0 / probabilities, 0.0)}


@dataclass(frozen=True)
class RunTotals:
    """The statistics that accumulate over the rounds of a run, such as the traffic and each client's total weight.

    Attributes
    ----------
    last_seen : (N,) the last round in which each client took part; 0 means never.
    effective_weights : (N,) each client's influence so far; see `fedsim.server.influence`. It shows which objective the
        run really optimized.
    virtual_s, traffic_bytes : the simulated time, and the bytes sent between server and clients.
    weights : the running sums of the estimated client weights 1/p_i, if the strategy estimates them; otherwise None.
    unfetched_base_rank, has_uploaded, download_changes : the fields of the run's `MessageHistory`.
    staleness : with an asynchronous server, the number of aggregated updates with staleness 0, 1, 2 and so on.
    counts : the sums of some metrics over the rounds, by name.
    stored_work : (N,) the work in each client's last update, or None if all updates have the same.
    """

    last_seen: npt.NDArray[np.int64]
    effective_weights: Vector
    virtual_s: float = 0.0
    traffic_bytes: float = 0.0
    weights: InverseProbabilityTotals | None = None
    unfetched_base_rank: Ids | None = None
    staleness: Ids | None = None
    has_uploaded: Mask | None = None
    download_changes: Ids | None = None
    counts: Mapping[str, float] | None = None
    stored_work: Vector | None = None

    @staticmethod
    def create_before_first_round(num_clients: int, diagnostics: Diagnostics) -> RunTotals:
        """Return a run's cumulative statistics, such as traffic and client weights, as they are before round 1.

        `diagnostics` holds the metrics that the aggregation rule reports. If they include estimated client weights, as
        FedAU's do, these weights are accumulated too.
        """
        zeros = np.zeros(num_clients)
        counts = np.zeros(num_clients, np.int64)
        return RunTotals(
            counts,
            zeros,
            weights=InverseProbabilityTotals(0, zeros, zeros, counts) if WEIGHT in diagnostics.vectors else None,
        )

    @property
    def message_history(self) -> MessageHistory:
        """What the rounds so far change about the sizes of later messages."""
        # Checkpoints of release 0.3 do not say who has uploaded.
        has_uploaded = self.last_seen > 0 if self.has_uploaded is None else self.has_uploaded
        return MessageHistory(has_uploaded, self.unfetched_base_rank, self.download_changes)

    def add_round(
        self,
        outcome: RoundResult,
        attendance: RoundAttendance,
        traffic: Mapping[str, float],
        history: MessageHistory,
        work: Vector | None = None,
    ) -> RunTotals:
        """Return these totals with one more round. `traffic` holds its bytes, and `history` already includes it.

        `work` is that of each participant, or None if all updates have the same.
        """
        cohort = outcome.cohort
        effective_weights = self.effective_weights
        if outcome.coefficients is not None:
            effective_weights = add_influence(
                effective_weights, outcome.coefficients, cohort.clients, work, self.last_seen, self.stored_work
            )
        last_seen = self.last_seen.copy()
        last_seen[cohort.clients] = cohort.round
        weights = self.weights
        diagnostics = outcome.diagnostics.vectors
        if weights is not None:
            weights = weights.add_round(diagnostics[WEIGHT], diagnostics.get(CUTOFF, np.zeros(len(last_seen), bool)))
        staleness = self.staleness
        if cohort.delays is not None:
            before = np.zeros(0, np.int64) if staleness is None else staleness
            staleness = np.bincount(cohort.delays, minlength=len(before))
            staleness[: len(before)] += before
        return RunTotals(
            last_seen,
            effective_weights,
            self.virtual_s + (attendance.arrivals.seconds if attendance.arrivals else 0.0),
            self.traffic_bytes + sum(traffic.values()),
            weights,
            history.missed_rank,
            staleness,
            history.has_uploaded,
            history.download_changes,
            self.counts,
            store_work(self.stored_work, cohort.clients, work, len(last_seen)),
        )

    def compute_stored_update_ages(self, round: int, max_age: int | None = None) -> npt.NDArray[np.int64]:
        """Return the age, in rounds, of each client's stored update. Clients without one are left out."""
        return compute_update_ages(self.last_seen, round, max_age)

    def compute_client_weight_tv_distance(self, target: Vector) -> float:
        """Return the total variation distance between the clients' actual and intended weights in the objective.

        A distance of 0 means that uneven participation and work have not biased the objective.
        """
        total_weight = self.effective_weights.sum()
        if total_weight <= 0:
            return 0.0
        # In place, since this runs over all clients in every round.
        difference = self.effective_weights / total_weight
        difference -= target
        return float(0.5 * np.abs(difference, out=difference).sum())

    def build_per_client_metrics(self, rule: Strategy, population: Population, round: int) -> Arrays:
        """Return a run's array-valued metrics, such as each client's effective weight and a staleness histogram."""
        total_weight = self.effective_weights.sum()
        vectors: Arrays = {
            "effective_weight": self.effective_weights / total_weight if total_weight > 0 else self.effective_weights
        }
        if rule.stores_updates:
            ages = self.compute_stored_update_ages(round, read_max_update_age(rule))
            vectors["memory_age_histogram"] = np.bincount(ages)
        if self.staleness is not None:
            vectors["staleness_histogram"] = self.staleness
        return vectors | (
            self.weights.build_per_client_metrics(population.probabilities) if self.weights is not None else {}
        )
