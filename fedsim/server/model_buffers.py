"""Average the model's buffers, such as batch norm statistics. The rule does not see them."""

from __future__ import annotations

from dataclasses import replace

from fedsim.core.aggregation_requests import BUFFERS as TRAINED_BUFFERS
from fedsim.core.attackers import Attackers
from fedsim.core.contracts import Ids, LinearSum, Vector
from fedsim.core.messages import BUFFERS
from fedsim.server.steps import AggregationStep, ServerRound


class AverageBuffers(AggregationStep):
    """Set the buffers to their mean over the participants, with the objective weights. An empty round keeps them."""

    def after_ask(self, round: ServerRound) -> None:
        """Request the weighted sum of the trained buffers."""
        if round.layout is not None and round.layout.buffers.num_writable_elements:
            weights = _get_weights(round, round.invited.clients)
            round.step_requests[BUFFERS] = LinearSum(weights, of=TRAINED_BUFFERS)

    def after_rule(self, round: ServerRound) -> None:
        """Write the mean into the model."""
        if round.layout is None or BUFFERS not in round.step_requests:
            return
        total_weight = float(_get_weights(round, round.cohort.clients).sum())
        if total_weight == 0.0:
            return
        first = round.layout.size
        count = round.layout.buffers.num_writable_elements
        params = round.state.params.copy()
        params[first : first + count] = round.step_sums[BUFFERS][:count] / total_weight
        round.state = replace(round.state, params=params)


def _get_weights(round: ServerRound, clients: Ids) -> Vector:
    return drop_poisoners(round.population.weights[clients], round.population.attackers, clients, round.number)


def drop_poisoners(weights: Vector, attackers: Attackers | None, clients: Ids, round: int) -> Vector:
    """Return the clients' weights, with 0 for those that poison their batches in this round."""
    if attackers is None or not attackers.poison_batches:
        return weights
    # An attack acts on the parameters alone. The statistics of poisoned batches would get past every robust rule.
    return weights * ~attackers.mark(clients, round)
