"""The loss `cross_entropy`: softmax cross-entropy for classification."""

from __future__ import annotations

from dataclasses import dataclass
from functools import cached_property
from typing import TYPE_CHECKING, ClassVar, Literal

from fedsim.core import TargetSpec
from fedsim.task.class_options import ClassOptions, compute_softmax_fisher_scores, read_class_options
from fedsim.task.loss import Loss, OutputKind

if TYPE_CHECKING:
    from torch import Tensor


@dataclass(frozen=True, kw_only=True)
class CrossEntropy(ClassOptions, Loss):
    """Softmax cross-entropy, -log softmax(output)[y], with one output per class.

    The target is one label, or a mask of labels. For masks, the outputs are (batch, classes, ...), and the loss is the
    mean over the batch's pixels that `task.ignore_index` does not leave out.
    """

    kind: Literal["cross_entropy"] = "cross_entropy"
    model_output_kind: ClassVar[OutputKind] = "classes"
    default_metric_names: ClassVar[tuple[str, ...]] = ("accuracy",)
    has_analytic_gradient: ClassVar[bool] = True

    @cached_property
    def _weighted(self) -> Loss | None:
        """The form that applies the options. A run uses it directly, and a subclass applies them itself."""
        from fedsim.task.masked_losses import WeightedCrossEntropy

        options = read_class_options(self) if type(self) is CrossEntropy else {}
        return WeightedCrossEntropy(**options) if options else None

    def compute_per_example(self, output: Tensor, y: Tensor) -> Tensor:
        """Return the cross-entropy of each example, given logits (batch, classes) and labels (batch,)."""
        from torch.nn.functional import cross_entropy

        if self._weighted is not None:
            return self._weighted.compute_per_example(output, y)
        return cross_entropy(output, y, reduction="none")

    def compute_example_weights(self, y: Tensor) -> Tensor:
        """Return the weight of each example's class."""
        return (
            super().compute_example_weights(y) if self._weighted is None else self._weighted.compute_example_weights(y)
        )

    def count_output_units(self, targets: TargetSpec) -> int:
        """Return the number of output units that the model needs, which is the number of classes."""
        return targets.num_classes

    def find_target_mismatch(self, targets: TargetSpec) -> str | None:
        """Return an error message unless the targets are one class label per example."""
        if targets.is_regression:
            return "cross_entropy is for class labels, but the targets are numbers; use mse or huber for regression"
        if targets.shape:
            return (
                f"cross_entropy needs one label per example or per pixel, but a target has shape {targets.shape}; "
                "use token_cross_entropy for token sequences, or bce for multi-label targets"
            )
        return None

    def reshape_for_metrics(self, output: Tensor, y: Tensor) -> tuple[Tensor, Tensor]:
        """Return the logits and labels unchanged, because they already have the form that the metrics expect."""
        return output, y

    def compute_batch_mean(self, output: Tensor, y: Tensor) -> Tensor:
        """Return the mean loss of a batch as a scalar tensor."""
        from torch.nn.functional import cross_entropy

        return cross_entropy(output, y) if self._weighted is None else self._weighted.compute_batch_mean(output, y)

    def compute_weighted_loss_sum(self, output: Tensor, y: Tensor, scale: Tensor) -> Tensor:
        """Return the sum of the examples' cross-entropies, each multiplied by its weight in `scale`."""
        import torch

        if self._weighted is not None:
            return self._weighted.compute_weighted_loss_sum(output, y, scale)
        logs = torch.log_softmax(output, dim=1)
        # One-hot labels replace indexing, which has no deterministic backward pass on some GPUs.
        onehot = (y[:, None] == torch.arange(logs.shape[1], device=y.device)).to(logs.dtype)
        return -((logs * onehot).sum(1) * scale).sum()

    def compute_fisher_scores(self, output: Tensor) -> Tensor:
        """Transform logits into values whose squared gradients sum to the diagonal Fisher information."""
        return compute_softmax_fisher_scores(output)

    def compute_loss_and_gradient(
        self, logits: Tensor, bias: Tensor, y: Tensor, scale: Tensor
    ) -> tuple[Tensor, Tensor]:
        """Return each client's weighted cross-entropy, and its gradient with respect to the logits.

        For an example with logits z, label y and the weight `scale`, the gradient is scale * (softmax(z) - onehot(y)).
        """
        import torch

        if self._weighted is not None:
            return self._weighted.compute_loss_and_gradient(logits, bias, y, scale)
        # The class axis moves to the front, because a softmax over the first axis is vectorized and several times as
        # fast.
        front = torch.add(logits.permute(2, 0, 1), bias.t().unsqueeze(2))  # (classes, clients, batch)
        logs = torch.log_softmax(front, dim=0)
        labels = y.unsqueeze(0)
        losses = logs.gather(0, labels).squeeze(0).mul_(scale).sum(1).neg_()
        softmax = logs.exp_()  # in place, because the losses are already computed
        if softmax.is_cpu:
            softmax.scatter_(0, labels, -1.0, reduce="add")
        else:
            softmax.scatter_(0, labels, softmax.gather(0, labels).sub_(1.0))
        return losses, softmax.mul_(scale).permute(1, 2, 0)
