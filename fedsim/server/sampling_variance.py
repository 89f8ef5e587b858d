"""Estimate the variance of the rule's update over cohorts, E||v - E v||^2, from one round's participants.

S is the cohort, m its size, and p_i the probability that client i takes part. Client i adds u_i = c_i z_i to the
update, where z_i is its delta less any multiple of its stored update. `fedsim.core.update_form` finds these terms.

    fixed c_i       sum_S (1 - p_i - g) ||u_i||^2 + g ||sum_S u_i||^2
    weighted mean   (m - 1) / m sum_S (1 - p_i) (c_i / (1 - h_i))^2 ||z_i - z||^2
                    with h_i = c_i / sum_S c_j and z = sum_S h_i z_i
    selected        sum_S a_i ||u_i||^2 - k sum_(i != j) a_i a_j u_i . u_j,      a_i = 1 - p_i

The first is the estimator of Horvitz and Thompson, and unbiased. Its g is 1 - p_i p_j / P(i and j take part): 0 for
independent clients, and -(1 - n/N) / (n - 1) if n of N are drawn uniformly, even if some of those then fail. The second
is the jackknife. It is unbiased for equal weights and uniform cohorts, and nearly so otherwise. The third is for fixed
c_i if the server limits the cohort's size, but g is unknown. Its k makes the estimate right for clients that agree,
whose update varies only with m: k = (sum_S a_i - Var m) / sum_(i != j) a_i a_j, with Var m from the rounds so far.

The `SamplingDesign` gives the p_i and g. If it has groups, `fedsim.server.stratified_variance` adds their terms.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace
from sys import float_info
from typing import Any, ClassVar

import numpy as np

from fedsim.core import Population
from fedsim.core.aggregation_requests import CORRECTION_PREFIX, SquaredNorms
from fedsim.core.column_blocks import compute_dot, start_dot
from fedsim.core.contracts import Ids, LinearSum, Vector
from fedsim.core.gpu_arrays import download
from fedsim.core.update_form import UpdateForm, UpdateTerms, are_close, find_update_terms
from fedsim.metrics.measured.sampling import SAMPLING_VARIANCE
from fedsim.participation.sampling_design import (
    SamplingDesign,
)
from fedsim.server.base import ServerState
from fedsim.server.steps import AggregationStep, ServerRound
from fedsim.server.stratified_variance import DrawnStratum, list_drawn_strata

SQUARES, TOTAL, TILTED = (f"{SAMPLING_VARIANCE} {part}" for part in ("squares", "total", "tilted"))
TILTED_SQUARES = f"{TILTED} squares"
SIZES = f"{SAMPLING_VARIANCE} sizes"
UNCOUNTED = "uncounted rounds"


@dataclass(frozen=True)
class VarianceReport:
    """One round's estimate."""

    value: float
    patch_rank: ClassVar[int] = 0

    def to_metrics(self) -> dict[str, float]:
        return {SAMPLING_VARIANCE: self.value}

    def __add__(self, other: VarianceReport) -> VarianceReport:
        return VarianceReport(self.value + other.value)


@dataclass(frozen=True)
class _Asked:
    """The invited clients' terms. `absence` weights their squares, and `tilt` is that times c_i if all share it."""

    terms: UpdateTerms
    absence: Vector
    leverage: Vector | None = None
    strata: tuple[DrawnStratum, ...] = ()
    tilt: float | None = None


