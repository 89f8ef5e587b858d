"""The base class of elementwise losses, which need one model output per element of the target."""

from __future__ import annotations

from abc import abstractmethod
from dataclasses import dataclass, field
from math import prod
from typing import TYPE_CHECKING, ClassVar

from fedsim.core import TargetSpec
from fedsim.task.loss import Loss, OutputKind

if TYPE_CHECKING:
    from torch import Tensor


@dataclass(frozen=True, kw_only=True)
class ElementwiseLoss(Loss):
    """A loss that compares outputs and targets elementwise, and averages over the elements of each example."""

    output_channels: int | None = field(default=None, repr=False, metadata={"internal": True})
    """The number of outputs for each pixel, if the model keeps the image's axes."""

    model_output_kind: ClassVar[OutputKind] = "numbers"
    default_metric_names: ClassVar[tuple[str, ...]] = ("mae", "mse", "r2")

    @abstractmethod
    def compute_loss_per_element(self, output: Tensor, y: Tensor) -> Tensor:
        """Return the loss of each element, for outputs and targets of the same shape and dtype."""

    def compute_per_example(self, output: Tensor, y: Tensor) -> Tensor:
        """Return each example's loss, averaged over the components of its target.

        The outputs and the targets must have the same number of elements.
        """
        return self.compute_loss_per_element(*self.reshape_for_metrics(output, y)).reshape(len(y), -1).mean(1)

    def count_output_units(self, targets: TargetSpec) -> int:
        """Return the number of elements in a target, or in one pixel of it."""
        return self.output_channels or targets.size

    def find_target_mismatch(self, targets: TargetSpec) -> str | None:
        """Return None (no error), because an elementwise loss works with any targets. Labels are treated as numbers."""
        return None

    def reshape_for_metrics(self, output: Tensor, y: Tensor) -> tuple[Tensor, Tensor]:
        """Reshape the outputs to the targets' shape, and convert the targets to the outputs' dtype."""
        if prod(output.shape) != prod(y.shape):
            raise ValueError(f"{self.kind} needs equal shapes")
        return output.reshape(y.shape), y.to(output.dtype)
