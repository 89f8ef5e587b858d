"""Oort (Lai, Zhu, Madhyastha and Chowdhury): select clients that have a high loss and are fast, and explore the others.

The equations follow the authors' code (SymbioticLab/Oort, commit 05a3aa1). In round R, an available client that has
trained before, last in round L_i, has the score

    U_i     = n_i sqrt(mean of the squared losses of the examples in its last training)
    score_i = ((min(U_i, cap) - low) / max(max U - low, 0.0001) + sqrt(0.1 ln R / L_i)) min(1, T / t_i)^2

cap is the 98th percentile of the U_i, and low is 0.999 min U. t_i is the client's duration under `devices`, and T is a
percentile of all durations. These clients get floor((1 - e) m) places, and untried clients get the rest, where e decays
from `exploration` to 0.2. Every 20 rounds, a pacer moves the percentile of T by the trend of the chosen clients' U.

Departures from that code: places that one group cannot fill go to the other. The losses come from a forward pass of
their own before each step, in evaluation mode, so that measuring them changes no update.
"""

from __future__ import annotations

from dataclasses import dataclass
from math import floor, log
from typing import Annotated, Any, ClassVar, Literal

import numpy as np
from annotated_types import Ge, Le

from fedsim.core import ClientHooks
from fedsim.core.contracts import Ids, Vector
from fedsim.core.model_input_fields import IGNORE_INDEX
from fedsim.core.training_step import TrainingStep
from fedsim.participation.selection_round import Feedback, SelectionRound
from fedsim.participation.selector import Selector

SQUARED_LOSSES = "oort_squared_losses"
EXAMPLES = "oort_examples"
EXPLORATION_DECAY = 0.95
MIN_EXPLORATION = 0.2
UNTRIED_PER_PLACE = 5
PACER_ROUNDS = 20
PACER_STEP = 5.0


@dataclass(frozen=True)
class OortState:
    """The server's state for Oort.

    Attributes
    ----------
    utilities, last_rounds : (N,) U_i and L_i. L_i is 0 for an untried client.
    percentile : the current percentile of T.
    history : the mean U of the chosen known clients in each of the last 40 rounds.
    """

    utilities: Vector
    last_rounds: Ids
    percentile: float
    history: Vector


@dataclass(frozen=True)
class MeasureSquaredLosses(ClientHooks):
    """Sums the squared losses of the examples in all batches. An ignored label has no loss, and does not count."""

    hook_order: ClassVar[int] = 1000  # After the hooks that change the batch.
    _only_measures: ClassVar[bool] = True

    # `adjust_loss` has these losses already, but it selects a kernel that rounds differently.
    def adjust_batch(self, step: TrainingStep, x: Any, y: Any) -> tuple[Any, Any]:
        if len(x):
            losses = step.compute_example_losses(step.forward_at(step.params, x).output, y).double()
            has_labels = y.ndim == 1 and not y.is_floating_point()
            # A diverging client must fail as it does without this hook.
            step.report(SQUARED_LOSSES, losses.square().sum().nan_to_num(0.0, 1e200))
            step.report(EXAMPLES, (y != IGNORE_INDEX).sum() if has_labels else len(x))
        return x, y


