"""The interface of a federated LoRA method: which factors train, which are sent, and whether base weights change."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar, Literal

Factor = Literal["A", "B"]


@dataclass(frozen=True)
class LoraMethod:
    """A federated variant of LoRA. The scenario's strategy aggregates whatever the method lets the clients send."""

    name: str = ""

    frozen: ClassVar[Factor | None] = None
    """The factor that keeps its initial value."""
    private: ClassVar[Factor | None] = None
    """The factor that each client keeps for itself."""
    moves_base: ClassVar[bool] = False
    """Whether the server adds the aggregation error to the frozen base weights W0."""

    def paused(self, round: int) -> Factor | None:
        """Return the factor that does not train in a round (from 1), although it trains in others."""
        return None
