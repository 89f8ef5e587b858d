"""The forms of `cross_entropy` and `bce` for masks, for ignored targets and for class weights.

They are classes of their own, because the fast kernels differentiate the plain losses by hand.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, ClassVar

from fedsim.core import TargetSpec
from fedsim.core.model_input_fields import IGNORE_INDEX
from fedsim.task.class_options import (
    ClassOptions,
    average_labels,
    compute_label_losses,
    compute_softmax_fisher_scores,
    get_class_weights,
    read_class_options,
    weigh_labels,
)
from fedsim.task.loss import OutputKind, TokenMaskingLoss
from fedsim.task.losses.bce import Bce
from fedsim.task.shapes import ClassAxis, flatten_class_scores
from fedsim.task.token_masking import select_unmasked_tokens

if TYPE_CHECKING:
    from torch import Tensor


@dataclass(frozen=True, kw_only=True)
class MaskedCrossEntropy(ClassOptions, TokenMaskingLoss):
    """Cross-entropy, averaged over the labels that are not -100."""

    kind: str = "cross_entropy"
    class_axis: ClassAxis | None = None
    model_output_kind: ClassVar[OutputKind] = "classes"
    default_metric_names: ClassVar[tuple[str, ...]] = ("accuracy",)

    def _may_be_masked(self, y: Tensor) -> bool:
        return True

    def compute_per_example(self, output: Tensor, y: Tensor) -> Tensor:
        """Return the mean over each example's known labels, or 0 if it has none."""
        scores, labels = flatten_class_scores(output, y, self.class_axis)
        if read_class_options(self):
            return average_labels(self, compute_label_losses(self, scores.transpose(1, 2), labels), labels)
        # PyTorch's own loss for images has no deterministic kernel on a GPU.
        logs = scores.log_softmax(1).gather(1, labels.clamp(min=0)[:, None])[:, 0]
        return -_average_known(logs, labels)

    def compute_example_weights(self, y: Tensor) -> Tensor:
        """Return the mean weight of each example's labels, in which an unknown one has the weight 0."""
        if self.class_weights is None:
            return super().compute_example_weights(y)
        return weigh_labels(self, y).reshape(len(y), -1).mean(1)

    def count_output_units(self, targets: TargetSpec) -> int:
        """Return the number of classes."""
        return targets.num_classes

    def find_target_mismatch(self, targets: TargetSpec) -> str | None:
        """Return None, because this form is chosen only for targets that fit."""
        return None

    def reshape_for_metrics(self, output: Tensor, y: Tensor) -> tuple[Tensor, Tensor]:
        """Return one row for each known label."""
        scores, labels = flatten_class_scores(output, y, self.class_axis)
        return select_unmasked_tokens(scores.transpose(1, 2), labels)

    def compute_fisher_scores(self, output: Tensor) -> Tensor:
        """Return the plain cross-entropy's scores for each pixel."""
        return compute_softmax_fisher_scores(output.movedim(self.class_axis or 1, -1))


@dataclass(frozen=True, kw_only=True)
class WeightedCrossEntropy(MaskedCrossEntropy):
    """Cross-entropy of one label per example, with class weights or label smoothing."""

    has_analytic_gradient: ClassVar[bool] = True

    def compute_loss_and_gradient(
        self, logits: Tensor, bias: Tensor, y: Tensor, scale: Tensor
    ) -> tuple[Tensor, Tensor]:
        """With t the weighted and smoothed one-hot label, the loss is -t . log p, and its gradient sum(t) p - t."""
        import torch

        weights = get_class_weights(self, logits)
        is_label = y.unsqueeze(2) == torch.arange(len(weights), device=y.device)
        wanted = weights * (is_label * (1 - self.label_smoothing) + self.label_smoothing / len(weights))
        total = (weigh_labels(self, y) * scale).sum(1, keepdim=True)
        shares = (y != IGNORE_INDEX) * scale * scale.sum(1, keepdim=True) / total.where(total > 0, 1.0)
        wanted *= shares.unsqueeze(2)
        logs = (logits + bias.unsqueeze(1)).log_softmax(2)
        losses = -(wanted * logs.where(wanted > 0, 0.0)).sum((1, 2))
        return losses, logs.exp_().mul_(wanted.sum(2, keepdim=True)).sub_(wanted)


@dataclass(frozen=True, kw_only=True)
class PixelCrossEntropy(MaskedCrossEntropy):
    """Cross-entropy of segmentation masks."""

    default_metric_names: ClassVar[tuple[str, ...]] = ("dice", "iou", "accuracy")
    _reads_masks: ClassVar[bool] = True


@dataclass(frozen=True, kw_only=True)
class MaskedBce(Bce, TokenMaskingLoss):
    """Binary cross-entropy, averaged over the targets that are not -100."""

    has_analytic_gradient: ClassVar[bool] = False

    def _may_be_masked(self, y: Tensor) -> bool:
        return True

    def compute_per_example(self, output: Tensor, y: Tensor) -> Tensor:
        """Return the mean over each example's known targets, or 0 if it has none."""
        logits, targets = (part.reshape(len(y), -1) for part in self.reshape_for_metrics(output, y))
        return _average_known(self.compute_loss_per_element(logits, targets.clamp(min=0)), targets)


def _average_known(values: Tensor, y: Tensor) -> Tensor:
    known = y != IGNORE_INDEX
    return values.where(known, 0.0).sum(1) / known.sum(1).clamp(min=1)