@dataclass(frozen=True, kw_only=True)
class Oort(Selector):
    """Oort: select clients with high losses and short durations, and fill the cohort with untried clients."""

    needs = ("gradients",)
    reports = (SQUARED_LOSSES, EXAMPLES)
    paper_name: ClassVar[str] = "Oort"

    how: Literal["oort"] = "oort"
    exploration: Annotated[float, Ge(0), Le(1)] = 0.9
    """The initial share of the cohort for untried clients. It shrinks by 5 % a round, down to 0.2."""
    percentile: Annotated[float, Ge(0), Le(100)] = 10.0
    """The initial percentile of the durations above which a client's score is lowered. It applies under `devices`."""
    cutoff: Annotated[float, Ge(0), Le(1)] | None = 0.7
    """Draw among the clients with at least this share of the best score outside the cohort. With null, the best
    scores are taken without a draw."""

    def create_client_hooks(self) -> tuple[ClientHooks, ...]:
        return (MeasureSquaredLosses(),)

    def start(self, num_clients: int) -> OortState:
        never = np.zeros(num_clients, np.int64)
        return OortState(np.zeros(num_clients), never, self.percentile, np.zeros(2 * PACER_ROUNDS))

    def select(self, state: OortState, round: SelectionRound) -> Ids:
        is_known = state.last_rounds[round.available] > 0
        known = round.available[is_known]
        untried = round.available[~is_known]
        exploration = max(self.exploration * EXPLORATION_DECAY**round.number, min(self.exploration, MIN_EXPLORATION))
        places = floor((1 - exploration) * round.size + 1e-9)
        places = min(max(places, round.size - len(untried)), len(known))
        penalties = compute_penalties(round.predict_durations(), state.percentile, len(state.utilities))
        exploited = self._exploit(state, round, known, penalties[known], places)
        explored = _explore(round, untried, round.num_examples * penalties, round.size - places)
        return np.union1d(exploited, explored)

    def _exploit(self, state: OortState, round: SelectionRound, known: Ids, penalties: Vector, places: int) -> Ids:
        if places in (0, len(known)):
            return known[:places]
        scores = compute_scores(state.utilities[known], state.last_rounds[known], round.number) * penalties
        if self.cutoff is None:
            return round.take_highest(known, scores, places)
        best_missed = np.sort(scores)[::-1][places]
        is_kept = scores >= self.cutoff * best_missed
        return round.draw_weighted(known[is_kept], scores[is_kept], places)

    def observe(self, state: OortState, round: SelectionRound, feedback: Feedback) -> OortState:
        clients = feedback.replied
        mean_squares = feedback.reports[SQUARED_LOSSES] / np.maximum(feedback.reports[EXAMPLES], 1)
        utilities = state.utilities.copy()
        last_rounds = state.last_rounds.copy()
        utilities[clients] = round.num_examples[clients] * np.sqrt(mean_squares)
        last_rounds[clients] = round.number
        exploited = clients[state.last_rounds[clients] > 0]
        history = np.append(state.history[1:], utilities[exploited].mean() if len(exploited) else 0.0)
        return OortState(utilities, last_rounds, pace(state.percentile, history, round.number + 1), history)


def _explore(round: SelectionRound, untried: Ids, weights: Vector, places: int) -> Ids:
    kept = round.take_highest(untried, weights[untried], UNTRIED_PER_PLACE * places)
    return round.draw_weighted(kept, weights[kept], places)


def compute_scores(utilities: Vector, last_rounds: Ids, round: int) -> Vector:
    """Return the scores of the known clients, before the penalty."""
    low = 0.999 * utilities.min()
    scaled = (np.minimum(utilities, take_percentile(utilities, 98)) - low) / max(utilities.max() - low, 1e-4)
    scores: Vector = scaled + np.sqrt(0.1 * log(round) / last_rounds)
    return scores


def compute_penalties(durations: Vector | None, percentile: float, num_clients: int) -> Vector:
    """Return min(1, T / t_i)^2."""
    penalties = np.ones(num_clients)
    if durations is not None:
        preferred = take_percentile(durations, percentile)
        is_slow = durations > preferred
        penalties[is_slow] = (preferred / durations[is_slow]) ** 2
    return penalties


def take_percentile(values: Vector, percentile: float) -> float:
    """Return the sorted value at index min(floor(n P / 100), n - 1)."""
    return float(np.sort(values)[min(floor(len(values) * percentile / 100), len(values) - 1)])


def pace(percentile: float, history: Vector, round: int) -> float:
    """Return the percentile for a round: accept slower clients if the utility stagnates, and fewer if it jumps."""
    if round < 2 * PACER_ROUNDS or round % PACER_ROUNDS:
        return percentile
    earlier = history[:PACER_ROUNDS].sum()
    later = history[PACER_ROUNDS:].sum()
    if abs(later - earlier) <= 0.1 * earlier:
        return min(100.0, percentile + PACER_STEP)
    if abs(later - earlier) >= 5 * earlier:
        return max(PACER_STEP, percentile - PACER_STEP)
    return percentile
