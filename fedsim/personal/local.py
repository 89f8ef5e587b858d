"""Local training only: the baseline without collaboration.

Each client trains a model v_i of its own, which starts from the run's initial parameters:

    every local step   v_i <- v_i - lr g_i(v_i)

Nothing is sent, and the server's model is empty. By default a client trains only in the rounds in which it takes part,
so that it does as many steps as under any other method.

State: v_i, all parameters and buffers.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from dataclasses import dataclass
from typing import Literal

from fedsim.core.personal import ModelParts, PersonalMethod


@dataclass(frozen=True, kw_only=True)
class LocalOnly(PersonalMethod):
    """Local training only: every client keeps its whole model, and nothing is sent."""

    method: Literal["local"] = "local"
    every_round: bool = False
    """Train every client in every round, also when it does not take part."""

    @property
    def trains_offline(self) -> bool:
        """Whether absent clients train too."""
        return self.every_round

    def problems(self) -> Iterator[tuple[str, str]]:
        """Reject `private`, because the whole model is private."""
        if self.private is not None:
            yield "private", "local keeps the whole model private; remove this key, or use `method: fedper`"

    def select_private(self, model: ModelParts) -> Collection[str]:
        """Return all tensors, because the whole model stays with each client."""
        return model.names
