"""FedSA-LoRA (Guo et al., "Selective Aggregation for Low-Rank Adaptation in Federated Learning", ICLR 2025).

Clients train both factors, but send only A. Each client keeps its B_i between rounds, and computes with

    W0 + s B_i A*

B_i starts at zero. The server's B stays zero, so the method is evaluated with each client's own model.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

from fedsim.models.lora.methods.base import Factor, LoraMethod


@dataclass(frozen=True)
class FedSa(LoraMethod):
    """Aggregate A, and keep B on the clients."""

    name: str = "fedsa"
    private: ClassVar[Factor] = "B"
