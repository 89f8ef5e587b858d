"""Estimate the variance of the rule's update over cohorts, E||v - E v||^2, from one round's participants.

S is the cohort, m its size, and p_i the probability that client i takes part. Client i adds u_i = c_i z_i to the
update, where z_i is its delta less any multiple of its stored update. `fedsim.core.update_form` finds these terms.

    fixed c_i       sum_S (1 - p_i - g) ||u_i||^2 + g ||sum_S u_i||^2
    weighted mean   m / (m - 1) sum_S (1 - p_i) c_i^2 ||z_i - z||^2,      z = sum_S u_i / sum_S c_i

The first is the estimator of Horvitz and Thompson, and unbiased. Its g is 1 - p_i p_j / P(i and j take part): 0 for
independent clients, and -(1 - n/N) / (n - 1) if n of N are drawn uniformly, even if some of those then fail. The second
linearizes the ratio. It is unbiased for equal weights and uniform cohorts, and nearly so otherwise.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from sys import float_info
from typing import Any, ClassVar

import numpy as np

from fedsim.core import Cohort, Population, Rule
from fedsim.core.aggregation_requests import CORRECTION_PREFIX, SquaredNorms
from fedsim.core.contracts import LinearSum, Parameters, Vector
from fedsim.core.update_form import UpdateForm, UpdateTerms, are_close, classify_update, find_update_terms
from fedsim.metrics.measured.sampling import SAMPLING_VARIANCE
from fedsim.participation.cohort_resampling import get_uniform_cohort_size
from fedsim.participation.config import Participation
from fedsim.server.base import ServerState
from fedsim.server.steps import AggregationStep, ServerRound

SQUARES, TOTAL, TILTED = (f"{SAMPLING_VARIANCE} {part}" for part in ("squares", "total", "tilted"))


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
    """The invited clients' terms and 1 - p_i. `tilt` is (1 - p_i) c_i if that is the same for all of them."""

    terms: UpdateTerms
    absence: Vector
    tilt: float | None = None


@dataclass(frozen=True, eq=False)
class EstimateSamplingVariance(AggregationStep):
    """Report `sampling_variance`. This step must follow those that change the rule's requests.

    Attributes
    ----------
    form : the form of the rule's update.
    probabilities : (N,) the p_i, or None to use each client's share of the earlier rounds.
    pairs : g.
    assumption : what the estimate assumes about participation, for the run's summary.
    """

    form: UpdateForm
    probabilities: Vector | None
    pairs: float = 0.0
    assumption: str = ""

    def start(self, state: ServerState, population: Population) -> ServerState:
        """Begin to count each client's rounds, if its probability is unknown."""
        if self.probabilities is not None:
            return state
        return _set_counts(state, np.zeros(population.num_clients, np.int64))

    def after_ask(self, round: ServerRound) -> None:
        """Request the squared norms, and those sums that the rule's own do not give."""
        if len(round.invited) < (2 if self.form == "mean" else 1):
            return
        terms = _find_terms(round)
        if terms is None:
            return
        absence = 1.0 - self._get_probabilities(round)
        asked = _Asked(terms, absence)
        if absence.any():
            pairs = self.pairs if self.form == "fixed" else 0.0
            round.step_requests[SQUARES] = SquaredNorms(*_scale(terms.participants, np.sqrt(absence - pairs)))
            if (pairs or self.form == "mean") and _find_source(round, terms) is None:
                round.step_requests[TOTAL] = terms.participants
            if self.form == "mean":
                tilts = absence * terms.participants.fresh
                if tilts.min() == tilts.max():
                    asked = _Asked(terms, absence, float(tilts[0]))
                else:
                    round.step_requests[TILTED] = LinearSum(*_scale(terms.participants, tilts))
        round.notes[SAMPLING_VARIANCE] = asked

    def after_rule(self, round: ServerRound) -> None:
        """Report the estimate, and count the participants."""
        value = self._estimate(round)
        if value is not None:
            round.reports[SAMPLING_VARIANCE] = VarianceReport(value)
        if self.probabilities is None:
            counts = _get_counts(round.state).copy()
            counts[round.cohort.clients] += 1
            round.state = _set_counts(round.state, counts)

    def _get_probabilities(self, round: ServerRound) -> Vector:
        invited = round.invited
        if self.probabilities is not None:
            known: Vector = self.probabilities[invited.clients]
            return known if invited.draw is None else known * invited.chances
        if round.number == 1:
            return np.full(len(invited), len(invited) / len(round.population.training_clients))
        # Counting this round would overstate the rate of exactly those clients that enter the estimate.
        observed: Vector = _get_counts(round.state)[invited.clients] / (round.number - 1)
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
        c, absence = asked.terms.participants.fresh, asked.absence
        if size < len(c):
            replied = round.invited.clients.searchsorted(round.cohort.clients)
            c, absence = c[replied], absence[replied]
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
            square = factor * factor * _dot(total, total)
            product = factor * _dot(round.step_sums[TILTED], total) if asked.tilt is None else asked.tilt * square
            variance += _dot(absence * c, c) * square / (weight * weight) - 2 * product / weight
            growth *= (size / (size - 1)) ** 0.5
        elif self.pairs:
            total, factor = _get_total(round, asked.terms)
            variance += self.pairs * factor * factor * _dot(total, total)
        # The terms cancel if the clients agree.
        rounding = (8 + size + len(round.update) ** 0.5) * float_info.epsilon * squares
        return 0.0 if variance <= max(rounding, 0.0) else growth * growth * variance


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


def _dot(one: Vector, other: Vector) -> float:
    # The last bits of `@` depend on the number of threads.
    return float(np.einsum("i,i->", one, other))


def _get_counts(state: ServerState) -> Any:
    return (state.steps or {})[SAMPLING_VARIANCE]


def _set_counts(state: ServerState, counts: Any) -> ServerState:
    return replace(state, steps={**(state.steps or {}), SAMPLING_VARIANCE: counts})


def plan_estimate(
    rule: Rule, params: Parameters, population: Population, participation: Participation | None, trial: Cohort
) -> EstimateSamplingVariance | str:
    """Return the step for a rule, or the reason why there is none.

    `trial` is a cohort with the server's context. Without `participation`, the probabilities count as unknown.
    """
    correction = rule.get_correction()
    if not rule.linear or (correction is not None and not correction.linear):
        return "the update is not a weighted sum of the clients' updates"
    training = population.select_clients(population.training_clients)
    everyone = replace(trial, clients=np.arange(training.num_clients))
    try:
        form = classify_update(rule, rule.start(params, training), everyone)
    except Exception as error:  # As in `_find_terms`.
        cause = str(error).partition("\n")[0]
        return f"the rule's weights cannot be found without training ({cause})"
    if form is None:
        return "a client's weight depends on the other participants, and not as in a weighted mean"
    p, count = population.probabilities, population.num_clients
    if p is None or participation is None:
        return EstimateSamplingVariance(form, None, 0.0, "treats clients as independent, at their observed rates")
    size = get_uniform_cohort_size(participation, count) if p.min() == p.max() else None
    if size is None or size == count:
        if population.has_independent_participation or size == count:
            return EstimateSamplingVariance(form, p, 0.0, "independent participation")
        return EstimateSamplingVariance(form, p, 0.0, "treats clients as independent, at their known rates")
    if size == 1:
        return "a cohort of one client shows no variance"
    return EstimateSamplingVariance(form, p, -(1 - size / count) / (size - 1), f"uniform cohorts of {size} clients")
