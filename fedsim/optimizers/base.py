"""The base class of client optimizers, which update one parameter tensor of many clients at once."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterator
from dataclasses import dataclass
from typing import TYPE_CHECKING, ClassVar

if TYPE_CHECKING:
    from torch import Tensor


@dataclass(frozen=True, kw_only=True)
class Optimizer(ABC):
    """Base class of the optimizers for local training. A subclass is a frozen dataclass of the optimizer's options.

    An optimizer keeps state vectors for each client, such as momentum. They have the parameters' size and start at
    zero. The field `name` selects the optimizer in a scenario.

    Examples
    --------
        client: {optimizer: adam, lr: 0.001, betas: [0.9, 0.99]}
    """

    name: str
    """The name that selects this optimizer in a scenario."""
    weight_decay: float = 0.0
    """The L2 coefficient. It is added to the gradient, or shrinks the weights directly, as in AdamW."""

    default_lr: ClassVar[float] = 0.1
    """The default of `client.lr`."""
    has_decoupled_decay: ClassVar[bool] = False
    """Whether `step` applies weight decay to the weights, instead of the caller adding it to the gradient."""
    uses_step_count: ClassVar[bool] = False
    """Whether a step depends on the number of earlier steps."""

    @property
    @abstractmethod
    def num_state_vectors(self) -> int:
        """The number of model-sized state vectors, such as momentum, that the optimizer keeps per client."""

    @abstractmethod
    def step(
        self, weight: Tensor, gradient: Tensor, slots: tuple[Tensor, ...], rate: float, count: float | Tensor
    ) -> None:
        """Take one optimizer step on a parameter tensor of a batch of clients, in place.

        Parameters
        ----------
        weight, gradient : the tensor and its gradient, with one client per entry of the first axis.
        slots : the optimizer's state tensors, with the same shape. They are updated in place too.
        rate : the learning rate.
        count : the optimizer's step counter, which is 1 in the first step. If the clients have different counters, pass
            a float64 tensor that broadcasts against `weight`.
        """

    def find_problems(self) -> Iterator[tuple[str, str]]:
        """Yield a (scenario key, error message) pair for each conflict between the optimizer's options."""
        yield from ()
