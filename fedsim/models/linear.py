"""The model `linear`: multinomial logistic regression."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal

from fedsim.models.mlp import DenseNetwork


@dataclass(frozen=True, kw_only=True)
class Linear(DenseNetwork):
    """Multinomial logistic regression on the flattened example."""

    name: Literal["linear"] = "linear"
