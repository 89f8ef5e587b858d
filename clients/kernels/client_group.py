"""What the clients of one call of the sequential kernel start from, and where their results go."""

from __future__ import annotations

from dataclasses import dataclass
from typing import NamedTuple

import torch
from torch import Tensor

from fedsim.clients.batches import Batches
from fedsim.clients.kernels.data_loading import as_readonly_tensor
from fedsim.clients.kernels.optimizer_step_settings import OptimizerStepSettings
from fedsim.core.client_hooks import Rows, TrainingAdjustments
from fedsim.core.contracts import Ids, Parameters


class ClientVectors(NamedTuple):
    """One client's flat inputs. Training changes only `state`, which holds the optimizer's vectors."""

    start: Tensor
    state: Tensor
    earlier_steps: Tensor | None
    shift: Tensor | None
    fixed: Tensor | None


@dataclass(frozen=True)
class ClientGroup:
    """The tensors have one row for each client.

    Attributes
    ----------
    params : the starting model with its buffers, or one for each client.
    examples : the padded batches (x, y) of all steps, if they were loaded at once.
    """

    clients: Ids
    batches: Batches
    update: OptimizerStepSettings
    adjustments: TrainingAdjustments
    params: Parameters
    shifts: Rows | None
    earlier_steps: Tensor | None
    examples: tuple[Tensor, Tensor] | None
    states: Tensor
    deltas: Tensor
    losses: Tensor
    buffers: Tensor | None

    @property
    def device(self) -> torch.device:
        return self.deltas.device

    def read_vectors(self, row: int) -> ClientVectors:
        """Return a client's inputs. No matrix product reads them, so they need no aligned copy."""
        mask = self.adjustments.mask
        return ClientVectors(
            as_readonly_tensor(self.params if self.params.ndim == 1 else self.params[row], self.device),
            self.states[row],
            None if self.earlier_steps is None else self.earlier_steps[row : row + 1],
            None if self.shifts is None else as_readonly_tensor(self.shifts[row], self.device).contiguous(),
            None if mask is None else as_readonly_tensor(~mask[row], self.device),
        )
