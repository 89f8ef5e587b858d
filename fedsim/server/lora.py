"""The server's part of federated LoRA: measure the aggregation error, update base weights, and freeze one factor.

The strategy aggregates the factors like any other parameters. `LoraServer` requests the clients' individual updates
in addition, and corrects the model after the strategy's step.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from math import sqrt

import numpy as np

from fedsim.core import Cohort, Rule
from fedsim.core.aggregation_requests import ClientRows, NodeRequest, StoredUpdatesRequest, Sums, Vector
from fedsim.core.client_hooks import ClientInstructions
from fedsim.core.contracts import Ids, Parameters
from fedsim.core.messages import LORA_CARRY_FACTORS
from fedsim.core.state_serialization import pack_state, restore_state
from fedsim.core.update_coefficients import ClientUpdateCoefficients
from fedsim.models.lora.factors import AdapterLayout, mask_parameters_frozen_in_round
from fedsim.models.lora.low_rank_products import compute_squared_norm_of_product_sum, sum_matrix_products
from fedsim.models.lora.methods.fedex import compute_aggregation_error_rank, factorize_aggregation_error
from fedsim.server.base import LoraAggregationError, ServerState

UPDATES_REQUEST, STORED_UPDATES_REQUEST = "model.lora.updates", "model.lora.memories"
"""The names under which the server requests, for LoRA, each participant's update and each client's stored update."""


def measure_lora_aggregation_error(
    adapters: AdapterLayout, params: Parameters, deltas: Vector, weights: Vector
) -> LoraAggregationError:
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
            for (b, a), (d_b, d_a) in zip(
                adapters.iterate_factors(params), adapters.iterate_factor_updates(deltas), strict=True
            ):
                error += compute_squared_norm_of_product_sum(*factorize_aggregation_error(shares, d_b, d_a))
                product += compute_squared_norm_of_product_sum(shares[:, None, None] * (b + d_b), a + d_a)
    return LoraAggregationError(error, product)


def compute_relative_aggregation_error(result: LoraAggregationError) -> float:
    """Return the relative error of averaging the LoRA factors B and A separately instead of their product B A.

    This is the norm of the error divided by the norm of the exact mean product, or 0 if that norm is 0.
    """
    return sqrt(result.error_square / result.product_square) if result.product_square else 0.0


@dataclass(frozen=True)
class LoraServer:
    """Adds the server-side steps of a federated LoRA method, such as FedEx-LoRA's correction, to each round.

    Some methods train only one of the two LoRA factors in a round, and freeze (pause) the other one.

    Attributes
    ----------
    adapters : the model's LoRA adapters.
    rule : the aggregation rule.
    weights : (N,) the objective weights of the clients that train this model.
    client_ids : (N,) the ids of these clients. In clustered FL, they are a subset of the run's clients.
    """

    adapters: AdapterLayout
    rule: Rule
    weights: Vector
    client_ids: Ids

    def request_individual_client_updates(self) -> dict[str, NodeRequest]:
        """Return the requests that make the nodes send each client's LoRA update individually, and not only sums.

        The server needs the individual updates to measure and correct the error of averaging the LoRA factors
        separately. The traffic metrics do not change, because they already count each client's upload.
        """
        by_name: dict[str, NodeRequest] = {UPDATES_REQUEST: ClientRows()} if self.adapters.layer_names else {}
        if self.adapters.lora.updates_base_weights and self.rule.stores_updates:
            by_name[STORED_UPDATES_REQUEST] = StoredUpdatesRequest()
        return by_name

    def build_instructions(self, cohort: Cohort, scale: Vector | None) -> ClientInstructions:
        """Return the multipliers that the participants apply to their stored updates of a frozen LoRA matrix.

        Some LoRA methods freeze the matrix A or B in a round. A client then keeps its earlier update of that matrix,
        and must rescale this update if the learning rate has changed.

        Parameters
        ----------
        scale : (N,) the multiplier of each client. None if the run does not rescale stored updates.
        """
        paused = self.count_frozen_parameters(cohort.round)
        return (
            ClientInstructions(per_client={LORA_CARRY_FACTORS: scale[cohort.clients]})
            if paused and scale is not None
            else ClientInstructions()
        )

    def count_frozen_parameters(self, round: int) -> int:
        """Return the number of LoRA parameters that are frozen in a round, which clients neither train nor send."""
        paused = mask_parameters_frozen_in_round(self.adapters.lora, self.adapters.layout, round)
        return 0 if paused is None else int(paused.sum())

    def zero_frozen_factor_update(self, update: Vector | None, round: int) -> Vector | None:
        """Zero the entries of the server's update (d,) for the LoRA matrix (A or B) that is frozen in this round.

        Otherwise the clients' stored updates from earlier rounds would change the frozen matrix.
        """
        paused = mask_parameters_frozen_in_round(self.adapters.lora, self.adapters.layout, round)
        return update if update is None or paused is None else np.where(paused, 0.0, update)

    def correct_model_after_aggregation(
        self,
        before: ServerState,
        after: ServerState,
        cohort: Cohort,
        sums: Sums,
        update_coefficients: ClientUpdateCoefficients | None,
        rate: float,
    ) -> tuple[ServerState, LoraAggregationError | None]:
        """Finish a server step of federated LoRA: restore any frozen factor, and correct the base weights if needed.

        Return the final server state, and the error that comes from averaging the factors B and A separately.

        Parameters
        ----------
        before, after : the state before and after the strategy's step.
        cohort : the clients that replied.
        sums : the sums of client updates, and the individual updates, that the nodes returned.
        update_coefficients : the weight of each client's update in the aggregated update.
        rate : the server's learning rate.
        """
        after = self._restore_frozen_lora_factor(before, after, cohort.round)
        if not self.adapters.layer_names:
            return after, None
        result = measure_lora_aggregation_error(
            self.adapters, before.params, sums[UPDATES_REQUEST], self.weights[cohort.clients]
        )
        if not self.adapters.lora.updates_base_weights:
            return after, result
        assert update_coefficients is not None, "a scenario with a moving base has a linear rule"
        coefficients, rows = rate * update_coefficients.fresh, sums[UPDATES_REQUEST]
        if update_coefficients.stale is not None:
            ids, stored = StoredUpdatesRequest.split_ids_and_updates(sums[STORED_UPDATES_REQUEST])
            coefficients = np.concatenate(
                [coefficients, rate * update_coefficients.stale[np.searchsorted(self.client_ids, ids)]]
            )
            rows = np.concatenate([rows, stored])
        params = self._correct_base_weights(after.params, coefficients, rows)
        rank = compute_aggregation_error_rank(coefficients, self.adapters.lora.rank)
        return replace(after, params=params), replace(result, base_rank=rank)

    def _correct_base_weights(self, params: Parameters, coefficients: Vector, rows: Vector) -> Parameters:
        """Add the error of averaging the LoRA factors separately to the model's base weights, as FedEx-LoRA does.

        This makes the aggregation exact. `rows` (k, d) holds the updates of k clients.
        """
        params = params.copy()
        with np.errstate(over="ignore", invalid="ignore"):
            for residual, changes in zip(
                self.adapters.iterate_fedex_weight_corrections(params),
                self.adapters.iterate_factor_updates(rows),
                strict=True,
            ):
                residual += self.adapters.lora.scale * sum_matrix_products(
                    *factorize_aggregation_error(coefficients, *changes)
                )
        return params

    def _restore_frozen_lora_factor(self, before: ServerState, after: ServerState, round: int) -> ServerState:
        """Undo what weight decay and the server optimizer did to the LoRA factor that is frozen in this round."""
        paused = mask_parameters_frozen_in_round(self.adapters.lora, self.adapters.layout, round)
        if paused is None:
            return after
        params = after.params.copy()
        params[: len(paused)][paused] = before.params[: len(paused)][paused]
        if self.rule.server_optimizer is None:
            return replace(after, params=params)
        old, new = pack_state(before.optimizer), pack_state(after.optimizer)
        per_parameter = (name for name, value in new.items() if value.shape == paused.shape and value.dtype.kind == "f")
        restored = {name: np.where(paused, old[name], new[name]) for name in per_parameter if name in old}
        return replace(after, params=params, optimizer=restore_state(after.optimizer, new | restored))
