"""A staleness weight that ignores the staleness."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, Literal

import numpy as np
from annotated_types import Ge

from fedsim.core.contracts import Ids, Vector
from fedsim.strategies.staleness import StalenessWeight


@dataclass(frozen=True, kw_only=True)
class Constant(StalenessWeight):
    """Give every update the same weight, whatever its staleness: w(tau) = value."""

    kind: Literal["constant"] = "constant"
    value: Annotated[float, Ge(0)] = 1.0
    """The weight of every update."""

    def compute(self, staleness: Ids) -> Vector:
        """Return the same weight, `value`, for every update."""
        return np.full(len(staleness), self.value)
