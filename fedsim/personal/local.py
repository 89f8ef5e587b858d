"""Local training only: the baseline without collaboration.

Each client trains a model v_i of its own, which starts from the run's initial parameters:

    every local step   v_i <- v_i - lr g_i(v_i)

Nothing is sent, and the server's model is empty. By default a client trains only in the rounds in which it takes part,
so that it does as many steps as under any other method.

State: v_i, all parameters and buffers, whatever `private` names.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass
from typing import ClassVar, Literal

from fedsim.core.personalization import ModelParts, PersonalMethod


@dataclass(frozen=True, kw_only=True)
class LocalOnly(PersonalMethod):
    """Local training only: every client keeps its whole model, and nothing is sent."""

    paper_name: ClassVar[str] = "Local"

    method: Literal["local"] = "local"
    every_round: bool = False
    """Train every client in every round, also when it does not take part."""
    reference: bool = False
    """Measure what a client reaches alone, as the entry `local` of `compare:` does. The clients of `evaluate.clients`
    train in every round, whatever their availability. Each keeps its model from the round in which a second model,
    trained on four fifths of its examples, scored best on the rest."""

    patterns_replace_default: ClassVar[bool] = False

    @property
    def trains_offline(self) -> bool:
        """Whether clients keep training their private models in rounds for which they are not selected."""
        return self.every_round

    def select_private(self, model: ModelParts) -> Collection[str]:
        """Return all of the model's tensors as private, because in local-only training clients share nothing."""
        return model.names
