"""The base class of `task.loss`: a frozen config that computes losses from outputs and targets."""

from __future__ import annotations

from abc import ABC, abstractmethod
from dataclasses import dataclass
from typing import TYPE_CHECKING, ClassVar, Literal

from fedsim.core import Targets
from fedsim.task.masking import holds_tokens, share_unmasked

if TYPE_CHECKING:
    from torch import Tensor


Answer = Literal["classes", "yes or no", "numbers", "any"]
"""What a model's outputs mean: class scores, binary logits, real values, or unknown (`any`)."""
_TINY = 1e-20
"""Replaces a divisor of 0, which occurs if all targets of a batch are masked."""


@dataclass(frozen=True, kw_only=True)
class Loss(ABC):
    """A loss function. Each subclass has a field `kind` with its name in the scenario.

    A subclass implements `of`, `outputs` and `refusal`. It imports PyTorch inside its methods, so that validating a
    scenario does not load it.
    """

    kind: str
    """The name of this loss."""

    answers: ClassVar[Answer]
    """What the outputs mean under this loss, which determines the metrics that apply."""
    usual: ClassVar[tuple[str, ...]] = ()
    """The names of the default metrics."""
    brought: ClassVar[bool] = False
    """Whether this loss is user code."""
    stacked: ClassVar[bool] = False
    """Whether this loss implements `errors`, which the batched kernel for linear layers needs."""

    @abstractmethod
    def of(self, output: Tensor, y: Tensor) -> Tensor:
        """Return the loss of each example (B,), given the model's outputs (B, ...) and the targets (B, ...)."""

    @abstractmethod
    def outputs(self, targets: Targets) -> int:
        """Return how many outputs a model needs for such targets."""

    @abstractmethod
    def refusal(self, targets: Targets) -> str | None:
        """Return why this loss does not fit the targets, or None if it does."""

    def read(self, output: Tensor, y: Tensor) -> tuple[Tensor, Tensor]:
        """Reshape outputs and targets for the metrics.

        The result is scores (n, C) with labels (n,) for classification, and otherwise two tensors of the same shape.
        """
        return (output.reshape(y.shape), y) if output.numel() == y.numel() else (output, y)

    def mean(self, output: Tensor, y: Tensor) -> Tensor:
        """Return the mean loss of a batch as a scalar tensor."""
        return self.of(output, y).mean()

    def counted(self, y: Tensor) -> Tensor:
        """Return the weight (B,) of each example in a mean: the share of its targets that count, usually 1.

        The mean loss of several batches is sum(of * counted) / sum(counted).
        """
        import torch

        return torch.ones(len(y), device=y.device)

    def reweigh(self, y: Tensor, scale: Tensor) -> Tensor:
        """Adjust the example weights `scale` (A, B) of A batches of size B, so that `weighted` gives the batch mean."""
        return scale

    def weighted(self, output: Tensor, y: Tensor, scale: Tensor) -> Tensor:
        """Return the sum of the examples' losses, weighted by `scale` (B,). It must work inside torch.func."""
        return (self.of(output, y) * scale).sum()

    def remembered(self) -> dict[str, bytes]:
        """Return digests of the state that the loss keeps between batches, by name. Built-in losses keep none."""
        return {}

    @property
    def informs(self) -> bool:
        """Whether this loss implements `scores`, which the Fisher information needs."""
        return type(self).scores is not Loss.scores

    def scores(self, output: Tensor) -> Tensor | None:
        """Return values whose squared gradients sum to the Fisher information E_{y ~ p} (grad log p)^2.

        p is the distribution that the output predicts. Return None if the loss has no such closed form.
        """
        return None

    def errors(self, logits: Tensor, bias: Tensor, y: Tensor, scale: Tensor) -> tuple[Tensor, Tensor]:
        """Return the weighted losses (A,) of A clients, and their gradient (A, B, K) for B examples and K outputs.

        `logits` (A, B, K) are the outputs before adding `bias` (A, K). `y` is (A, B, ...), and `scale` is (A, B) or (1,
        B).
        """
        raise NotImplementedError(f"{self.kind} has no hand-written derivative")


class MaskableLoss(Loss):
    """A loss for token sequences in which targets of -100 do not count. Other targets are treated as in `Loss`.

    `of` is the mean over an example's unmasked tokens, and `mean` is the mean over all unmasked tokens of the batch, as
    in transformers. If no token is masked, every weight is exactly 1, so the weighting changes no bit.
    """

    def counted(self, y: Tensor) -> Tensor:
        """Return the share (B,) of each example's tokens that are not masked."""
        return share_unmasked(y) if holds_tokens(y) else super().counted(y)

    def mean(self, output: Tensor, y: Tensor) -> Tensor:
        """Return the mean loss over the batch's unmasked tokens as a scalar tensor, or 0 if it has none."""
        if not holds_tokens(y):
            return super().mean(output, y)
        shares = self.counted(y)
        return (self.of(output, y) * shares).mean() / (shares.sum() / len(y)).clamp(min=_TINY)

    def reweigh(self, y: Tensor, scale: Tensor) -> Tensor:
        """Weight each example of a batch by its number of unmasked tokens, and keep the sum of the batch's weights."""
        if not holds_tokens(y[0]):
            return scale
        shares = self.counted(y.flatten(0, 1)).view(y.shape[:2])
        weights, scale = shares * scale, scale.expand_as(shares).contiguous()
        return weights * (scale.sum(1, keepdim=True) / weights.sum(1, keepdim=True).clamp(min=_TINY))
