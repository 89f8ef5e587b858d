"""AdamW for local training, selected by `client: {optimizer: adamw}`."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, ClassVar, Literal

from fedsim.optimizers.adam import Adam

if TYPE_CHECKING:
    from torch import Tensor


@dataclass(frozen=True, kw_only=True)
class AdamW(Adam):
    """AdamW for local training: multiply the weights by 1 - lr * weight_decay, and then take an Adam step.

    Loshchilov and Hutter, "Decoupled weight decay regularization", ICLR 2019, Algorithm 2. The default `weight_decay`
    is 0 in fedsim, but 0.01 in PyTorch.
    """

    name: Literal["adamw"] = "adamw"  # type: ignore[assignment]  # Each optimizer has its own name.
    has_decoupled_decay: ClassVar[bool] = True

    def step(
        self, weight: Tensor, gradient: Tensor, slots: tuple[Tensor, ...], rate: float, count: float | Tensor
    ) -> None:
        """Take one AdamW step, updating the weights and both moments in place."""
        if self.weight_decay:
            weight.mul_(1 - rate * self.weight_decay)  # decay first, so that the step itself is not decayed
        super().step(weight, gradient, slots, rate, count)
