"""The loss `bce`: binary cross-entropy with logits."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, ClassVar, Literal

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
    model_output_kind: ClassVar[OutputKind] = "yes or no"
    default_metric_names: ClassVar[tuple[str, ...]] = ("accuracy",)
    has_analytic_gradient: ClassVar[bool] = True

    def compute_loss_per_element(self, output: Tensor, y: Tensor) -> Tensor:
        """Return the binary cross-entropy between each logit and its target."""
        from torch.nn.functional import binary_cross_entropy_with_logits

        return binary_cross_entropy_with_logits(output, y, reduction="none")

    def find_target_mismatch(self, targets: TargetSpec) -> str | None:
        """Return an error message if the targets have more than two classes."""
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
        # In place, because the losses are already computed.
        return losses, output.sigmoid_().sub_(wanted).div_(logits.shape[2]).mul_(scale.unsqueeze(2))
