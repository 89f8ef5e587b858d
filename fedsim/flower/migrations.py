"""The model in the state that an earlier release saved for a deployment."""

from __future__ import annotations

import numpy as np

from fedsim.core.contracts import Parameters
from fedsim.core.state_serialization import Arrays
from fedsim.flower.flat_model import FlatModel, cast_values

CURRENT_INTEGERS = "#current_integers"
"""Missing in a state of release 0.6, which may have kept the initial integers."""


def migrate_model(model: FlatModel, params: Parameters, saved: Arrays) -> Parameters:
    """Return the vector in the model's type. Replace kept integers that differ from it by more than rounding."""
    # Release 0.5 saved every model in float32, and kept nothing beside the vector.
    params = params.astype(model.dtype, copy=False)
    for name, kept in model.kept.items():
        if CURRENT_INTEGERS not in saved and model.dtypes[name].kind != "f":
            mean = params[model.slices[name]]
            is_stale = ~np.isclose(kept, mean, rtol=2**-22, atol=0.5)
            kept[is_stale] = cast_values(mean[is_stale], kept.dtype)
    return params
