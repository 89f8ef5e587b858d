"""The loss `token_cross_entropy`: cross-entropy for next-token prediction."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, ClassVar, Literal

from fedsim.core import TargetSpec
from fedsim.core.model_input_fields import IGNORE_INDEX
from fedsim.task.class_options import (
    ClassOptions,
    average_labels,
    compute_label_losses,
    read_class_options,
    weigh_labels,
)
from fedsim.task.loss import OutputKind, TokenMaskingLoss
from fedsim.task.token_masking import select_unmasked_tokens, trim_target_padding

if TYPE_CHECKING:
    from torch import Tensor


@dataclass(frozen=True, kw_only=True)
class TokenCrossEntropy(ClassOptions, TokenMaskingLoss):
    """Softmax cross-entropy for token sequences, averaged over all tokens whose target is not -100.

    The model returns logits of the shape (batch, length, vocabulary) or (batch, vocabulary, length).
    """

    kind: Literal["token_cross_entropy"] = "token_cross_entropy"
    model_output_kind: ClassVar[OutputKind] = "classes"
    default_metric_names: ClassVar[tuple[str, ...]] = ("accuracy", "perplexity")

    def compute_per_example(self, output: Tensor, y: Tensor) -> Tensor:
        """Return each sequence's mean cross-entropy over its unmasked tokens, or 0 if all of them are masked."""
        y = _align_targets(output, y)
        if read_class_options(self):
            return average_labels(self, compute_label_losses(self, output, y), y)
        losses, counts = _compute_token_losses(output, y)
        return losses.mean(1) / (counts.clamp(min=1) / losses.shape[1])  # The divisor is 1 if nothing is masked.

    def compute_batch_mean(self, output: Tensor, y: Tensor) -> Tensor:
        """Return the mean loss over the batch's unmasked tokens as a scalar tensor, or 0 if it has none."""
        import torch

        y = _align_targets(output, y)
        if read_class_options(self):
            return average_labels(self, compute_label_losses(self, output, y)[None], y[None])[0]
        losses, counts = _compute_token_losses(output, y)
        count = counts.sum()
        # The two means differ only in rounding. With masks, the gradient is bitwise that of transformers.
        return torch.where(count == losses.numel(), losses.mean(1).mean(), losses.sum() / count.clamp(min=1))

    def compute_example_weights(self, y: Tensor) -> Tensor:
        """Return the mean weight of each sequence's tokens, in which a masked one has the weight 0."""
        if self.class_weights is None:
            return super().compute_example_weights(y)
        return weigh_labels(self, y).reshape(len(y), -1).mean(1)

    def count_output_units(self, targets: TargetSpec) -> int:
        """Return the number of output units that the model needs per token, which is the vocabulary size."""
        return targets.num_classes

    def find_target_mismatch(self, targets: TargetSpec) -> str | None:
        """Return an error message unless the targets are token sequences."""
        if targets.is_regression or not targets.shape:
            kind = "numbers" if targets.is_regression else "single labels"
            return f"token_cross_entropy is for token sequences, but the targets are {kind}"
        return None

    def reshape_for_metrics(self, output: Tensor, y: Tensor) -> tuple[Tensor, Tensor]:
        """Flatten a batch of sequences to the logits (tokens, vocabulary) and targets of its unmasked tokens."""
        return select_unmasked_tokens(output, y)


def _align_targets(output: Tensor, y: Tensor) -> Tensor:
    y = trim_target_padding(output, y)
    if output.shape[:-1] != y.shape:
        raise ValueError("token_cross_entropy needs outputs (batch, length, vocabulary) for targets (batch, length)")
    return y


def _compute_token_losses(output: Tensor, y: Tensor) -> tuple[Tensor, Tensor]:
    """Return the cross-entropy of each token (0 if it is masked), and each sequence's number of unmasked tokens."""
    from torch.nn.functional import cross_entropy

    # Flatten, because the form for (B, V, T) has no deterministic kernel on a GPU.
    losses = cross_entropy(output.flatten(0, -2), y.flatten(), reduction="none", ignore_index=IGNORE_INDEX)
    return losses.reshape(len(y), -1), (y != IGNORE_INDEX).reshape(len(y), -1).sum(1)
