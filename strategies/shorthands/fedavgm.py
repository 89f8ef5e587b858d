r"""FedAvgM: FedAvg with momentum on the server.

Hsu, Qi and Brown, "Measuring the effects of non-identical data distribution for federated visual classification", 2019,
arXiv 1909.06335. With x the global model and v the weighted mean of the participants' updates:

    m <- momentum m + v,   x <- x + server_lr m

This is short for `{name: fedavg, server_optimizer: {kind: momentum}}`. Set the optimizer's options as in
`{name: fedavgm, server_optimizer: {momentum: 0.5}}`. In an empty round, the model and the optimizer's state do not
change.

Departure from the paper: this is the heavy ball, while the paper's experiments use Nesterov's momentum. For that, write
`{name: fedavgm, server_optimizer: {nesterov: true}}`.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal

from fedsim.core.server_optimizer import ServerOptimizer
from fedsim.optimizers.server.momentum import Momentum
from fedsim.strategies.shorthands.base import FedOpt

DEFAULT = Momentum()


@dataclass(frozen=True, kw_only=True)
class FedAvgM(FedOpt):
    """FedAvgM: FedAvg with momentum on the server (Hsu et al. 2019).

    >>> FedAvgM().server_optimizer.kind
    'momentum'
    """

    privacy_kinds = ("dp_sgd", "local", "central")
    name: Literal["fedavgm"] = "fedavgm"
    server_optimizer: ServerOptimizer | None = DEFAULT
    """Options of the `momentum` server optimizer."""
