"""FedEx-LoRA (Singhal et al., ACL 2025)."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

from fedsim.models.lora.methods.base import LoraMethod


@dataclass(frozen=True)
class FedEx(LoraMethod):
    """Aggregate both factors, and add the aggregation error to the base."""

    name: str = "fedex"
    moves_base: ClassVar[bool] = True
