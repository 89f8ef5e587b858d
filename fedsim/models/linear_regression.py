"""The model `linear-regression`: a single linear layer that predicts real numbers."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal

from fedsim.models.mlp import DenseNetwork


@dataclass(frozen=True, kw_only=True)
class LinearRegression(DenseNetwork):
    """Linear regression on the flattened example, with one output for each component of the target."""

    name: Literal["linear-regression"] = "linear-regression"
