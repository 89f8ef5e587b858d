"""The `faults:` section of a scenario, which injects random client crashes, lost messages and NaN updates.

A faulty client differs from an absent one: it was selected and then failed. The engine injects the faults drawn here.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, Literal

import numpy as np
from annotated_types import Ge, Le

from fedsim.core.contracts import Ids
from fedsim.core.rng import Mask, derive_rng_key, draw_uniforms

Fault = Literal["crash", "message_loss", "nan"]
FAULTS: tuple[Fault, ...] = ("crash", "message_loss", "nan")


@dataclass(frozen=True, kw_only=True)
class Faults:
    """Probabilities with which a participating client fails in a round, independently over clients and rounds.

    A client has at most one fault per round. A crash takes precedence over a lost message, and a lost message over a
    NaN. A message is therefore lost with probability (1 - crash) * message_loss, and so on.
    """

    crash: Annotated[float, Ge(0), Le(1)] = 0.0
    """The probability that a participating client crashes before it replies."""
    message_loss: Annotated[float, Ge(0), Le(1)] = 0.0
    """The probability that a client trains, but its reply never reaches the server."""
    nan: Annotated[float, Ge(0), Le(1)] = 0.0
    """The probability that a client's update contains a NaN."""

    @property
    def success_probability(self) -> float:
        """The probability that a participating client suffers no injected fault in a round."""
        return (1 - self.crash) * (1 - self.message_loss) * (1 - self.nan)

    def find_lost_replies(self, seed: int, round: int, clients: Ids) -> Mask:
        """Return a mask of the clients whose reply is lost in a round, by a crash or a lost message."""
        masks = self.draw_faults(seed, round, clients)
        return masks["crash"] | masks["message_loss"]

    def remove_failed_clients(self, seed: int, round: int, clients: Ids) -> Ids:
        """Return the IDs of those `clients` that suffer no injected fault in a round."""
        survivors: Ids = clients[~np.logical_or.reduce([*self.draw_faults(seed, round, clients).values()])]
        return survivors

    def draw_faults(self, seed: int, round: int, clients: Ids) -> dict[Fault, Mask]:
        """Draw the injected faults of a round. Return a mask over `clients` for each kind of fault.

        A client's fault depends only on (seed, round, client), not on the other participants.
        """
        healthy = np.ones(len(clients), bool)
        masks: dict[Fault, Mask] = {}
        for kind in FAULTS:
            masks[kind] = healthy & (
                draw_uniforms(derive_rng_key(seed, f"faults.{kind}"), round, clients) < getattr(self, kind)
            )
            healthy &= ~masks[kind]
        return masks
