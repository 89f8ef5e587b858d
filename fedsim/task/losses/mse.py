"""The loss `mse`: mean squared error for regression."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, ClassVar, Literal

from fedsim.task.losses.elementwise import ElementwiseLoss

if TYPE_CHECKING:
    from torch import Tensor


@dataclass(frozen=True, kw_only=True)
class Mse(ElementwiseLoss):
    """Squared error (output - y)^2 for regression, averaged over the elements of an example's target."""

    kind: Literal["mse"] = "mse"
    has_analytic_gradient: ClassVar[bool] = True

    def compute_loss_per_element(self, output: Tensor, y: Tensor) -> Tensor:
        """Return the squared difference between each output and its target."""
        return (output - y).square()

    def compute_fisher_scores(self, output: Tensor) -> Tensor:
        """Return the values whose squared gradients are the diagonal Fisher information under the squared error.

        These are the model's outputs themselves, because this loss corresponds to a Gaussian with unit variance.
        """
        return output

    def compute_loss_and_gradient(
        self, logits: Tensor, bias: Tensor, y: Tensor, scale: Tensor
    ) -> tuple[Tensor, Tensor]:
        """Return each client's weighted squared error, and its gradient with respect to the outputs.

        For an example with K outputs z, targets y and the weight `scale`, the gradient is scale * 2 (z - y) / K.
        """
        residual = (logits + bias.unsqueeze(1)).sub_(y.reshape(logits.shape))
        losses = residual.square().mean(2).mul_(scale).sum(1)
        return losses, residual.mul_(2.0 / logits.shape[2]).mul_(scale.unsqueeze(2))
