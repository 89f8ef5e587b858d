"""The interface of a federated LoRA method: which factors train, which are sent, and whether base weights change."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar, Literal

Factor = Literal["A", "B"]


@dataclass(frozen=True)
class LoraMethod:
    """The base class of federated LoRA variants, which decide which of the factors A and B are trained and sent.

    The scenario's strategy aggregates the factors that the clients send.

    Attributes
    ----------
    name : the value of `model.lora.method` that selects the variant.

    Examples
    --------
    >>> from fedsim.models.lora.methods.rolora import RoLora
    >>> RoLora().get_factor_frozen_in_round(round=1)
    'A'
    """

    name: str = ""

    frozen_factor: ClassVar[Factor | None] = None
    """The LoRA factor (A or B) that is never trained and keeps its initial value, or None."""
    private_factor: ClassVar[Factor | None] = None
    """The LoRA factor (A or B) that each client keeps and does not send to the server, or None."""
    updates_base_weights: ClassVar[bool] = False
    """Whether the server adds the error of averaging the factors separately to the frozen pretrained weights."""

    def get_factor_frozen_in_round(self, round: int) -> Factor | None:
        """Return the LoRA factor (A or B) that is frozen for this round only, or None if there is none.

        Methods such as RoLoRA train the two factors in alternate rounds.
        """
        return None
