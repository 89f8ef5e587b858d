"""Injected client faults, drawn from keyed generators like all other randomness.

A fault differs from an absence: the client was selected and then failed. The engine injects the faults drawn here.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, Literal

import numpy as np
from annotated_types import Ge, Le

from fedsim.core.contracts import Ids
from fedsim.core.rng import Mask, digest, uniforms

Fault = Literal["crash", "message_loss", "nan"]
FAULTS: tuple[Fault, ...] = ("crash", "message_loss", "nan")


@dataclass(frozen=True, kw_only=True)
class Faults:
    """Probabilities with which a participating client fails in a round, independently over clients and rounds.

    A client has at most one fault per round. A crash takes precedence over a lost message, and a lost message over a
    NaN. A message is therefore lost with probability (1 - crash) * message_loss, and so on.
    """

    crash: Annotated[float, Ge(0), Le(1)] = 0.0
    """The client dies before it replies."""
    message_loss: Annotated[float, Ge(0), Le(1)] = 0.0
    """The client trains, but its reply never arrives."""
    nan: Annotated[float, Ge(0), Le(1)] = 0.0
    """The reply holds a NaN."""

    @property
    def replying(self) -> float:
        """The probability that a participating client has no fault."""
        return (1 - self.crash) * (1 - self.message_loss) * (1 - self.nan)

    def silent(self, seed: int, round: int, clients: Ids) -> Mask:
        """Return the mask of the clients whose reply never arrives."""
        struck = self.events(seed, round, clients)
        return struck["crash"] | struck["message_loss"]

    def spared(self, seed: int, round: int, clients: Ids) -> Ids:
        """Return the ids of the clients that have no fault."""
        spared: Ids = clients[~np.logical_or.reduce([*self.events(seed, round, clients).values()])]
        return spared

    def events(self, seed: int, round: int, clients: Ids) -> dict[Fault, Mask]:
        """Return, for each kind of fault, the mask of the clients that have it.

        A client's fault depends only on (seed, round, client), not on the other participants.
        """
        sound = np.ones(len(clients), bool)
        struck: dict[Fault, Mask] = {}
        for kind in FAULTS:
            struck[kind] = sound & (uniforms(digest(seed, f"faults.{kind}"), round, clients) < getattr(self, kind))
            sound &= ~struck[kind]
        return struck
