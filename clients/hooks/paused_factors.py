"""LoRA methods that pause a factor in some rounds, such as RoLoRA."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from fedsim.clients.parameters_frozen_per_round import ParametersFrozenThisRound
from fedsim.core import ClientHookInputs, ClientHooks
from fedsim.core.aggregation_requests import DELTA, ClientBatchVectors, NodeRequest
from fedsim.core.client_hooks import Rows
from fedsim.core.messages import LORA_CARRY_FACTORS
from fedsim.models.lora import Lora
from fedsim.models.lora.factors import mask_parameters_frozen_in_round
from fedsim.pipeline.hook_list import BuiltInHook, TaskContext
from fedsim.pipeline.protocols import StoredArrays


@dataclass(frozen=True)
class FillPausedFactors(BuiltInHook):
    """Gives the paused entries of each vector their stored values, because they are not sent."""

    lora: Lora

    def bind(self, context: TaskContext) -> ClientHooks | None:
        mask = mask_parameters_frozen_in_round(self.lora, context.setup.layout, context.task.round)
        if mask is None:
            return None
        return _Filling(context.store, ParametersFrozenThisRound(mask, context.store.move_array))


@dataclass(frozen=True)
class _Filling(BuiltInHook):
    store: StoredArrays
    paused: ParametersFrozenThisRound

    def before_upload(self, inputs: ClientHookInputs, vectors: Mapping[str, Rows]) -> Mapping[str, Rows]:
        store = self.store
        paused = self.paused
        filled = {
            name: paused.fill_untrained_entries(vectors[name], inputs.server_copies.get(name))
            for name in (DELTA, *inputs.server_copies)
        }
        if DELTA in store:
            factors = inputs.per_client.get(LORA_CARRY_FACTORS)
            filled[DELTA] = paused.fill_from_stored_updates(vectors[DELTA], *store.read(DELTA, inputs.clients), factors)
        return filled

    def filter_terms(self, request: NodeRequest, terms: ClientBatchVectors) -> ClientBatchVectors:
        return self.paused.zero_untrained_entries_for_sum(request, terms)
