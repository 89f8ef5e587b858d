"""The base class of training losses, which a scenario selects with `task.loss`."""

from __future__ import annotations

from abc import ABC, abstractmethod
from dataclasses import dataclass
from typing import TYPE_CHECKING, ClassVar, Literal

from fedsim.core import TargetSpec
from fedsim.task.token_masking import are_targets_token_sequences, compute_unmasked_token_fraction

if TYPE_CHECKING:
    from torch import Tensor


OutputKind = Literal["classes", "yes or no", "numbers", "risk", "any"]
"""What a model's outputs mean: class scores, binary logits, real values, the risk of an event, or unknown (`any`)."""
_TINY = 1e-20
"""A tiny number that replaces a divisor of 0, which occurs if all targets of a batch are masked."""


@dataclass(frozen=True, kw_only=True)
class Loss(ABC):
    """The base class of training losses. A loss compares the model's outputs with the targets.

    A subclass is a frozen dataclass of the loss's options. It implements `compute_per_example`, `count_output_units`
    and `find_target_mismatch`. Import PyTorch only inside these methods, so that validating a scenario stays fast.

    Attributes
    ----------
    kind : the value of `task.loss` that selects the loss.

    Examples
    --------
    >>> import torch
    >>> from fedsim.task.losses.mse import Mse
    >>> Mse().compute_per_example(torch.tensor([1.0, 3.0]), torch.tensor([0.0, 0.0])).tolist()
    [1.0, 9.0]
    """

    kind: str
    """The name of this loss."""

    model_output_kind: ClassVar[OutputKind]
    """What the model's outputs mean under this loss, such as class scores. This determines which metrics apply."""
    default_metric_names: ClassVar[tuple[str, ...]] = ()
    """The names of the metrics that are reported with this loss if the scenario lists none."""
    is_custom: ClassVar[bool] = False
    """Whether this loss is user code."""
    has_analytic_gradient: ClassVar[bool] = False
    """Whether this loss has a hand-written gradient, which the fast batched training of MLPs needs."""
    couples_examples: ClassVar[bool] = False
    """Whether an example's loss depends on the rest of its batch, which must then be neither padded nor split."""
    _reads_masks: ClassVar[bool] = False
    """Whether this loss takes any array of targets for a mask."""

    @abstractmethod
    def compute_per_example(self, output: Tensor, y: Tensor) -> Tensor:
        """Return one loss value per example, given the model's outputs and the targets of a batch."""
        raise NotImplementedError

    @abstractmethod
    def count_output_units(self, targets: TargetSpec) -> int:
        """Return the number of output units that a model needs to predict these targets with this loss."""
        raise NotImplementedError

    @abstractmethod
    def find_target_mismatch(self, targets: TargetSpec) -> str | None:
        """Return an error message if this loss cannot be used with the dataset's targets, and None otherwise."""
        raise NotImplementedError

    def reshape_for_metrics(self, output: Tensor, y: Tensor) -> tuple[Tensor, Tensor]:
        """Reshape a batch's outputs and targets into the form that the evaluation metrics expect.

        For classification, the result is scores (examples, classes) and labels (examples,). Otherwise it is two tensors
        of the same shape.
        """
        return (output.reshape(y.shape), y) if output.numel() == y.numel() else (output, y)

    def compute_batch_mean(self, output: Tensor, y: Tensor) -> Tensor:
        """Return the mean loss of a batch as a scalar tensor."""
        return self.compute_per_example(output, y).mean()

    def compute_example_weights(self, y: Tensor) -> Tensor:
        """Return each example's weight in a mean loss: the fraction of its targets that are not masked, usually 1.

        The mean loss of several batches is sum(loss * weight) / sum(weight).
        """
        import torch

        return torch.ones(len(y), device=y.device)

    def reweight_for_masked_tokens(self, y: Tensor, scale: Tensor) -> Tensor:
        """Adjust the examples' loss weights for tokens that the loss ignores, such as padding.

        `scale` holds one weight per example, in the shape (batches, batch size). Losses that ignore tokens override
        this method, so that the weighted sum of a batch's losses still equals its mean loss. By default, `scale` is
        returned unchanged.
        """
        return scale

    def compute_weighted_loss_sum(self, output: Tensor, y: Tensor, scale: Tensor) -> Tensor:
        """Return the sum of the examples' losses, each multiplied by its weight in `scale`.

        An override must work inside torch.func transforms.
        """
        return (self.compute_per_example(output, y) * scale).sum()

    def hash_internal_state(self) -> dict[str, bytes]:
        """Return a dict with a hash of each variable that the loss keeps between batches, to detect changes to them.

        Built-in losses keep no such variables, so their dict is empty.
        """
        return {}

    @property
    def supports_fisher_information(self) -> bool:
        """Whether the Fisher information can be computed for this loss."""
        return type(self).compute_fisher_scores is not Loss.compute_fisher_scores

    def compute_fisher_scores(self, output: Tensor) -> Tensor | None:
        """Transform the model's output so that autograd can compute the diagonal Fisher information from it.

        To get a parameter's Fisher information, take the gradient of each returned value and sum the squares. The sum
        is the expectation of (grad log p(y))^2, with the label y drawn from the model's predicted distribution p.
        Return None if this loss does not support the Fisher information.
        """
        return None

    def compute_loss_and_gradient(
        self, logits: Tensor, bias: Tensor, y: Tensor, scale: Tensor
    ) -> tuple[Tensor, Tensor]:
        """Return the weighted loss of several clients, and its gradient with respect to the outputs, without autograd.

        Parameters
        ----------
        logits : (clients, batch, outputs) the last layer's outputs, before its bias is added.
        bias : (clients, outputs) the last layer's bias.
        y : (clients, batch, ...) the targets.
        scale : (clients, batch) or (1, batch), the weight of each example.

        Returns
        -------
        The losses (clients,) and the gradient (clients, batch, outputs).
        """
        raise NotImplementedError(f"{self.kind} has no hand-written gradient; train it with autograd")


