"""Hand a batch's outputs and targets to each metric, in the form that the metric reads."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import TYPE_CHECKING

from fedsim.core import TargetSpec
from fedsim.core.model_input_fields import IGNORE_INDEX
from fedsim.core.outputs import Outputs
from fedsim.task.default_loss import find_channel_axis
from fedsim.task.loss import Loss, OutputKind
from fedsim.task.metric import BatchStatistics, TaskMetric
from fedsim.task.metrics.overlap import OverlapMetric
from fedsim.task.metrics.ranking import RankingMetric
from fedsim.task.outputs import get_outputs
from fedsim.task.shapes import ClassAxis, find_class_axes, fits_elementwise, flatten_channels, flatten_class_scores
from fedsim.task.token_masking import select_unmasked_tokens, trim_target_padding

if TYPE_CHECKING:
    from torch import Tensor


@dataclass(frozen=True)
class Scorer:
    """Measures metrics on the outputs of a model that trains with `loss`."""

    loss: Loss
    targets: TargetSpec
    class_axis: ClassAxis | None = None

    @cached_property
    def outputs(self) -> Outputs:
        """What the outputs stand for."""
        return get_outputs(self.loss, self.targets)

    @cached_property
    def reads_masks(self) -> bool:
        """Whether the targets can be segmentation masks."""
        if self.loss._reads_masks:
            return True
        return self.targets.pixel_axes is not None and self.loss.model_output_kind != "numbers"

    def find_output_kinds(self, output: Tensor, y: Tensor) -> set[OutputKind]:
        """Return what the outputs can mean, judging by the loss or else by their shape."""
        if self.outputs.meaning == "distribution" and output.shape == y.shape:
            return {"classes", "numbers"}
        if not self.loss.is_custom and not self.reads_masks:
            return {self.loss.model_output_kind}
        if fits_elementwise(output.shape, y.shape):
            return {"numbers", "yes or no"} if self.targets.num_classes <= 2 else {"numbers"}
        if self.targets.shape == (2,) and output.numel() == len(y):
            return {"risk"}
        output = self._put_classes_last(output)
        axis = self.class_axis if self.reads_masks else -1
        if self.targets.num_classes and find_class_axes(output.shape, trim_target_padding(output, y).shape, axis):
            return {"classes"}
        return set()

    def fits(self, metric: TaskMetric, output: Tensor, y: Tensor) -> bool:
        """Return whether a metric can read these outputs. A user's metric is trusted to."""
        kinds = self.find_output_kinds(output, y)
        return not is_built_in(metric) or "any" in kinds or not kinds.isdisjoint(metric.supported_output_kinds)

    def measure(
        self, metrics: Sequence[TaskMetric], output: Tensor, y: Tensor, conversion: Tensor | None = None
    ) -> list[BatchStatistics]:
        """Return each metric's statistics of one batch. For `conversion`, see `fedsim.data.label_scale`."""
        measured = []
        for metric in metrics:
            pair = self.arrange(metric, output, y)
            # Only the loss knows what several outputs for one target mean, such as a mean and a log variance.
            if conversion is not None and output.numel() == y.numel() and self._gets_predictions(metric):
                pair = _unscale(*pair, conversion)
            measured.append(self._measure_one(metric, *pair))
        return measured

    def _gets_predictions(self, metric: TaskMetric) -> bool:
        return self.outputs.meaning == "numbers" and (is_built_in(metric) or self.outputs.scale == "linear")

    def _measure_one(self, metric: TaskMetric, output: Tensor, y: Tensor) -> BatchStatistics:
        if isinstance(metric, RankingMetric) and is_built_in(metric):
            are_comparable = self.outputs.scale in ("probabilities", "log_probabilities")
            return metric.measure(output, y, needs_softmax=not are_comparable)
        return metric.measure(output, y)

    def _convert(self, metric: TaskMetric, output: Tensor) -> Tensor:
        # A conversion would make tiny probabilities tie.
        if isinstance(metric, RankingMetric):
            return output
        convert = self.outputs.to_prediction if _reads_numbers(metric) else self.outputs.to_logits
        converted: Tensor = convert(output)
        return converted

    def arrange(self, metric: TaskMetric, output: Tensor, y: Tensor) -> tuple[Tensor, Tensor]:
        """Return what a metric measures: logits or predictions, or the raw outputs if it ranks them or is a user's."""
        if is_built_in(metric):
            if self.outputs.meaning == "distribution":
                return self._arrange_distributions(metric, output, y)
            output = self._convert(metric, output)
        if self.reads_masks:
            return self._arrange_masks(metric, output, y)
        return self._hide_unknown(metric, *self.loss.reshape_for_metrics(self._put_classes_last(output), y))

    def _arrange_distributions(self, metric: TaskMetric, output: Tensor, y: Tensor) -> tuple[Tensor, Tensor]:
        """A metric of classes takes the target's most probable class for the right one."""
        scores = self._convert(metric, output.reshape(y.shape).movedim(self.class_axis or 1, -1))
        wanted = y.movedim(self.class_axis or 1, -1)
        if _reads_numbers(metric):
            return scores, wanted
        if isinstance(metric, OverlapMetric):
            return scores.movedim(-1, 1), wanted.argmax(-1)
        return scores.flatten(0, -2), wanted.argmax(-1).flatten()

    def _put_classes_last(self, output: Tensor) -> Tensor:
        """Transpose logits (batch, classes, time) of a custom loss. A built-in loss does that itself."""
        is_transposed = self.loss.is_custom and self.class_axis == 1 and len(self.targets.shape) == 1
        return output.movedim(1, -1) if is_transposed else output

    def _arrange_masks(self, metric: TaskMetric, output: Tensor, y: Tensor) -> tuple[Tensor, Tensor]:
        """Return whole images for an overlap metric, and one row per pixel for other metrics of classification."""
        kinds = self.find_output_kinds(output, y)
        # A user's own loss and metric agree on how to read masks with a channel axis.
        is_users_format = self.loss.is_custom and not is_built_in(metric) and output.ndim == y.ndim
        if "classes" in kinds and not is_users_format:
            scores, labels = flatten_class_scores(output, y, self.class_axis)
            if isinstance(metric, OverlapMetric):
                return scores, labels
            return select_unmasked_tokens(scores.transpose(1, 2), labels)
        if "yes or no" in kinds.intersection(metric.supported_output_kinds) and is_built_in(metric):
            logits, masks = flatten_channels(output, y, find_channel_axis(self.targets, self.class_axis))
            if isinstance(metric, OverlapMetric):
                return logits, masks
            return logits.transpose(1, 2).flatten(0, 1), masks.transpose(1, 2).flatten(0, 1)
        return self._hide_unknown(metric, *self.loss.reshape_for_metrics(output, y))

    def _hide_unknown(self, metric: TaskMetric, output: Tensor, y: Tensor) -> tuple[Tensor, Tensor]:
        """Keep only the known targets, unless the metric leaves out the others itself."""
        if not self.targets.has_masked_targets or output.shape != y.shape:
            return output, y
        if is_built_in(metric) and "yes or no" in metric.supported_output_kinds:
            return output, y
        known = y != IGNORE_INDEX
        shape = (-1, *[1] * (y.ndim - 1))
        return output[known].view(shape), y[known].view(shape)


def _unscale(predictions: Tensor, y: Tensor, conversion: Tensor) -> tuple[Tensor, Tensor]:
    """Return both in the label's unit, in float64, because a label may be large next to its variation."""
    labels, mean, std = conversion.double().unbind(1)
    unscaled = predictions.double().reshape(labels.shape) * std + mean
    return unscaled.reshape(predictions.shape), labels.reshape(y.shape).contiguous()


def _reads_numbers(metric: TaskMetric) -> bool:
    return "numbers" in metric.supported_output_kinds


def is_built_in(metric: TaskMetric) -> bool:
    """Return whether fedsim's own code measures a metric."""
    return type(metric).measure.__module__.startswith("fedsim.task.metrics.")
