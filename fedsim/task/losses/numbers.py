"""The base class of elementwise losses, which need one model output per element of the target."""

from __future__ import annotations

from abc import abstractmethod
from dataclasses import dataclass
from math import prod
from typing import TYPE_CHECKING, ClassVar

from fedsim.core import Targets
from fedsim.task.loss import Answer, Loss

if TYPE_CHECKING:
    from torch import Tensor


@dataclass(frozen=True, kw_only=True)
class ElementwiseLoss(Loss):
    """A loss that compares outputs and targets elementwise, and averages over the elements of each example."""

    answers: ClassVar[Answer] = "numbers"
    usual: ClassVar[tuple[str, ...]] = ("mse", "mae", "r2")

    @abstractmethod
    def entries(self, output: Tensor, y: Tensor) -> Tensor:
        """Return the loss of each element, for outputs and targets of the same shape and dtype."""

    def of(self, output: Tensor, y: Tensor) -> Tensor:
        """Return the loss of each example (B,). Outputs and targets must have the same number of elements."""
        return self.entries(*self.read(output, y)).reshape(len(y), -1).mean(1)

    def outputs(self, targets: Targets) -> int:
        """Return the number of elements in a target."""
        return targets.size

    def refusal(self, targets: Targets) -> str | None:
        """Accept any targets: labels 0..C-1 can be treated as numbers too."""
        return None

    def read(self, output: Tensor, y: Tensor) -> tuple[Tensor, Tensor]:
        """Return outputs in the targets' shape, and targets in the outputs' type."""
        if prod(output.shape) != prod(y.shape):
            raise ValueError(
                f"{self.kind} needs equal shapes, but outputs have shape {tuple(output.shape)} and targets "
                f"{tuple(y.shape)}"
            )
        return output.reshape(y.shape), y.to(output.dtype)
