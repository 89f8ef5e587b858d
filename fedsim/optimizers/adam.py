"""Adam for local training, selected by `client: {optimizer: adam}`."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, ClassVar, Literal

from fedsim.optimizers.base import Optimizer

if TYPE_CHECKING:
    from torch import Tensor


@dataclass(frozen=True, kw_only=True)
class Adam(Optimizer):
    """Adam for local training, with bias correction, computed as in `torch.optim.Adam`.

    Kingma and Ba, "Adam: a method for stochastic optimization", ICLR 2015, Algorithm 1. The state is m and v. Step t:

        m <- b1 m + (1 - b1) g;   v <- b2 v + (1 - b2) g^2;   w <- w - lr m / (1 - b1^t) / (sqrt(v / (1 - b2^t)) + eps)
    """

    name: Literal["adam"] = "adam"
    betas: tuple[float, float] = (0.9, 0.999)
    eps: float = 1e-8
    default_lr: ClassVar[float] = 0.001
    uses_step_count: ClassVar[bool] = True

    @property
    def num_state_vectors(self) -> int:
        """The number of model-sized vectors that Adam stores per client: two, for the first and second moments."""
        return 2

    def step(
        self, weight: Tensor, gradient: Tensor, slots: tuple[Tensor, ...], rate: float, count: float | Tensor
    ) -> None:
        """Take one Adam step, updating the weights and both moments in place."""
        first, second = slots
        beta1, beta2 = self.betas
        first.lerp_(gradient, 1 - beta1)
        second.mul_(beta2).addcmul_(gradient, gradient, value=1 - beta2)
        if isinstance(count, int | float):  # same operations as torch.optim, for bitwise identical results
            denominator = (second.sqrt() / (1 - beta2**count) ** 0.5).add_(self.eps)
            weight.addcdiv_(first, denominator, value=-(rate / (1 - beta1**count)))
        else:
            root = (1 - beta2**count) ** 0.5
            step_size = rate / (1 - beta1**count)
            # The powers are computed in float64, because 1 - beta2**count is tiny at first.
            denominator = second.sqrt().div_(root.to(weight.dtype)).add_(self.eps)
            weight.sub_(first.mul(step_size.to(weight.dtype)).div_(denominator))
