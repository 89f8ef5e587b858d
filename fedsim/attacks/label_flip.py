"""Label flip: train on the labels classes - 1 - y, and send scale times the row."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Annotated, Literal

from annotated_types import Ge

from fedsim.attacks.base import Attack, Attacker
from fedsim.core import ClientData, ClientSetup
from fedsim.core.contracts import Vector
from fedsim.core.training_step import Tensor, TrainingStep


@dataclass(frozen=True, kw_only=True)
class LabelFlip(Attack):
    """Train on reversed labels."""

    privacy_kinds = ("dp_sgd", "local")

    kind: Literal["label_flip"] = "label_flip"
    scale: Annotated[float, Ge(0)] = 1.0
    """The factor on the update."""

    def find_problems_with(self, data: ClientData) -> Iterator[tuple[str, str]]:
        """Require classes."""
        if not data.num_classes:
            yield "kind", "label_flip needs class labels, but the targets are numbers; choose another attack"

    def poison_batch(self, step: TrainingStep, x: Tensor, y: Tensor, setup: ClientSetup) -> tuple[Tensor, Tensor]:
        """Reverse the labels, except the ignored ones. A one-hot row is reversed too."""
        if setup.outputs is not None and setup.outputs.meaning == "distribution":
            return x, y.flip(1)
        return x, y.where(y < 0, setup.data.num_classes - 1 - y)

    def forge(self, row: Vector, attacker: Attacker) -> Vector:
        """Scale the row."""
        return self.scale * row
