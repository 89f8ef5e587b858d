"""Adagrad for local training, selected by `client: {optimizer: adagrad}`."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, ClassVar, Literal

from fedsim.optimizers.base import Optimizer

if TYPE_CHECKING:
    from torch import Tensor


@dataclass(frozen=True, kw_only=True)
class Adagrad(Optimizer):
    """Adagrad for local training, computed as in `torch.optim.Adagrad`.

    Duchi, Hazan and Singer, "Adaptive subgradient methods for online learning and stochastic optimization", JMLR 2011,
    the diagonal form in section 1.1. With weights w, gradient g and state v:

        v <- v + g^2;   w <- w - lr g / (sqrt(v) + eps)
    """

    name: Literal["adagrad"] = "adagrad"
    eps: float = 1e-10
    default_lr: ClassVar[float] = 0.01

    @property
    def num_state_vectors(self) -> int:
        """The number of model-sized vectors that Adagrad stores per client: one, the sum of squared gradients."""
        return 1

    def step(
        self, weight: Tensor, gradient: Tensor, slots: tuple[Tensor, ...], rate: float, count: float | Tensor
    ) -> None:
        """Take one Adagrad step, updating the weights and the sum of squared gradients in place."""
        squares = slots[0].addcmul_(gradient, gradient, value=1)
        weight.addcdiv_(gradient, squares.sqrt().add_(self.eps), value=-rate)
