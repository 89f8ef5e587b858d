"""FedSA-LoRA (Guo et al., "Selective Aggregation for Low-Rank Adaptation in Federated Learning", ICLR 2025).

Clients train both LoRA factors, but send only A. Client i keeps its factor B_i between rounds. With the pretrained
weight W0, the scale s and the aggregated factor A*, its layer has the weight

    W0 + s B_i A*

B_i starts at zero. The server's B stays zero, so the method is evaluated with each client's own model.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

from fedsim.models.lora.methods.base import Factor, LoraMethod


@dataclass(frozen=True)
class FedSa(LoraMethod):
    """FedSA-LoRA: the server aggregates the LoRA factor A, and each client keeps its own factor B."""

    name: str = "fedsa"
    private_factor: ClassVar[Factor] = "B"
