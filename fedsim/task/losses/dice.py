"""The loss `dice`: the soft Dice loss for segmentation."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, ClassVar, Literal

from fedsim.core import TargetSpec
from fedsim.core.model_input_fields import IGNORE_INDEX
from fedsim.task.loss import Loss, OutputKind
from fedsim.task.shapes import ClassAxis, fits_elementwise, flatten_channels, flatten_class_scores

if TYPE_CHECKING:
    from torch import Tensor

SMOOTHING = 1e-5


@dataclass(frozen=True, kw_only=True)
class DiceLoss(Loss):
    """Soft Dice loss, 1 - (2 sum p y + e) / (sum p + sum y + e) with e = 1e-5, as MONAI's `DiceLoss`.

    The sums run over the pixels of one image and class, and the loss is the mean over both. p is the softmax of outputs
    with one channel per class, or the sigmoid of outputs with one channel per binary mask.
    """

    kind: Literal["dice"] = "dice"
    include_background: bool = True
    """Whether channel 0 counts. A single channel always does."""
    class_axis: ClassAxis | None = field(default=None, repr=False, metadata={"internal": True})
    channel_axis: int | None = field(default=1, repr=False, metadata={"internal": True})
    output_channels: int | None = field(default=None, repr=False, metadata={"internal": True})

    model_output_kind: ClassVar[OutputKind] = "classes"
    default_metric_names: ClassVar[tuple[str, ...]] = ("dice", "iou", "accuracy")
    _reads_masks: ClassVar[bool] = True

    def compute_per_example(self, output: Tensor, y: Tensor) -> Tensor:
        """Return each image's loss."""
        import torch

        if fits_elementwise(output.shape, y.shape):
            logits, y = flatten_channels(output, y, self.channel_axis)
            predicted = logits.sigmoid()
            actual = y.clamp(min=0)
        else:
            scores, labels = flatten_class_scores(output, y, self.class_axis)
            y = labels[:, None]
            predicted = scores.softmax(1)
            actual = y == torch.arange(scores.shape[1], device=y.device)[:, None]
        actual = actual.to(predicted.dtype)
        overlap = (predicted * actual).sum(2)
        total = (predicted * (y != IGNORE_INDEX)).sum(2) + actual.sum(2)
        losses: Tensor = 1 - (2 * overlap + SMOOTHING) / (total + SMOOTHING)
        if not self.include_background and losses.shape[1] > 1:
            losses = losses[:, 1:]
        return losses.mean(1)

    def count_output_units(self, targets: TargetSpec) -> int:
        """Return the number of classes, or else as many units as `bce` needs."""
        return targets.num_classes if targets.num_classes > 2 else self.output_channels or targets.size

    def find_target_mismatch(self, targets: TargetSpec) -> str | None:
        """Return an error message unless each target is an array."""
        return None if targets.shape else "dice is for masks, but each example has one target; use cross_entropy or bce"
