"""Use stored updates at the current learning rate. `fedsim.strategies.lr_rescaling` gives the reason."""

from __future__ import annotations

from dataclasses import dataclass, replace

import numpy as np

from fedsim.core import Cohort, Population
from fedsim.core.contracts import Ids, LinearSum, Vector
from fedsim.core.rng import Mask
from fedsim.core.update_coefficients import replace_array_in_state
from fedsim.server.base import ServerState
from fedsim.server.steps import AggregationStep, ServerRound
from fedsim.strategies.lr_rescaling import Rates, compute_lr_ratio, compute_rescaling_factors

MEAN_CORRECTION = "memory.of correction"


@dataclass(frozen=True)
class RescaleStoredUpdates(AggregationStep):
    """Multiply each stored update, and their running mean, by the current learning rate over the one that made it."""

    rates: Rates

    def start(self, state: ServerState, population: Population) -> ServerState:
        """Record that no client has stored an update."""
        return replace(state, stored_in_round=np.zeros(population.num_clients, np.int64))

    def scale_stored_updates(self, state: ServerState, round: int) -> Vector | None:
        """Return the ratios of the learning rates."""
        if state.stored_in_round is None:
            return None
        return compute_rescaling_factors(self.rates, state.stored_in_round, round)

    def before_ask(self, round: ServerRound) -> None:
        """Bring the running mean H and the rule's other state to this round's rate, at which it reads the h_i."""
        if round.number == 1:
            return
        factor = compute_lr_ratio(self.rates(round.number), self.rates(round.number - 1))
        if factor == 1.0:
            return
        state = round.rule.rescale_state(round.state.rule, factor)
        if (mean := round.rule.get_stored_update_mean(state)) is not None:
            state = replace_array_in_state(state, mean, factor * mean)
        round.state = replace(round.state, rule=state)

    def after_ask(self, round: ServerRound) -> None:
        """Put the factors into the requests."""
        scales = round.stored_scales = self.scale_stored_updates(round.state, round.number)
        if scales is None:
            return
        clients = round.invited.clients
        # If a client is in a buffer twice, its second update replaces the first, which counts as it was sent.
        replaced = np.where(_mark_repeats(clients), 1.0, scales[clients])
        by_position = replaced, np.arange(len(clients))
        round.requests = {
            name: request.rescale_stored_updates(*(by_position if request.over == "cohort" else (scales, clients)))
            for name, request in round.requests.items()
        }
        if round.invited.delays is not None and round.rule.get_stored_update_mean(round.state.rule) is not None:
            self._request_correction_of_mean(round)

    def _request_correction_of_mean(self, round: ServerRound) -> None:
        """Request what H lacks after the rule has added stale updates, which were made at an earlier rate, as sent."""
        clients = round.invited.clients
        factors = compute_rescaling_factors(self.rates, round.number - round.invited.staleness, round.number)
        is_kept = ~_mark_repeats(clients[::-1])[::-1]
        weights = round.population.weights[clients] * (factors - 1.0) * is_kept
        if weights.any():
            round.step_requests[MEAN_CORRECTION] = LinearSum(weights, stored=True)

    def after_rule(self, round: ServerRound) -> None:
        """Record when the new updates were made, and correct their mean."""
        state = round.state
        cohort = round.cohort
        if state.stored_in_round is None:
            return
        stored_in_round = record_training_rounds(state.stored_in_round, cohort)
        mean = round.rule.get_stored_update_mean(state.rule)
        if mean is not None and MEAN_CORRECTION in round.step_sums:
            corrected = mean + round.step_sums[MEAN_CORRECTION]
            state = replace(state, rule=replace_array_in_state(state.rule, mean, corrected))
        round.state = replace(state, stored_in_round=stored_in_round)
        if round.coefficients is not None:
            round.coefficients = round.coefficients.rescale_stored_updates(round.stored_scales)


def record_training_rounds(stored_in_round: Ids, cohort: Cohort) -> Ids:
    """Return the round whose rate made each stored update. Under a buffered server, it precedes the arrival."""
    rounds = stored_in_round.copy()
    is_kept = ~_mark_repeats(cohort.clients[::-1])[::-1]
    rounds[cohort.clients[is_kept]] = cohort.round - cohort.staleness[is_kept]
    return rounds


def _mark_repeats(clients: Ids) -> Mask:
    """Mark the entries that equal the one before them."""
    repeats = np.zeros(len(clients), bool)
    repeats[1:] = clients[1:] == clients[:-1]
    return repeats
