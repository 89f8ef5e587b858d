"""The server's part of federated LoRA: measure the aggregation error, update base weights, and freeze one factor.

The strategy aggregates the factors like any other parameters. `LoraServer` requests the clients' individual updates
in addition, and corrects the model after the strategy's step.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from math import sqrt

import numpy as np

from fedsim.core import Cohort, Rule
from fedsim.core.client_hooks import Order
from fedsim.core.coefficients import Coefficients
from fedsim.core.contracts import Ids, Parameters
from fedsim.core.messages import CARRY
from fedsim.core.state import pack_state, restore
from fedsim.core.sums import ClientRows, Sent, StoredRows, Sums, Vector
from fedsim.models.lora.factors import Adapters, find_paused_entries
from fedsim.models.lora.methods.fedex import bound_error_rank, factorize_error
from fedsim.models.lora.products import square_norm_of_sum, sum_products
from fedsim.server.coordinator import AdapterResult, ServerState

UPDATES, MEMORIES = "model.lora.updates", "model.lora.memories"
"""The names under which the server requests, for LoRA, each participant's update and each client's stored update."""


def measure_error(adapters: Adapters, params: Parameters, deltas: Vector, weights: Vector) -> AdapterResult:
    """Measure the error that comes from averaging the LoRA factors B and A separately instead of their product B A.

    The result holds the squared norms of P and E over all layers. P = sum_i a_i B_i A_i is the weighted mean of the
    clients' products. The error is E = P - B* A*, where B* and A* are the mean factors.

    Parameters
    ----------
    params : (d + b,) the model from which the clients started.
    deltas : (k, d) their updates.
    weights : (k,) their weights, which are normalized here.
    """
    error = product = 0.0
    if weights.sum() > 0:
        shares = weights / weights.sum()
        with np.errstate(over="ignore", invalid="ignore"):  # The loop reports divergence.
            for (b, a), (d_b, d_a) in zip(adapters.factors(params), adapters.changes(deltas), strict=True):
                error += square_norm_of_sum(*factorize_error(shares, d_b, d_a))
                product += square_norm_of_sum(shares[:, None, None] * (b + d_b), a + d_a)
    return AdapterResult(error, product)


def relative_error(result: AdapterResult) -> float:
    """Return the norm of LoRA's aggregation error divided by the norm of the exact mean product, or 0 if that is 0."""
    return sqrt(result.error_square / result.product_square) if result.product_square else 0.0


@dataclass(frozen=True)
class AdapterServer:
    """Adds the server-side steps of a federated LoRA method, such as FedEx-LoRA's correction, to each round.

    Some methods train only one of the two LoRA factors in a round. The other factor is called paused.

    Attributes
    ----------
    adapters : the model's LoRA adapters.
    rule : the aggregation rule.
    weights : (N,) the objective weights of the clients that train this model.
    client_ids : (N,) the ids of these clients in the run.
    """

    adapters: Adapters
    rule: Rule
    weights: Vector
    members: Ids

    def requests(self) -> dict[str, Sent]:
        """Return the requests for individual client updates that LoRA needs in addition to the aggregation rule's sums.

        They cause no additional simulated traffic.
        """
        by_name: dict[str, Sent] = {UPDATES: ClientRows()} if self.adapters.layers else {}
        if self.adapters.lora.moves_base and self.rule.remembers:
            by_name[MEMORIES] = StoredRows()
        return by_name

    def order(self, cohort: Cohort, scale: Vector | None) -> Order:
        """Tell the participants how to rescale their stored updates of the LoRA factor that is frozen in this round.

        `scale` (N,) holds each client's factor for the change in learning rate, or is None if nothing is rescaled.
        """
        paused = self.count_paused(cohort.round)
        return Order(numbers={CARRY: scale[cohort.clients]}) if paused and scale is not None else Order()

    def count_paused(self, round: int) -> int:
        """Return the number of LoRA parameters that are frozen in a round, which clients neither train nor send."""
        paused = find_paused_entries(self.adapters.lora, self.adapters.layout, round)
        return 0 if paused is None else int(paused.sum())

    def mask(self, update: Vector | None, round: int) -> Vector | None:
        """Set an update (d,) to zero for the LoRA factor that is frozen in a round. Stored updates would move it."""
        paused = find_paused_entries(self.adapters.lora, self.adapters.layout, round)
        return update if update is None or paused is None else np.where(paused, 0.0, update)

    def finish(
        self,
        before: ServerState,
        after: ServerState,
        cohort: Cohort,
        sums: Sums,
        used: Coefficients | None,
        rate: float,
    ) -> tuple[ServerState, AdapterResult | None]:
        """Apply the LoRA method's corrections after a server step. Return the final state and the aggregation error.

        Parameters
        ----------
        before, after : the state before and after the strategy's step.
        cohort : the clients that replied.
        sums : the results of all requests.
        used : the coefficients of the rule's update.
        rate : the server's learning rate.
        """
        after = self._restore_paused(before, after, cohort.round)
        if not self.adapters.layers:
            return after, None
        result = measure_error(self.adapters, before.params, sums[UPDATES], self.weights[cohort.clients])
        if not self.adapters.lora.moves_base:
            return after, result
        assert used is not None, "a scenario with a moving base has a linear rule"
        coefficients, rows = rate * used.fresh, sums[UPDATES]
        if used.stale is not None:
            ids, stored = StoredRows.split(sums[MEMORIES])
            coefficients = np.concatenate([coefficients, rate * used.stale[np.searchsorted(self.members, ids)]])
            rows = np.concatenate([rows, stored])
        params = self._correct_base_weights(after.params, coefficients, rows)
        rank = bound_error_rank(coefficients, self.adapters.lora.rank)
        return replace(after, params=params), replace(result, base_rank=rank)

    def _correct_base_weights(self, params: Parameters, coefficients: Vector, rows: Vector) -> Parameters:
        """Return the model with FedEx-LoRA's correction for the updates `rows` (k, d) added to its base."""
        params = params.copy()
        with np.errstate(over="ignore", invalid="ignore"):
            for residual, changes in zip(self.adapters.residuals(params), self.adapters.changes(rows), strict=True):
                residual += self.adapters.lora.scale * sum_products(*factorize_error(coefficients, *changes))
        return params

    def _restore_paused(self, before: ServerState, after: ServerState, round: int) -> ServerState:
        """Undo what weight decay and the server optimizer did to the LoRA factor that is frozen in this round."""
        paused = find_paused_entries(self.adapters.lora, self.adapters.layout, round)
        if paused is None:
            return after
        params = after.params.copy()
        params[: len(paused)][paused] = before.params[: len(paused)][paused]
        if self.rule.server_optimizer is None:
            return replace(after, params=params)
        old, new = pack_state(before.optimizer), pack_state(after.optimizer)
        per_parameter = (name for name, value in new.items() if value.shape == paused.shape and value.dtype.kind == "f")
        restored = {name: np.where(paused, old[name], new[name]) for name in per_parameter if name in old}
        return replace(after, params=params, optimizer=restore(after.optimizer, new | restored))
