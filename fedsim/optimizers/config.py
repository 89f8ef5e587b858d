"""The base class of client optimizers: a frozen config that takes one step on one tensor of many clients."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterator
from dataclasses import dataclass
from typing import TYPE_CHECKING, ClassVar

if TYPE_CHECKING:
    from torch import Tensor


@dataclass(frozen=True, kw_only=True)
class Optimizer(ABC):
    """The options and the step of a client optimizer. A subclass defines `name: Literal["..."]`.

    An optimizer keeps some state vectors per client, its *slots*. They have the parameters' size and start at zero.
    """

    name: str
    """The name that selects this optimizer in a scenario."""
    weight_decay: float = 0.0
    """The L2 coefficient. It is added to the gradient, or shrinks the weights directly if `decoupled`."""

    decoupled: ClassVar[bool] = False
    """Whether `step` applies weight decay to the weights, instead of the caller adding it to the gradient."""
    counts: ClassVar[bool] = False
    """Whether a step depends on the number of earlier steps."""

    @property
    @abstractmethod
    def slots(self) -> int:
        """The number of state vectors per client."""

    @abstractmethod
    def step(
        self, weight: Tensor, gradient: Tensor, slots: tuple[Tensor, ...], rate: float, count: float | Tensor
    ) -> None:
        """Update `weight` (A, *shape) and the slots in place. The gradient and the slots have the same shape.

        `count` is the number of this step, starting at 1. If it differs between clients, it is a float64 tensor (A, 1,
        ...).
        """

    def problems(self) -> Iterator[tuple[str, str]]:
        """Yield (key, message) for incompatible options."""
        yield from ()
