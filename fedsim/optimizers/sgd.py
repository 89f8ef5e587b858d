"""SGD with optional momentum for local training, the default of `client.optimizer`."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import TYPE_CHECKING, Literal

from fedsim.optimizers.base import Optimizer

if TYPE_CHECKING:
    from torch import Tensor


@dataclass(frozen=True, kw_only=True)
class Sgd(Optimizer):
    """SGD for local training, with optional heavy-ball or Nesterov momentum, computed as in `torch.optim.SGD`.

    With weights w, gradient g and velocity v (Polyak 1964; Sutskever et al., ICML 2013):

        v <- momentum v + g;   w <- w - lr v,   or with `nesterov`   w <- w - lr (g + momentum v)

    Without momentum, the optimizer has no state.
    """

    name: Literal["sgd"] = "sgd"
    momentum: float = 0.0
    nesterov: bool = False

    @property
    def num_state_vectors(self) -> int:
        """The number of model-sized vectors that SGD stores per client: one with momentum, and none without."""
        return 1 if self.momentum else 0

    def step(
        self, weight: Tensor, gradient: Tensor, slots: tuple[Tensor, ...], rate: float, count: float | Tensor
    ) -> None:
        """Take one SGD step, updating the weights and the velocity in place."""
        if slots:
            velocity = slots[0].mul_(self.momentum).add_(gradient)
            gradient = gradient.add(velocity, alpha=self.momentum) if self.nesterov else velocity
        weight.add_(gradient, alpha=-rate)

    def find_problems(self) -> Iterator[tuple[str, str]]:
        """Yield a validation error if SGD's option `nesterov` is set while the momentum is 0."""
        if self.nesterov and not self.momentum:
            yield "nesterov", "needs momentum, which is 0; set a momentum such as 0.9, or remove nesterov"
