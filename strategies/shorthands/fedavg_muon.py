r"""FedAvg with Muon on the server.

This is fedsim's own variant of Muon, which is by Jordan et al., "Muon: an optimizer for hidden layers in neural
networks", 2024. With x the global model and v the weighted mean of the participants' updates:

    m <- momentum m + v,   x <- x + server_lr T

In each weight matrix, T is the orthogonalized m at the length of m, with a weight decay. Elsewhere it is m.

This is short for `{name: fedavg, server_optimizer: {kind: muon}}`. Set the optimizer's options as in
`{name: fedavg_muon, server_optimizer: {shrink: 0.05}}`. The server optimizer `muon` gives the formula and the
departures from Muon. In an empty round, the model and the optimizer's state do not change.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar, Literal

from fedsim.core.server_optimizer import ServerOptimizer
from fedsim.optimizers.server.muon import Muon
from fedsim.strategies.shorthands.base import FedOpt

DEFAULT = Muon()


@dataclass(frozen=True, kw_only=True)
class FedAvgMuon(FedOpt):
    """FedAvg with fedsim's variant of Muon (Jordan et al. 2024) on the server.

    >>> FedAvgMuon().server_optimizer.kind
    'muon'
    """

    paper_name: ClassVar[str] = "FedAvg with Muon"
    privacy_kinds = ("dp_sgd", "local", "central")
    name: Literal["fedavg_muon"] = "fedavg_muon"
    server_optimizer: ServerOptimizer | None = DEFAULT
    """Options of the `muon` server optimizer."""

    @staticmethod
    def suggest_usage(name: str) -> str | None:
        """Return a hint for the optimizer's name, whose closest match is the unrelated `moon`."""
        return "did you mean 'fedavg_muon'?" if name.lower() == "muon" else None
