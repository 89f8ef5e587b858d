"""Rates that follow, step by step, whether a client's gradients agree; FedHyper's half that clients have.

With b before the first step what the round's rates are multiplied by, g_k the gradient of step k, D the server's last
update, e and the bound those of a `Pace`:

    b_k = clip(b_{k-1} + <g_k, g_{k-1}> (1 - e sign <g_k, D>), 1/bound, bound),      b_1 = b_0

and step k is b_k times as long as `client.lr` and its schedule say. A gradient that agrees with an update that was
added has a negative product with it, so that agreement lengthens steps most. (Wang et al., ICLR 2024, arXiv 2310.03156;
the recurrence was reconstructed and is held to numeric tests.) Every row is a client of its own.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from fedsim.core.client_hooks import Pace

if TYPE_CHECKING:
    from torch import Tensor


class Pacing:
    """The rates of A clients in one round, as they train; those who have finished are the last rows."""

    def __init__(self, pace: Pace, first: float) -> None:
        self._pace, self._first = pace, first
        self._rates: Tensor | None = None
        self._before: Tensor | None = None
        self._last: Tensor | None = None

    def follow(self, gradients: Sequence[Tensor]) -> Tensor:
        """Take note of the gradients (A, *shape) of a step; return how much longer it is than the round's rate (A,)."""
        import torch

        flat = torch.cat([in_rows(gradient).double() for gradient in gradients], dim=1)
        if self._rates is None or self._before is None:
            self._rates = torch.full((len(flat),), self._first, dtype=torch.float64, device=flat.device)
        else:
            agreement = (flat * self._before[: len(flat)]).sum(1)  # who has finished since then lies behind
            if self._pace.last is not None:
                if self._last is None:
                    self._last = torch.as_tensor(self._pace.last, dtype=torch.float64, device=flat.device)
                agreement *= 1.0 - self._pace.epsilon * torch.sign((flat * self._last).sum(1))
            moved = self._rates[: len(flat)] + agreement
            self._rates = moved.clamp(1.0 / self._pace.bound, self._pace.bound)
        self._before = flat
        return self._rates / self._first  # the round's rates hold the first factor already


def in_rows(stacked: Tensor) -> Tensor:
    """Return tensors of A clients (A, *shape) as rows (A, n); a shape may have no axis."""
    return stacked.flatten(1) if stacked.ndim > 1 else stacked.unsqueeze(1)


def stretch(before: Sequence[Tensor], weights: Sequence[Tensor], factor: Tensor) -> None:
    """Make the way that weights (A, *shape) went from where they were `factor` (A,) times as long, in place."""
    for old, new in zip(before, weights, strict=True):
        each = factor.to(new.dtype).view(-1, *[1] * (new.ndim - 1))
        new.sub_(old).mul_(each).add_(old)
