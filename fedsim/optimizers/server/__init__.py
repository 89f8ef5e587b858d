"""Server optimizers, which transform the rule's update before it is added to the parameters.

An `UpdateTransform` in this package with a `kind` field is discovered automatically, and can be selected in
`strategy.server_optimizer`. With x the parameters, v the aggregated update and T the transform, the server's step is

    x <- x + rate (T(v) - server_weight_decay x),      rate = server_lr, adjusted for the round by server_schedule
"""

from __future__ import annotations

from functools import cache
from typing import Any

from fedsim.core.config.catalog import discover_config_classes
from fedsim.core.server_optimizer import ServerOptimizer, ServerStepInfo, UpdateTransform
from fedsim.optimizers.server.adam import Adam


@cache
def get_catalog() -> dict[str, type[Any]]:
    """Return the classes of the server optimizers, by their names in `server_optimizer: {kind: ...}`.

    >>> get_catalog()["adam"] is Adam
    True
    """
    return discover_config_classes(__name__, __path__, "kind")


__all__ = ["UpdateTransform"]
