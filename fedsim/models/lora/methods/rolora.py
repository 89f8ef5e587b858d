"""RoLoRA (Chen et al., "Robust Federated Finetuning of LLMs via Alternating Optimization of LoRA", 2025).

Clients train the LoRA factor B in odd rounds and the factor A in even rounds. The other factor is the same for all
clients, so there is no aggregation error. B comes first, because A has no gradient while B is zero.

The factor that is not trained does not change at the server, and a client's stored update keeps the entries
from the last round in which that client trained it. A client that is only ever present in even rounds never trains B.
"""

from __future__ import annotations

from dataclasses import dataclass

from fedsim.models.lora.methods.base import Factor, LoraMethod


@dataclass(frozen=True)
class RoLora(LoraMethod):
    """RoLoRA: train and aggregate the LoRA factor B in odd rounds, and the factor A in even rounds."""

    name: str = "rolora"

    def get_factor_frozen_in_round(self, round: int) -> Factor:
        """Return the LoRA factor that is not trained in this round: A in odd rounds, and B in even rounds."""
        return "A" if round % 2 else "B"
