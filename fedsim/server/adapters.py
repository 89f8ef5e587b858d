"""The server's part of federated LoRA: measure the aggregation error, update base weights, and pause factors.

The strategy aggregates the factors like any other parameters. `AdapterServer` requests the clients' individual updates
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
"""The reserved names of the requests for the cohort's updates and for all stored updates."""


def measure_error(adapters: Adapters, params: Parameters, deltas: Vector, weights: Vector) -> AdapterResult:
    """Return the squared norms of LoRA's aggregation error E and of the mean product P, over all layers.

    P = sum_i a_i B_i A_i is the mean of the clients' products. E = P - B* A*, where B* and A* are the mean factors.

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
    """Return the norm of the aggregation error relative to that of the mean product; 0 if the mean product is 0."""
    return sqrt(result.error_square / result.product_square) if result.product_square else 0.0


@dataclass(frozen=True)
class AdapterServer:
    """Applies a LoRA method to one server model.

    Attributes
    ----------
    adapters : the model's adapters.
    rule : the aggregation rule.
    weights : (N,) the objective weights of the model's clients.
    members : (N,) their ids in the run.
    """

    adapters: Adapters
    rule: Rule
    weights: Vector
    members: Ids

    def requests(self) -> dict[str, Sent]:
        """Return the requests that are sent along with the rule's. Clients send nothing more because of them."""
        asked: dict[str, Sent] = {UPDATES: ClientRows()} if self.adapters.layers else {}
        if self.adapters.lora.moves_base and self.rule.remembers:
            asked[MEMORIES] = StoredRows()
        return asked

    def order(self, cohort: Cohort, scale: Vector | None) -> Order:
        """Return the factors by which clients rescale the paused part of their memories, given `scale` (N,)."""
        paused = self.count_paused(cohort.round)
        return Order(numbers={CARRY: scale[cohort.clients]}) if paused and scale is not None else Order()

    def count_paused(self, round: int) -> int:
        """Return the number of entries that clients neither train nor send in a round."""
        paused = find_paused_entries(self.adapters.lora, self.adapters.layout, round)
        return 0 if paused is None else int(paused.sum())

    def mask(self, update: Vector | None, round: int) -> Vector | None:
        """Return an update (d,) with zeros for the paused factor, which stored updates would otherwise move."""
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
        """Complete a server step, and return the final state with the round's aggregation error.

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
        params = self._move_base(after.params, coefficients, rows)
        rank = bound_error_rank(coefficients, self.adapters.lora.rank)
        return replace(after, params=params), replace(result, base_rank=rank)

    def _move_base(self, params: Parameters, coefficients: Vector, rows: Vector) -> Parameters:
        """Return the model with FedEx-LoRA's correction for the updates `rows` (k, d) added to its base."""
        params = params.copy()
        with np.errstate(over="ignore", invalid="ignore"):
            for residual, changes in zip(self.adapters.residuals(params), self.adapters.changes(rows), strict=True):
                residual += self.adapters.lora.scale * sum_products(*factorize_error(coefficients, *changes))
        return params

    def _restore_paused(self, before: ServerState, after: ServerState, round: int) -> ServerState:
        """Undo what weight decay and the server optimizer did to the paused factor and to its optimizer state."""
        paused = find_paused_entries(self.adapters.lora, self.adapters.layout, round)
        if paused is None:
            return after
        params = after.params.copy()
        params[: len(paused)][paused] = before.params[: len(paused)][paused]
        if self.rule.server_optimizer is None:
            return replace(after, params=params)
        old, new = pack_state(before.optimizer), pack_state(after.optimizer)
        slots = (name for name, value in new.items() if value.shape == paused.shape and value.dtype.kind == "f")
        kept = {name: np.where(paused, old[name], new[name]) for name in slots if name in old}
        return replace(after, params=params, optimizer=restore(after.optimizer, new | kept))