class TokenMaskingLoss(Loss):
    """A loss that ignores masked tokens, such as padding and prompts. A token is masked if its target is -100.

    An example's loss is the mean over its unmasked tokens. A batch's loss is the mean over all its unmasked tokens, as
    in the Hugging Face transformers library. If no token is masked, this equals the ordinary mean over the examples.
    """

    def _may_be_masked(self, y: Tensor) -> bool:
        return are_targets_token_sequences(y)

    def compute_example_weights(self, y: Tensor) -> Tensor:
        """Return each example's weight in a mean loss, which is the fraction of its tokens that are not masked."""
        return compute_unmasked_token_fraction(y) if self._may_be_masked(y) else super().compute_example_weights(y)

    def compute_batch_mean(self, output: Tensor, y: Tensor) -> Tensor:
        """Return the mean loss over the batch's unmasked tokens as a scalar tensor, or 0 if it has none."""
        if not self._may_be_masked(y):
            return super().compute_batch_mean(output, y)
        shares = self.compute_example_weights(y)
        return (self.compute_per_example(output, y) * shares).mean() / (shares.sum() / len(y)).clamp(min=_TINY)

    def reweight_for_masked_tokens(self, y: Tensor, scale: Tensor) -> Tensor:
        """Return per-example loss weights under which all unmasked tokens of a batch count equally.

        Each weight in `scale` is multiplied by the example's number of unmasked tokens. The weights are then
        normalized, so that their sum in each batch is unchanged.
        """
        if not self._may_be_masked(y[0]):
            return scale
        shares = self.compute_example_weights(y.flatten(0, 1)).view(y.shape[:2])
        weights = shares * scale
        scale = scale.expand_as(shares).contiguous()
        return weights * (scale.sum(1, keepdim=True) / weights.sum(1, keepdim=True).clamp(min=_TINY))
