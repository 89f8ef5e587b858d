"""`model.buffers: reset`: clients train with batch statistics, and discard what these add to the buffers."""

from __future__ import annotations

from collections.abc import Mapping

import numpy as np

from fedsim.core import ClientHookInputs, TrainedClients
from fedsim.core.aggregation_requests import BUFFERS
from fedsim.core.client_hooks import Rows
from fedsim.pipeline.hook_list import BuiltInHook


class ResetBuffers(BuiltInHook):
    """Sends back the buffers that the client received."""

    def after_training(self, lane: ClientHookInputs, trained: TrainedClients) -> Mapping[str, Rows]:
        if trained.buffers is None:
            return {}
        return {BUFFERS: np.broadcast_to(lane.buffers, trained.buffers.shape).copy()}
