"""Server optimisers: transforms of the update, applied before it is added to the parameters. One a file.

Every module here that defines a `Transform` with a field `kind` is discovered by itself, and may stand under
`strategy.server_optimizer`. After it comes the step of the server, with x the parameters and T the transform:

    x <- x + rate (T(v) - server_weight_decay x),      rate = server_lr times what server_schedule says of the round
"""

from __future__ import annotations

from functools import cache
from typing import Any

from fedsim.core.config.catalogue import discover
from fedsim.core.server_optimizer import Moments, Server, ServerOptimizer, Transform
from fedsim.optimizers.server.adam import Adam
from fedsim.optimizers.server.momentum import Momentum


@cache
def catalogue() -> dict[str, type[Any]]:
    """Return every transform by the word that names it in `server_optimizer: {kind: ...}`."""
    return discover(__name__, __path__, "kind")


__all__ = ["Adam", "Moments", "Momentum", "Server", "ServerOptimizer", "Transform", "catalogue"]
