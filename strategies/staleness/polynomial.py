"""A staleness weight that decays as a power of the staleness."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, Literal

import numpy as np
from annotated_types import Ge

from fedsim.core.contracts import Ids, Vector
from fedsim.strategies.staleness import StalenessWeight


@dataclass(frozen=True, kw_only=True)
class Polynomial(StalenessWeight):
    """Discount an update by a power of its staleness tau: w(tau) = (1 + tau)^-exponent.

    >>> Polynomial().compute(np.array([0, 3])).tolist()
    [1.0, 0.5]
    """

    kind: Literal["polynomial"] = "polynomial"
    exponent: Annotated[float, Ge(0)] = 0.5
    """How fast the weight decays; 0 gives every update the weight 1."""

    def compute(self, staleness: Ids) -> Vector:
        """Return the weight (1 + staleness)^-exponent of each update."""
        # NumPy's vectorized power rounds differently on different processors.
        return np.array([(1.0 + tau) ** -self.exponent for tau in staleness.tolist()], np.float64)
