"""PyTorch's own losses, as classes, instances or functions, with the usual `reduction: mean`.

A loss that fedsim also has is translated into the built-in one, and so gets its kernels. Any other is evaluated without
its reduction. With `reduction: none`, a loss is an ordinary custom loss.
"""

from __future__ import annotations

from collections.abc import Mapping
from copy import copy
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from fedsim.core import ScenarioError, TargetSpec
from fedsim.task.class_options import ClassOptions
from fedsim.task.loss import Loss, OutputKind
from fedsim.task.losses.bce import Bce
from fedsim.task.losses.cross_entropy import CrossEntropy
from fedsim.task.losses.huber import Huber
from fedsim.task.losses.mse import Mse
from fedsim.task.losses.token_cross_entropy import TokenCrossEntropy
from fedsim.task.shapes import fits_elementwise

if TYPE_CHECKING:
    from torch import Tensor

WEIGHTED_MEAN_COUPLES = (
    "a mean with class weights divides by the weights of the whole batch, which couples its examples; to divide by the "
    "batch size instead, write `task.loss: {kind: torch.nn:CrossEntropyLoss, weight: [...], reduction: none}`"
)
_LOSSES: dict[str, tuple[str, OutputKind]] = {
    "CrossEntropyLoss": ("cross_entropy", "any"),
    "NLLLoss": ("nll_loss", "any"),
    "MultiMarginLoss": ("multi_margin_loss", "any"),
    "MultiLabelMarginLoss": ("multilabel_margin_loss", "any"),
    "KLDivLoss": ("kl_div", "any"),
    "BCELoss": ("binary_cross_entropy", "yes or no"),
    "BCEWithLogitsLoss": ("binary_cross_entropy_with_logits", "yes or no"),
    "MultiLabelSoftMarginLoss": ("multilabel_soft_margin_loss", "yes or no"),
    "L1Loss": ("l1_loss", "numbers"),
    "MSELoss": ("mse_loss", "numbers"),
    "SmoothL1Loss": ("smooth_l1_loss", "numbers"),
    "HuberLoss": ("huber_loss", "numbers"),
    "PoissonNLLLoss": ("poisson_nll_loss", "numbers"),
    "SoftMarginLoss": ("soft_margin_loss", "numbers"),
    "HingeEmbeddingLoss": ("hinge_embedding_loss", "numbers"),
}
"""For each class that compares outputs with targets, its function and what the outputs mean."""
_TAKE_INDICES = "NLLLoss", "MultiMarginLoss", "MultiLabelMarginLoss"
_MODULE = "torch.nn.modules.loss"


def find_pytorch_class_name(target: Any) -> str | None:
    """Return the name of PyTorch's loss class whose computation a class, an instance or a function performs."""
    if getattr(target, "__module__", None) == "torch.nn.functional":
        return next((name for name, (function, _) in _LOSSES.items() if function == target.__name__), None)
    forward = getattr(target, "forward", None)
    if getattr(forward, "__module__", None) != _MODULE:
        return None
    name = str(getattr(forward, "__qualname__", "")).partition(".")[0]
    return name if name in _LOSSES else None


def create_pytorch_loss(target: Any, name: str, options: Mapping[str, Any]) -> Any:
    """Return a function of outputs and targets that gives one value per example, if the reduction allows that."""
    import torch

    module = target
    if not isinstance(target, torch.nn.Module):
        cls: Any = target if isinstance(target, type) else getattr(torch.nn, name)
        # A subclass with its own constructor may expect lists.
        if cls.__init__.__module__ == _MODULE:
            options = {key: value for key, value in options.items() if value is not None}
            tensors = options.keys() & {"weight", "pos_weight"}
            options = {**options, **{key: _convert_to_tensor(key, options[key]) for key in tensors}}
        module = cls(**options)
    if module.reduction == "sum":
        advice = "use `reduction: mean`, and multiply client.lr by the batch size for the same steps of SGD"
        raise ScenarioError(f"task.loss: {name} has `reduction: sum`, but fedsim trains on a batch's mean; {advice}")
    if module.reduction not in ("mean", "batchmean"):
        return module
    unreduced = copy(module)
    unreduced.reduction = "none"
    return MeanLoss(name, unreduced, sums_elements=module.reduction == "batchmean")


def _convert_to_tensor(key: str, value: Any) -> Tensor:
    import torch

    try:
        return torch.tensor(value, dtype=torch.float32)
    except (TypeError, ValueError):
        advice = "; write `{kind: cross_entropy, class_weights: balanced}`" if value == "balanced" else ""
        raise ScenarioError(f"task.loss.{key}: must be a list of numbers, got {value!r}{advice}") from None


@dataclass
class MeanLoss:
    """Gives each example the value whose mean is PyTorch's. `translate_loss` takes the means that are weighted."""

    name: str
    module: Any
    sums_elements: bool

    @property
    def output_kind(self) -> OutputKind:
        return _LOSSES[self.name][1]

    @property
    def is_cross_entropy(self) -> bool:
        return self.name in ("CrossEntropyLoss", "NLLLoss")

    def __call__(self, output: Tensor, y: Tensor) -> Tensor:
        if self.name not in _TAKE_INDICES:
            if not fits_elementwise(output.shape, y.shape):
                raise ValueError(f"{self.name} needs one output for each element of these targets")
            output = output.reshape(y.shape)
            y = y.to(output.dtype)
        values: Tensor = self.module(output, y).reshape(len(y), -1)
        return values.sum(1) if self.sums_elements else values.mean(1)


def find_mean_loss(loss: Loss | None) -> MeanLoss | None:
    """Return the PyTorch loss with `reduction: mean` that a custom loss wraps, if any."""
    return getattr(loss, "_mean_loss", None)


def has_weighted_mean(loss: Loss | None) -> bool:
    """Return whether a batch's loss is divided by the sum of its labels' class weights."""
    mean = find_mean_loss(loss)
    if mean is not None:
        return mean.is_cross_entropy and mean.module.weight is not None
    options: object = loss
    return isinstance(options, ClassOptions) and options.class_weights is not None


def translate_loss(loss: Loss, targets: TargetSpec, *, has_class_axis: bool = False) -> Loss:
    """Return the built-in loss that equals one of PyTorch's on these targets, or else the loss itself.

    Rows of 0 and 1 count as one-hot labels, unless the outputs are known to have a further axis for the classes.
    """
    mean = find_mean_loss(loss)
    if mean is None:
        return loss
    module = mean.module
    if mean.is_cross_entropy:
        is_one_hot = targets.kind == "binary labels" and mean.name != "NLLLoss" and not has_class_axis
        if targets.is_regression or is_one_hot:
            return loss
        return (TokenCrossEntropy if len(targets.shape) == 1 else CrossEntropy)(
            class_weights=None if module.weight is None else tuple(module.weight.flatten().tolist()),
            label_smoothing=getattr(module, "label_smoothing", 0.0),
            reads_log_probabilities=mean.name == "NLLLoss",
        )
    if mean.name == "BCEWithLogitsLoss" and module.weight is None:
        weights = module.pos_weight
        if weights is None:
            return Bce()
        if weights.numel() == 1 or (len(targets.shape) == 1 and weights.shape == targets.shape):
            return Bce(pos_weight=tuple(weights.flatten().tolist()))
    if mean.name == "MSELoss":
        return Mse()
    return Huber(delta=module.delta) if mean.name == "HuberLoss" else loss
