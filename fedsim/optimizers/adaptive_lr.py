"""FedHyper's client-side learning rate scheduler, which adapts the learning rate after every local step.

`fedsim.strategies.corrections.fedhyper` gives the equations of the additive and the multiplicative step rule. The class
of the settings selects one of them. Each row of a tensor belongs to one client.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

from fedsim.core.client_hooks import AdaptiveLrSettings

if TYPE_CHECKING:
    from torch import Tensor


MAX_GROWTH = 1.1
"""The most that one step multiplies the learning rate by, under the authors' rule."""


@dataclass(frozen=True)
class MultiplicativeFedHyperSettings(AdaptiveLrSettings):
    """Settings that make FedHyper multiply a client's learning rate by a factor after each local step.

    FedHyper's default variant adds a term to the learning rate instead. This variant follows the authors' code.

    Attributes
    ----------
    server_update : the server's last update of the global model. This variant requires it.
    epsilon : how strongly that update influences the learning rate, already divided by the number of participants.
    """


class AdaptiveLrScheduler:
    """FedHyper's scheduler, which adapts each client's learning rate after every local step.

    One instance serves a group of clients that train together in one round. Every tensor has one row per client. Order
    the clients by decreasing number of local steps, so that those that finish first are in the last rows.

    For each local step:

    1. Call `compute_lr_multipliers` to get each client's learning rate multiplier.
    2. Take the optimizer step, and scale it by the multipliers with `scale_optimizer_step_per_client`.
    3. Call `update_lr_multipliers`.
    """

    def __init__(self, pace: AdaptiveLrSettings, first: float) -> None:
        self._settings = pace
        self._first_factor = first
        self._rates: Tensor | None = None
        self._previous: Tensor | None = None
        self._server_update: Tensor | None = None

    def compute_lr_multipliers(self, gradients: Sequence[Tensor]) -> Tensor:
        """Return the factor by which FedHyper scales each client's learning rate in the next local step.

        `gradients` holds the gradients of that step.
        """
        import torch

        if isinstance(self._settings, MultiplicativeFedHyperSettings):
            count = len(gradients[0])
            device = gradients[0].device
            return torch.ones(count, dtype=torch.float64, device=device) if self._rates is None else self._rates[:count]
        flat = torch.cat([flatten_to_one_row_per_client(gradient).double() for gradient in gradients], dim=1)
        if self._rates is None or self._previous is None:
            self._rates = torch.full((len(flat),), self._first_factor, dtype=torch.float64, device=flat.device)
        else:
            agreement = (flat * self._previous[: len(flat)]).sum(1)  # finished clients are the last rows
            if self._settings.server_update is not None:
                if self._server_update is None:
                    self._server_update = torch.as_tensor(
                        self._settings.server_update, dtype=torch.float64, device=flat.device
                    )
                agreement *= 1.0 - self._settings.epsilon * torch.sign((flat * self._server_update).sum(1))
            moved = self._rates[: len(flat)] + agreement
            self._rates = moved.clamp(1.0 / self._settings.bound, self._settings.bound)
        self._previous = flat
        return self._rates / self._first_factor  # the round's learning rate already includes the first factor

    def update_lr_multipliers(self, before: Sequence[Tensor], weights: Sequence[Tensor]) -> None:
        """Adapt FedHyper's multiplier of each client's learning rate, given the local step that was just taken.

        `before` holds the parameters before the step, and `weights` holds them after it. FedHyper has an additive and a
        multiplicative variant. In the additive variant, this method does nothing.
        """
        import torch

        if not isinstance(self._settings, MultiplicativeFedHyperSettings):
            return
        step = torch.cat(
            [flatten_to_one_row_per_client(new - old).double() for old, new in zip(before, weights, strict=True)], dim=1
        )
        if self._rates is None or self._previous is None or self._server_update is None:
            # As in the authors' code, the first step changes nothing, and the server's update takes its place.
            self._server_update = torch.as_tensor(self._settings.server_update, dtype=torch.float64, device=step.device)
            self._rates = step.new_ones(len(step))
            self._previous = self._server_update.expand_as(step)
            return
        growth = (
            1.0
            + (step * self._previous[: len(step)]).sum(1)
            + self._settings.epsilon * (step * self._server_update).sum(1)
        )
        rates = self._rates[: len(step)] * growth.clamp(max=MAX_GROWTH)
        self._rates = rates.clamp(1.0 / self._settings.bound, self._settings.bound)
        self._previous = step


def flatten_to_one_row_per_client(stacked: Tensor) -> Tensor:
    """Flatten a tensor whose first axis is the client into a matrix with one row per client."""
    return stacked.flatten(1) if stacked.ndim > 1 else stacked.unsqueeze(1)


def scale_optimizer_step_per_client(before: Sequence[Tensor], weights: Sequence[Tensor], factor: Tensor) -> None:
    """Multiply each client's last optimizer step by that client's `factor`, by changing `weights` in place.

    `before` holds the parameters before the step, and `weights` the parameters after it.
    """
    for old, new in zip(before, weights, strict=True):
        column = factor.to(new.dtype).view(-1, *[1] * (new.ndim - 1))
        new.sub_(old).mul_(column).add_(old)
