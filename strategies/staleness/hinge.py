"""A staleness weight that is 1 up to a threshold and then decays."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, Literal

import numpy as np
from annotated_types import Ge

from fedsim.core.contracts import Ids, Vector
from fedsim.strategies.staleness import StalenessWeight


@dataclass(frozen=True, kw_only=True)
class Hinge(StalenessWeight):
    """Discount only updates with a staleness tau above b: w(tau) = 1 / (a (tau - b) + 1), and 1 up to b.

    >>> Hinge(a=0.5, b=1).compute(np.array([0, 1, 3])).tolist()
    [1.0, 1.0, 0.5]
    """

    kind: Literal["hinge"] = "hinge"
    a: Annotated[float, Ge(0)] = 10.0
    """The slope: how fast the weight decays above the threshold."""
    b: Annotated[float, Ge(0)] = 4.0
    """The threshold: the largest staleness that has the weight 1."""

    def compute(self, staleness: Ids, scale: Vector | float = 1.0) -> Vector:
        """Return each update's weight: 1 up to a staleness threshold, and decreasing above it.

        The threshold is the option `b` multiplied by the argument `scale`, which is one number or one number per
        update.
        """
        weights: Vector = 1.0 / (self.a * np.maximum(staleness - self.b * scale, 0.0) + 1.0)
        return weights
