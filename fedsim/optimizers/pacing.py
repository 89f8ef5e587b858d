"""FedHyper's client-side learning rate scheduler, which adapts the learning rate after every local step.

`fedsim.strategies.corrections.fedhyper` gives the equations of both step rules. A `Pace` selects the additive rule, and
an `AuthorsPace` selects the multiplicative rule of the authors' code. Each row of a tensor belongs to one client.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

from fedsim.core.client_hooks import Pace

if TYPE_CHECKING:
    from torch import Tensor


MAX_GROWTH = 1.1
"""The most that one step multiplies the learning rate by, under the authors' rule."""


@dataclass(frozen=True)
class AuthorsPace(Pace):
    """Selects the step rule of the FedHyper authors' code.

    `last` is required, and `epsilon` is already divided by the cohort size.
    """


class AdaptiveRates:
    """The learning rate factors of A clients during one round. Clients that have finished are the last rows.

    For every step, call `compute_factors`, take the step, `scale_steps` it by the returned factors, and then call
    `observe`.
    """

    def __init__(self, pace: Pace, first: float) -> None:
        self._pace, self._first = pace, first
        self._rates: Tensor | None = None
        self._before: Tensor | None = None
        self._last: Tensor | None = None

    def compute_factors(self, gradients: Sequence[Tensor]) -> Tensor:
        """Return the factors (A,) on the round's learning rate for the step with these gradients (A, *shape)."""
        import torch

        if isinstance(self._pace, AuthorsPace):
            count, device = len(gradients[0]), gradients[0].device
            return torch.ones(count, dtype=torch.float64, device=device) if self._rates is None else self._rates[:count]
        flat = torch.cat([flatten_to_rows(gradient).double() for gradient in gradients], dim=1)
        if self._rates is None or self._before is None:
            self._rates = torch.full((len(flat),), self._first, dtype=torch.float64, device=flat.device)
        else:
            agreement = (flat * self._before[: len(flat)]).sum(1)  # finished clients are the last rows
            if self._pace.last is not None:
                if self._last is None:
                    self._last = torch.as_tensor(self._pace.last, dtype=torch.float64, device=flat.device)
                agreement *= 1.0 - self._pace.epsilon * torch.sign((flat * self._last).sum(1))
            moved = self._rates[: len(flat)] + agreement
            self._rates = moved.clamp(1.0 / self._pace.bound, self._pace.bound)
        self._before = flat
        return self._rates / self._first  # the round's learning rate already includes the first factor

    def observe(self, before: Sequence[Tensor], weights: Sequence[Tensor]) -> None:
        """Update the factors of the authors' rule from the step that moved `before` to `weights` (A, *shape)."""
        import torch

        if not isinstance(self._pace, AuthorsPace):
            return
        step = torch.cat([flatten_to_rows(new - old).double() for old, new in zip(before, weights, strict=True)], dim=1)
        if self._rates is None or self._before is None or self._last is None:
            # As in the authors' code, the first step changes nothing, and the server's update takes its place.
            self._last = torch.as_tensor(self._pace.last, dtype=torch.float64, device=step.device)
            self._rates, self._before = step.new_ones(len(step)), self._last.expand_as(step)
            return
        growth = 1.0 + (step * self._before[: len(step)]).sum(1) + self._pace.epsilon * (step * self._last).sum(1)
        rates = self._rates[: len(step)] * growth.clamp(max=MAX_GROWTH)
        self._rates, self._before = rates.clamp(1.0 / self._pace.bound, self._pace.bound), step


def flatten_to_rows(stacked: Tensor) -> Tensor:
    """Flatten the tensors of A clients from (A, *shape) to (A, n). The shape may be empty."""
    return stacked.flatten(1) if stacked.ndim > 1 else stacked.unsqueeze(1)


def scale_steps(before: Sequence[Tensor], weights: Sequence[Tensor], factor: Tensor) -> None:
    """Scale each client's step from `before` to `weights` (A, *shape) by `factor` (A,), in place."""
    for old, new in zip(before, weights, strict=True):
        each = factor.to(new.dtype).view(-1, *[1] * (new.ndim - 1))
        new.sub_(old).mul_(each).add_(old)
