"""User code that works only with real NumPy arrays."""

from dataclasses import dataclass

import numpy as np

from fedsim.core.client_hooks import TrainingAdjustments
from fedsim.strategies.corrections.scaffold import Scaffold


def _require_numpy(*arrays):
    if not all(type(array) is np.ndarray for array in arrays):
        raise TypeError(f"expected NumPy arrays, got {[type(array).__name__ for array in arrays]}")


@dataclass(frozen=True, kw_only=True)
class InPlaceScaffold(Scaffold):
    """SCAFFOLD, written so that it modifies its arguments."""

    def before_training(self, lane):
        shift = lane.stored["control"]
        _require_numpy(shift, lane.params, lane.shared["c"])
        np.subtract(lane.shared["c"], shift, out=shift)
        return TrainingAdjustments(shift=shift)

    def after_training(self, lane, trained):
        _require_numpy(trained.delta, trained.shift, lane.stored["control"])
        return super().after_training(lane, trained)

    def get_reference_vectors(self, lane):
        _require_numpy(lane.stored["control"])
        return lane.stored
