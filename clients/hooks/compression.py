"""`uplink`: compress the update, and later the strategy's further vectors. See `fedsim.clients.uplink_compression`."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import ClassVar, cast

import numpy as np

from fedsim.clients.store import ClientStore
from fedsim.clients.uplink_compression import LAST_SENT_ROUND, UplinkCompressor, UplinkSettings
from fedsim.core import ClientHookInputs, ClientHooks, ClientSetup
from fedsim.core.aggregation_requests import DELTA
from fedsim.core.client_hooks import Rows
from fedsim.models.lora import Lora
from fedsim.models.lora.factors import mask_parameters_frozen_in_round
from fedsim.pipeline.hook_list import STATISTIC, BuiltInHook, TaskContext


@dataclass(frozen=True)
class _Compression(BuiltInHook):
    settings: UplinkSettings
    lora: Lora | None = None
    is_for_update: ClassVar[bool] = False

    def bind(self, context: TaskContext) -> ClientHooks | None:
        if context.task.instructions.skips_communication:
            return None
        paused = mask_parameters_frozen_in_round(self.lora, context.setup.layout, context.task.round)
        compressor = UplinkCompressor(
            self.settings,
            cast(ClientStore, context.store).memories,
            context.get_learning_rate,
            context.arrival_round,
            None if paused is None else ~paused,
            context.start_rounds,
        )
        return (_UpdateUpload if self.is_for_update else _VectorUpload)(compressor, context.store.move_array)


class CompressUpdate(_Compression):
    """Replaces the update with what the server decodes, and keeps the error for feedback."""

    is_for_update = True

    @property
    def stored_vectors(self) -> tuple[str, ...]:  # type: ignore[override]  # It depends on the codec.
        return self.settings.error_feedback_vector_names

    def declare_state(self, setup: ClientSetup) -> Mapping[str, Rows]:
        return {LAST_SENT_ROUND: np.zeros((), np.float32)} if self.settings.rescales_memories else {}


class CompressVectors(_Compression):
    """Replaces each further model-sized vector that is sent with what the server decodes."""


@dataclass(frozen=True)
class _VectorUpload(BuiltInHook):
    compressor: UplinkCompressor
    move_array: Callable[[Rows], Rows]

    def before_upload(self, inputs: ClientHookInputs, vectors: Mapping[str, Rows]) -> Mapping[str, Rows]:
        names = [name for name in inputs.server_copies if name in inputs.sent_names]
        return {name: self._compress(name, inputs, vectors[name], inputs.server_copies[name]) for name in names}

    def _compress(self, name: str, inputs: ClientHookInputs, rows: Rows, known: Rows | None = None) -> Rows:
        return self.move_array(self.compressor.compress_and_decode(name, inputs.clients, rows, known, inputs.mask))


class _UpdateUpload(_VectorUpload):
    def before_upload(self, inputs: ClientHookInputs, vectors: Mapping[str, Rows]) -> Mapping[str, Rows]:
        compressor = self.compressor
        decoded = {}
        if inputs.sends_scalars:
            compressor.add_squared_norms(vectors[DELTA])
        else:
            decoded[DELTA] = self._compress(DELTA, inputs, vectors[DELTA])
        decoded[STATISTIC + "delta_square"] = np.array(compressor.squared_norm_sum)
        if compressor.settings.rescales_memories:
            decoded[LAST_SENT_ROUND] = compressor.get_training_rounds(inputs.clients).astype(np.float32)
        return decoded | compressor.pending_errors