@dataclass(frozen=True, eq=False)
class EstimateSamplingVariance(AggregationStep):
    """Report `sampling_variance`. This step must follow those that change the rule's requests.

    Attributes
    ----------
    form : the form of the rule's update.
    design : how cohorts are drawn. Without its p_i, the step uses each client's share of the earlier rounds.
    assumption : what the estimate assumes about participation, for the run's summary.
    find_chances : maps a round and clients to their chances of meeting the deadline, which multiply the p_i.
    """

    form: UpdateForm
    design: SamplingDesign
    assumption: str = ""
    find_chances: Callable[[int, Ids], Vector] | None = None

    @property
    def is_selected(self) -> bool:
        """Whether the third estimate applies."""
        return self.design.limit is not None

    @property
    def pairs(self) -> float:
        """The g that all pairs of clients share."""
        return 0.0 if self.design.common_stratum is None else self.design.common_stratum.pairs

    def start(self, state: ServerState, population: Population) -> ServerState:
        """Begin to count each client's rounds, if its probability is unknown."""
        if self.is_selected:
            state = _store(state, SIZES, np.zeros(3, np.int64))
        if self.design.probabilities is not None:
            return state
        return _store(state, SAMPLING_VARIANCE, np.zeros(population.num_clients, np.int64))

    def after_ask(self, round: ServerRound) -> None:
        """Request the squared norms, and those sums that the rule's own do not give."""
        if len(round.invited) < (2 if self.form == "mean" else 1):
            return
        terms = _find_terms(round)
        if terms is None:
            return
        asked = self._weigh_clients(round, terms)
        absence = asked.absence
        if absence.any():
            pairs = self.pairs if self.form == "fixed" else 0.0
            round.step_requests[SQUARES] = SquaredNorms(*_scale(terms.participants, np.sqrt(absence - pairs)))
            if (pairs or self.form == "mean") and _find_source(round, terms) is None:
                round.step_requests[TOTAL] = terms.participants
            if self.form == "mean":
                tilts = absence * terms.participants.fresh
                if tilts.min() == tilts.max():
                    asked = replace(asked, tilt=float(tilts[0]))
                else:
                    round.step_requests[TILTED] = LinearSum(*_scale(terms.participants, tilts))
            if self.is_selected:
                round.step_requests[TILTED] = LinearSum(*_scale(terms.participants, absence))
                round.step_requests[TILTED_SQUARES] = SquaredNorms(*_scale(terms.participants, absence))
            for drawn in asked.strata:
                for name, factors in drawn.list_sums():
                    round.step_requests[name] = LinearSum(*_scale(terms.participants, factors))
        round.notes[SAMPLING_VARIANCE] = asked

    def _weigh_clients(self, round: ServerRound, terms: UpdateTerms) -> _Asked:
        c = terms.participants.fresh
        p = self._get_probabilities(round)
        is_mean = self.form == "mean"
        leverage = _compute_leverage(c) if is_mean else None
        absence = 1.0 - p if leverage is None else (1.0 - p) * leverage
        if not self.design.strata or self.design.common_stratum is not None:
            return _Asked(terms, absence, leverage)
        strata = tuple(list_drawn_strata(self.design, round.invited.clients, c, is_mean=is_mean))
        for drawn in strata:
            if is_mean:
                failure = np.maximum(drawn.stratum.size / drawn.stratum.num_clients - p, 0.0)
                own = drawn.weights + (failure if leverage is None else failure * leverage)
            else:
                own = absence - drawn.stratum.pairs
            absence = np.where(drawn.is_member, own, absence)
        return _Asked(terms, absence, leverage, strata)

    def after_rule(self, round: ServerRound) -> None:
        """Report the estimate, and count the participants."""
        if self.is_selected:
            moments = (round.state.steps or {}).get(SIZES, 0) + len(round.cohort) ** np.arange(3)
            round.state = _store(round.state, SIZES, moments)
        value = self._estimate(round)
        if value is not None:
            round.reports[SAMPLING_VARIANCE] = VarianceReport(value)
        if self.design.probabilities is None:
            counts = _get_counts(round.state).copy()
            counts[round.cohort.clients] += 1
            round.state = _store(round.state, SAMPLING_VARIANCE, counts)

    def _get_probabilities(self, round: ServerRound) -> Vector:
        invited = round.invited
        if self.design.probabilities is not None:
            known: Vector = self.design.probabilities[invited.clients]
            if self.find_chances is not None:
                known = known * self.find_chances(round.number, invited.clients)
            return known if invited.draw is None else known * invited.chances
        counted = round.number - 1 - (round.state.steps or {}).get(UNCOUNTED, 0)
        if not counted:
            return np.full(len(invited), len(invited) / len(round.population.training_clients))
        # Counting this round would overstate the rate of exactly those clients that enter the estimate.
        observed: Vector = _get_counts(round.state)[invited.clients] / counted
        return observed

    def _estimate(self, round: ServerRound) -> float | None:
        size = len(round.cohort)
        if self.form == "mean" and size < 2:
            return None
        if not size or round.update is None:
            return 0.0
        asked: _Asked | None = round.notes.get(SAMPLING_VARIANCE)
        if asked is None or round.coefficients is None:
            return None
        c = asked.terms.participants.fresh
        absence = asked.absence
        correction = 1.0
        replied: Ids | slice = slice(None)
        if size < len(c):
            replied = round.invited.clients.searchsorted(round.cohort.clients)
            c = c[replied]
            absence = absence[replied]
            if asked.leverage is not None:
                correction = _correct_for_failures(c, absence, asked.leverage[replied])
        # The weights of a mean grow if an invited client fails.
        weight = float(c.sum())
        growth = float(round.coefficients.fresh.sum()) / weight if weight else 1.0
        if not are_close(round.coefficients.fresh, growth * c) or (self.form == "mean" and not weight):
            return None
        if SQUARES not in round.step_sums:
            return 0.0
        squares = variance = float(round.step_sums[SQUARES][0])
        if self.form == "mean":
            total, factor = _get_total(round, asked.terms)
            tilted = start_dot(round.step_sums[TILTED], total) if asked.tilt is None else 0.0
            square, tilted = map(float, download(start_dot(total, total), tilted))
            square = factor * factor * square
            product = factor * tilted if asked.tilt is None else asked.tilt * square
            variance += compute_dot(absence * c, c) * square / (weight * weight) - 2 * product / weight
            if asked.strata:
                mean = factor / weight * total
                variance += sum(drawn.compute_mean_term(round.step_sums, mean, c, replied) for drawn in asked.strata)
            growth *= (correction * size / (size - 1)) ** 0.5
        elif self.is_selected:
            variance -= _compute_selection_term(round, absence)
        elif asked.strata:
            variance += sum(drawn.compute_fixed_term(round.step_sums) for drawn in asked.strata)
        elif self.pairs:
            total, factor = _get_total(round, asked.terms)
            variance += self.pairs * factor * factor * compute_dot(total, total)
        # The terms cancel if the clients agree.
        rounding = (8 + size + len(round.update) ** 0.5) * float_info.epsilon * squares
        return 0.0 if variance <= max(rounding, 0.0) else growth * growth * variance


