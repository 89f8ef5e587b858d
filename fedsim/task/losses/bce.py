"""The loss `bce`: binary cross-entropy with logits."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Annotated, ClassVar, Literal

from annotated_types import Ge

from fedsim.core import TargetSpec
from fedsim.task.loss import OutputKind
from fedsim.task.losses.elementwise import ElementwiseLoss

if TYPE_CHECKING:
    from torch import Tensor


@dataclass(frozen=True, kw_only=True)
class Bce(ElementwiseLoss):
    """Binary cross-entropy with logits, for binary and multi-label classification and for binary masks.

    Targets lie between 0 and 1, with one model output each. The loss is -y log s(output) - (1 - y) log(1 - s(output))
    with s(z) = 1 / (1 + exp(-z)), averaged over the targets that `task.ignore_index` does not leave out.
    """

    kind: Literal["bce"] = "bce"
    pos_weight: Annotated[float, Ge(0)] | tuple[Annotated[float, Ge(0)], ...] | Literal["balanced"] | None = None
    """The factor of the term -y log s(output), as in PyTorch: one number, or one for each label of an example.
    `balanced` gives each label its negatives divided by its positives, among the clients that train."""

    model_output_kind: ClassVar[OutputKind] = "yes or no"
    default_metric_names: ClassVar[tuple[str, ...]] = ("accuracy",)
    has_analytic_gradient: ClassVar[bool] = True

    def compute_loss_per_element(self, output: Tensor, y: Tensor) -> Tensor:
        """Return the binary cross-entropy between each logit and its target."""
        from torch.nn.functional import binary_cross_entropy_with_logits

        if isinstance(self.pos_weight, str):
            raise ValueError("pos_weight: balanced needs a run's training data; give a number")
        factors = None if self.pos_weight is None else output.new_tensor(self.pos_weight)
        return binary_cross_entropy_with_logits(output, y, reduction="none", pos_weight=factors)

    def find_target_mismatch(self, targets: TargetSpec) -> str | None:
        """Return an error message if the targets have more than two classes, or do not fit `pos_weight`."""
        count = targets.size if len(targets.shape) == 1 else 1
        if isinstance(self.pos_weight, tuple | list) and len(self.pos_weight) not in (1, count):
            advice = f"give one number, or a list of {count}" if count > 1 else "give one number"
            return f"pos_weight has {len(self.pos_weight)} numbers, but a target has shape {targets.shape}; {advice}"
        if targets.num_classes > 2:
            return (
                f"bce is for targets 0 and 1, but there are {targets.num_classes} labels; use cross_entropy, or set "
                "task.ignore_index to the label that means unknown"
            )
        return None

    def compute_fisher_scores(self, output: Tensor) -> Tensor:
        """Transform binary logits into values whose squared gradients are the diagonal Fisher information.

        For a logit z with the probability p = sigmoid(z), the value is sqrt(p (1 - p)) z. Autograd treats the square
        root as a constant.
        """
        probability = output.detach().sigmoid()
        return (probability * (1.0 - probability)).sqrt() * output

    def compute_loss_and_gradient(
        self, logits: Tensor, bias: Tensor, y: Tensor, scale: Tensor
    ) -> tuple[Tensor, Tensor]:
        """Return each client's weighted binary cross-entropy, and its gradient with respect to the logits.

        For an example with K logits z, targets y and the weight `scale`, the gradient is scale * (sigmoid(z) - y) / K.
        """
        output = logits + bias.unsqueeze(1)
        wanted = y.reshape(logits.shape).to(logits.dtype)
        losses = self.compute_loss_per_element(output, wanted).mean(2).mul_(scale).sum(1)
        if self.pos_weight is not None:
            positive = wanted * output.new_tensor(self.pos_weight)
            errors = output.sigmoid_().mul_(1 - wanted + positive).sub_(positive)
            return losses, errors.div_(logits.shape[2]).mul_(scale.unsqueeze(2))
        # In place, because the losses are already computed.
        return losses, output.sigmoid_().sub_(wanted).div_(logits.shape[2]).mul_(scale.unsqueeze(2))


def balances_positives(loss: object) -> bool:
    """Return whether the training data decide a loss's `pos_weight`."""
    return isinstance(loss, Bce) and isinstance(loss.pos_weight, str) and loss.pos_weight == "balanced"
