"""The forms of `cross_entropy` and `bce` for masks and for ignored targets.

They are classes of their own, because the fast kernels differentiate the plain losses by hand.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, ClassVar

from fedsim.core import TargetSpec
from fedsim.core.model_input_fields import IGNORE_INDEX
from fedsim.task.loss import OutputKind, TokenMaskingLoss
from fedsim.task.losses.bce import Bce
from fedsim.task.losses.cross_entropy import CrossEntropy
from fedsim.task.shapes import ClassAxis, flatten_class_scores
from fedsim.task.token_masking import select_unmasked_tokens

if TYPE_CHECKING:
    from torch import Tensor


@dataclass(frozen=True, kw_only=True)
class MaskedCrossEntropy(TokenMaskingLoss):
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
        # PyTorch's own loss for images has no deterministic kernel on a GPU.
        logs = scores.log_softmax(1).gather(1, labels.clamp(min=0)[:, None])[:, 0]
        return -_average_known(logs, labels)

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
        return CrossEntropy().compute_fisher_scores(output.movedim(self.class_axis or 1, -1))


@dataclass(frozen=True, kw_only=True)
class PixelCrossEntropy(MaskedCrossEntropy):
    """Cross-entropy of segmentation masks."""

    default_metric_names: ClassVar[tuple[str, ...]] = ("dice", "iou", "accuracy")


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
