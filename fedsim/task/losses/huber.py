"""The loss `huber`: a regression loss that is robust to outliers."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Annotated, Literal

from annotated_types import Gt

from fedsim.task.losses.elementwise import ElementwiseLoss

if TYPE_CHECKING:
    from torch import Tensor


@dataclass(frozen=True, kw_only=True)
class Huber(ElementwiseLoss):
    """Huber loss for regression. With e = output - y, it is e^2 / 2 if |e| <= delta, else delta (|e| - delta / 2).

    Huber, "Robust estimation of a location parameter", Annals of Mathematical Statistics 35, 1964.
    """

    kind: Literal["huber"] = "huber"
    delta: Annotated[float, Gt(0)] = 1.0
    """The error above which the loss is linear instead of quadratic."""

    def compute_loss_per_element(self, output: Tensor, y: Tensor) -> Tensor:
        """Return the Huber loss between each output and its target."""
        from torch.nn.functional import huber_loss

        return huber_loss(output, y, reduction="none", delta=self.delta)
