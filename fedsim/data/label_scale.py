"""What undoes `scale_label` for the metrics.

A *conversion* is an array (examples, 3, *target_shape). It holds each example's label in its own unit, and the mean and
the standard deviation that scaled it. Each example needs its own, because a batch may mix the scales of many clients.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import numpy as np
import numpy.typing as npt

from fedsim.core import ClientData

Conversion = npt.NDArray[np.floating[Any]]


@dataclass(frozen=True)
class LabelScale:
    """The conversions of a dataset's `y`, of its test set, and of the examples that the server holds."""

    rows: Conversion
    test: Conversion
    is_by_client: bool
    server: Conversion | None = None

    def build_conversion(self, y: npt.NDArray[Any]) -> Conversion | None:
        """Return the conversion of any scaled targets, or None if it depends on their clients."""
        if self.is_by_client:
            return None
        _, mean, std = self.test[0].astype(np.float64)
        return np.stack(np.broadcast_arrays(y * std + mean, mean, std), 1)


def get_label_scale(data: ClientData) -> LabelScale | None:
    """Return None if the metrics take the targets as they are."""
    return getattr(data, "label_scale", None)
