"""The server's part of federated LoRA: measure the aggregation error, update base weights, and freeze one factor.

The rule aggregates the factors B and A like any other parameters. `LoraServer` also requests the clients' individual
updates, and corrects the model after the rule's step. A `CombiningMethod` replaces the rule's factors by its own.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from math import sqrt

import numpy as np
import numpy.typing as npt

from fedsim.core import rng
from fedsim.core.aggregation_requests import ClientRows, StoredUpdatesRequest, Vector
from fedsim.core.client_hooks import ClientInstructions
from fedsim.core.contracts import Ids, Parameters
from fedsim.core.messages import LORA_CARRY_FACTORS
from fedsim.core.state_serialization import pack_state, restore_state
from fedsim.models.lora.client_ranks import create_new_adapters, mask_components
from fedsim.models.lora.factors import AdapterLayout, mask_parameters_frozen_in_round
from fedsim.models.lora.low_rank_products import (
    compute_squared_norm_of_product_sum,
    matmul_reproducibly,
    sum_matrix_products,
)
from fedsim.models.lora.methods.base import ClientFactors, CombiningMethod
from fedsim.models.lora.methods.fedex import compute_aggregation_error_rank, factorize_aggregation_error
from fedsim.server.steps import AggregationStep, ServerRound

# The names under which the server requests, for LoRA, each participant's update and each client's stored update.
UPDATES_REQUEST = "model.lora.updates"
STORED_UPDATES_REQUEST = "model.lora.memories"


@dataclass(frozen=True)
class LoraAggregationError:
    """The error of one round that comes from averaging B and A separately instead of their product.

    Attributes
    ----------
    error_square, product_square : |E|^2 and |P|^2; see `measure_lora_aggregation_error`.
    patch_rank : the rank of the correction that the server added to each layer's base weights.
    components : for each layer, the number of components that are not zero.
    """

    error_square: float
    product_square: float
    patch_rank: int = 0
    components: tuple[int, ...] = ()

    def to_metrics(self) -> dict[str, float]:
        """Return |E| / |P|, or 0 if P is 0, and the mean number of components."""
        return {
            "aggregation_error": sqrt(self.error_square / self.product_square) if self.product_square else 0.0,
            "lora_components": sum(self.components) / max(len(self.components), 1),
        }

    def __add__(self, other: LoraAggregationError) -> LoraAggregationError:
        # The ranks add, because a client may join any cluster and must then download that cluster's changes.
        return LoraAggregationError(
            self.error_square + other.error_square,
            self.product_square + other.product_square,
            self.patch_rank + other.patch_rank,
            self.components + other.components,
        )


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
    return LoraAggregationError(error, product, components=_count_components(adapters, params))


def _count_components(adapters: AdapterLayout, params: Parameters) -> tuple[int, ...]:
    return tuple(int((b.any(axis=0) | a.any(axis=1)).sum()) for b, a in adapters.iterate_factors(params))


@dataclass(frozen=True)
class LoraServer(AggregationStep):
    """The server's side of the LoRA methods, such as FedEx-LoRA's correction and RoLoRA's frozen factor."""

    adapters: AdapterLayout

    def after_ask(self, round: ServerRound) -> None:
        """Request each client's update. This adds no traffic, because each upload is counted already."""
        if self.adapters.layer_names:
            round.step_requests[UPDATES_REQUEST] = ClientRows()
        if self.adapters.lora.updates_base_weights and round.rule.stores_updates:
            round.step_requests[STORED_UPDATES_REQUEST] = StoredUpdatesRequest()
        if round.stored_scales is not None and self.mask_unsent_parameters(round.number) is not None:
            # A client keeps its earlier update of the frozen factor, and must rescale it to this round's rate.
            carry = {LORA_CARRY_FACTORS: round.stored_scales[round.invited.clients]}
            round.instructions = round.instructions.merge(ClientInstructions(per_client=carry))

    def after_rule(self, round: ServerRound) -> None:
        """Zero the update of the frozen factor, which stored updates would otherwise move."""
        frozen = self.mask_unsent_parameters(round.number)
        if round.update is not None and frozen is not None:
            round.update = np.where(frozen, 0.0, round.update)

    def after_update(self, round: ServerRound) -> None:
        """Restore the frozen factor, measure the aggregation error, and correct the base weights if the method does."""
        self._restore_frozen_lora_factor(round)
        if not self.adapters.layer_names:
            return
        rows = round.step_sums[UPDATES_REQUEST]
        if isinstance(method := self.adapters.lora.method_implementation, CombiningMethod):
            with np.errstate(over="ignore", invalid="ignore"):
                self._combine_factors(round, method, rows)
            return
        weights = round.population.weights[round.cohort.clients]
        error = measure_lora_aggregation_error(self.adapters, round.before.params, rows, weights)
        if self.adapters.lora.updates_base_weights:
            assert round.coefficients is not None, "a scenario with a moving base has a linear rule"
            coefficients = round.rate * round.coefficients.fresh
            if round.coefficients.stale is not None:
                ids, stored = StoredUpdatesRequest.split_ids_and_updates(round.step_sums[STORED_UPDATES_REQUEST])
                stale = round.coefficients.stale[np.searchsorted(round.client_ids, ids)]
                coefficients = np.concatenate([coefficients, round.rate * stale])
                rows = np.concatenate([rows, stored])
            params = self._correct_base_weights(round.state.params, coefficients, rows)
            round.state = replace(round.state, params=params)
            error = replace(error, patch_rank=compute_aggregation_error_rank(coefficients, self.adapters.lora.rank))
        round.reports["lora"] = error

    def count_patch_bytes(self, ranks: Ids) -> Ids:
        """Count the bytes of the changes to the base weights."""
        return self.adapters.count_fedex_download_bytes(ranks)

    def mask_unsent_parameters(self, round: int) -> npt.NDArray[np.bool_] | None:
        """Return the factor that is frozen in this round."""
        return mask_parameters_frozen_in_round(self.adapters.lora, self.adapters.layout, round)

    def _combine_factors(self, round: ServerRound, method: CombiningMethod, deltas: Vector) -> None:
        """Replace the factors that the rule has averaged by those of the method."""
        adapters = self.adapters
        lora = self.adapters.lora
        layout = self.adapters.layout
        error = 0.0
        product = 0.0
        patch_rank = 0
        # The loop reports divergence, which the rule's own update shows.
        if len(deltas) and np.isfinite(deltas).all():
            assert round.coefficients is not None, "the rule is FedAvg"
            weights = round.rate * round.coefficients.fresh
            seed = round.population.seed
            clients = round.client_ids[round.cohort.clients]
            ranks = lora.get_client_ranks(clients, round.population.num_clients)
            starts = round.before.params[: layout.size]
            if method.restarts:
                starts = create_new_adapters(lora, layout, starts, seed, round.number, clients)
            trained = np.where(mask_components(layout, ranks), starts + deltas.astype(np.float64), 0.0)
            params = round.state.params.copy()
            np.copyto(
                params[: layout.size], round.before.params[: layout.size], where=~adapters.non_lora_parameter_mask
            )
            residuals = adapters.iterate_fedex_weight_corrections(params) if lora.updates_base_weights else iter(())
            layers = zip(
                adapters.iterate_factor_updates(trained),
                adapters.iterate_factor_updates(params[: layout.size]),
                strict=True,
            )
            for number, ((b, a), (new_b, new_a)) in enumerate(layers):
                factors = ClientFactors(
                    b, a, ranks, weights, rng.create_generator(seed, "lora.combine", round.number, number)
                )
                combined = method.combine(factors)
                left, right = factors.stack()
                product += compute_squared_norm_of_product_sum(left[None], right[None])
                if combined.base_change is not None:
                    next(residuals)[:] += lora.scale * matmul_reproducibly(*combined.base_change)
                    patch_rank = len(combined.base_change[1])
                if combined.b is not None and combined.a is not None:
                    new_b[:] = combined.b
                    new_a[:] = combined.a
                    difference = np.hstack([left, -combined.b]), np.vstack([right, combined.a])
                    error += compute_squared_norm_of_product_sum(*(factor[None] for factor in difference))
            round.state = replace(round.state, params=params)
        components = _count_components(adapters, round.state.params)
        round.reports["lora"] = LoraAggregationError(error, product, patch_rank, components)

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

    def _restore_frozen_lora_factor(self, round: ServerRound) -> None:
        """Undo what weight decay and the server optimizer did to the frozen factor."""
        frozen = self.mask_unsent_parameters(round.number)
        if frozen is None:
            return
        params = round.state.params.copy()
        params[: len(frozen)][frozen] = round.before.params[: len(frozen)][frozen]
        round.state = replace(round.state, params=params)
        if round.rule.server_optimizer is None:
            return
        old = pack_state(round.before.optimizer)
        new = pack_state(round.state.optimizer)
        per_parameter = (name for name, value in new.items() if value.shape == frozen.shape and value.dtype.kind == "f")
        restored = {name: np.where(frozen, old[name], new[name]) for name in per_parameter if name in old}
        round.state = replace(round.state, optimizer=restore_state(round.state.optimizer, new | restored))