def _compute_leverage(c: Vector) -> Vector | None:
    """Return the jackknife's factors relative to those of equal weights, or None if all are 1."""
    others = c.sum() - c
    if c.min() == c.max() or not others.all():
        return None
    leverage: Vector = np.square((1 - 1 / len(c)) * c.sum() / others)
    return leverage


def _correct_for_failures(c: Vector, absence: Vector, asked: Vector) -> float:
    """Return the factor from the invited clients' leverages, which the sums have, to those of the participants.

    It is right on average if the clients scatter equally, so that E||z_i - z||^2 is proportional to 1 - 2 h_i + h . h.
    """
    shares = c / (c.sum() or 1.0)
    expected = absence * shares**2 * (1 - 2 * shares + compute_dot(shares, shares))
    leverage = _compute_leverage(c)
    if not expected.sum() > 0 or not asked.all():
        return 1.0
    return max(0.0, compute_dot(expected, (1.0 if leverage is None else leverage) / asked) / float(expected.sum()))


def _compute_selection_term(round: ServerRound, absence: Vector) -> float:
    """Return k sum_(i != j) a_i a_j u_i . u_j."""
    if np.count_nonzero(absence) < 2:
        return 0.0
    rounds, sizes, squared_sizes = (round.state.steps or {})[SIZES].tolist()
    size_variance = (squared_sizes - sizes * sizes / rounds) / max(1, rounds - 1)
    total = float(absence.sum())
    tilted = round.step_sums[TILTED]
    k = (total - size_variance) / (total * total - compute_dot(absence, absence))
    return float(k * (compute_dot(tilted, tilted) - round.step_sums[TILTED_SQUARES][0]))


def _find_terms(round: ServerRound) -> UpdateTerms | None:
    requests = {name: request for name, request in round.requests.items() if not name.startswith(CORRECTION_PREFIX)}
    try:
        return find_update_terms(round.rule, round.before.rule, round.invited, requests)
    except Exception:  # A user's `step` may need what only training gives, and a metric must not end the run.
        return None


def _scale(terms: LinearSum, factors: Vector) -> tuple[Vector, Vector | None]:
    return factors * terms.fresh, None if terms.stale is None else factors * terms.stale


def _find_source(round: ServerRound, terms: UpdateTerms) -> str | None:
    """Return the name of the rule's sum that is a multiple of sum_S u_i, if there is one."""
    names = list(terms.sources)
    return names[0] if len(names) == 1 and round.requests[names[0]].over == "cohort" else None


def _get_total(round: ServerRound, terms: UpdateTerms) -> tuple[Vector, float]:
    """Return sum_S u_i, as a vector and a factor."""
    source = _find_source(round, terms)
    return (round.step_sums[TOTAL], 1.0) if source is None else (round.exact_sums[source], terms.sources[source])


def restart_counts(state: ServerState, initial: ServerState, round: int) -> ServerState:
    """Forget who took part up to a round, because a branch draws its cohorts otherwise."""
    own = SAMPLING_VARIANCE, SIZES
    others = {name: value for name, value in (state.steps or {}).items() if name not in own}
    zeros = {name: value for name, value in (initial.steps or {}).items() if name in own}
    return replace(state, steps={**others, **zeros, UNCOUNTED: round})


def _get_counts(state: ServerState) -> Any:
    return (state.steps or {})[SAMPLING_VARIANCE]


def _store(state: ServerState, name: str, counts: Any) -> ServerState:
    return replace(state, steps={**(state.steps or {}), name: counts})
