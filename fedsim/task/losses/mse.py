"""Squared error."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, ClassVar, Literal

from fedsim.task.losses.numbers import ElementwiseLoss

if TYPE_CHECKING:
    from torch import Tensor


@dataclass(frozen=True, kw_only=True)
class Mse(ElementwiseLoss):
    """Squared error (output - y)^2 for regression, averaged over the elements of an example's target."""

    kind: Literal["mse"] = "mse"
    stacked: ClassVar[bool] = True

    def entries(self, output: Tensor, y: Tensor) -> Tensor:
        """Return the square of each difference."""
        return (output - y).square()

    def scores(self, output: Tensor) -> Tensor:
        """Return the output, which is the mean of the predicted normal distribution with variance 1."""
        return output

    def errors(self, logits: Tensor, bias: Tensor, y: Tensor, scale: Tensor) -> tuple[Tensor, Tensor]:
        """Return each client's loss, and its gradient scale 2 (z - y) / K with respect to the K outputs z."""
        away = (logits + bias.unsqueeze(1)).sub_(y.reshape(logits.shape))
        losses = away.square().mean(2).mul_(scale).sum(1)
        return losses, away.mul_(2.0 / logits.shape[2]).mul_(scale.unsqueeze(2))
