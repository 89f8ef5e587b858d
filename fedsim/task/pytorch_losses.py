"""PyTorch's own losses, as classes, instances or functions.

A loss that fedsim also has is translated into the built-in one, and so gets its kernels. Any other is evaluated without
its reduction. `reduction: none` differs from `mean` only in that class weights do not enter the divisor.
"""

from __future__ import annotations

from collections.abc import Mapping
from copy import copy
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from fedsim.core import ScenarioError, TargetSpec
from fedsim.core.model_input_fields import IGNORE_INDEX
from fedsim.core.outputs import Outputs, Scale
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
_LOSSES: dict[str, tuple[str, OutputKind, Scale]] = {
    "CrossEntropyLoss": ("cross_entropy", "any", "logits"),
    "NLLLoss": ("nll_loss", "any", "log_probabilities"),
    "MultiMarginLoss": ("multi_margin_loss", "any", "logits"),
    "MultiLabelMarginLoss": ("multilabel_margin_loss", "any", "logits"),
    "KLDivLoss": ("kl_div", "any", "log_probabilities"),
    "BCELoss": ("binary_cross_entropy", "yes or no", "probabilities"),
    "BCEWithLogitsLoss": ("binary_cross_entropy_with_logits", "yes or no", "logits"),
    "MultiLabelSoftMarginLoss": ("multilabel_soft_margin_loss", "yes or no", "logits"),
    "L1Loss": ("l1_loss", "numbers", "linear"),
    "MSELoss": ("mse_loss", "numbers", "linear"),
    "SmoothL1Loss": ("smooth_l1_loss", "numbers", "linear"),
    "HuberLoss": ("huber_loss", "numbers", "linear"),
    "PoissonNLLLoss": ("poisson_nll_loss", "numbers", "log"),
    "SoftMarginLoss": ("soft_margin_loss", "numbers", "linear"),
    "HingeEmbeddingLoss": ("hinge_embedding_loss", "numbers", "linear"),
}
"""For each class that compares outputs with targets, its function, what the outputs mean, and their scale."""
_TAKE_INDICES = "NLLLoss", "MultiMarginLoss", "MultiLabelMarginLoss"
_MODULE = "torch.nn.modules.loss"


def find_pytorch_class_name(target: Any) -> str | None:
    """Return the name of PyTorch's loss class whose computation a class, an instance or a function performs."""
    if getattr(target, "__module__", None) == "torch.nn.functional":
        return next((name for name, (function, *_) in _LOSSES.items() if function == target.__name__), None)
    forward = getattr(target, "forward", None)
    if getattr(forward, "__module__", None) != _MODULE:
        return None
    name = str(getattr(forward, "__qualname__", "")).partition(".")[0]
    return name if name in _LOSSES else None


def create_pytorch_loss(target: Any, name: str, options: Mapping[str, Any]) -> Any:
    """Return a function of outputs and targets that gives one value per example."""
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
    if module.reduction not in ("mean", "batchmean", "none"):
        return module
    unreduced = copy(module)
    unreduced.reduction = "none"
    return PytorchLoss(name, unreduced, module.reduction)


def _convert_to_tensor(key: str, value: Any) -> Tensor:
    import torch

    try:
        return torch.tensor(value, dtype=torch.float32)
    except (TypeError, ValueError):
        built_in = "bce, pos_weight" if key == "pos_weight" else "cross_entropy, class_weights"
        advice = f"; write `{{kind: {built_in}: balanced}}`" if value == "balanced" else ""
        raise ScenarioError(f"task.loss.{key}: must be a list of numbers, got {value!r}{advice}") from None


@dataclass
class PytorchLoss:
    """Gives each example the value whose mean is PyTorch's. `translate_loss` takes the means that are weighted."""

    name: str
    module: Any
    reduction: str

    @property
    def output_kind(self) -> OutputKind:
        return _LOSSES[self.name][1]

    @property
    def scale(self) -> Scale:
        return _LOSSES[self.name][2] if getattr(self.module, "log_input", True) else "linear"

    @property
    def is_cross_entropy(self) -> bool:
        return self.name in ("CrossEntropyLoss", "NLLLoss")

    @property
    def takes_signs(self) -> bool:
        """Whether the targets are -1 and 1, which the outputs do not estimate."""
        return self.name in ("SoftMarginLoss", "HingeEmbeddingLoss")

    @property
    def is_unreduced(self) -> bool:
        return self.reduction == "none"

    @property
    def ignore_index(self) -> int | None:
        """The label other than -100 that the loss ignores."""
        ignored = getattr(self.module, "ignore_index", IGNORE_INDEX)
        return None if ignored == IGNORE_INDEX else ignored

    def compares_distributions(self, targets: TargetSpec) -> bool:
        """Return whether a target gives each class a probability."""
        are_rows = bool(targets.shape) and (targets.is_regression or targets.kind == "binary labels")
        return are_rows and self.name in ("CrossEntropyLoss", "KLDivLoss")

    def find_likelihood(self) -> tuple[Loss, Outputs] | None:
        """Return the built-in loss with the same predicted distribution, and the outputs that give its logits."""
        if self.is_cross_entropy:
            return CrossEntropy(), Outputs("class", self.scale)
        if self.name in ("BCEWithLogitsLoss", "BCELoss"):
            return Bce(), Outputs("labels", self.scale)
        return (Mse(), Outputs("numbers", self.scale)) if self.name == "MSELoss" else None

    def __call__(self, output: Tensor, y: Tensor) -> Tensor:
        takes_indices = self.name in _TAKE_INDICES or (self.is_cross_entropy and output.ndim > y.ndim)
        if not takes_indices:
            if not fits_elementwise(output.shape, y.shape):
                raise ValueError(f"{self.name} needs one output for each element of these targets")
            output = output.reshape(y.shape)
            y = y.to(output.dtype)
        values: Tensor = self.module(output, y).reshape(len(y), -1)
        return values.sum(1) if self.reduction == "batchmean" else values.mean(1)


def find_pytorch_loss(loss: Loss | None) -> PytorchLoss | None:
    """Return the PyTorch loss that a custom loss wraps, if any."""
    return getattr(loss, "_pytorch_loss", None)


def find_target_kind(loss: Loss) -> OutputKind:
    """Return what a loss takes a single column of whole numbers for."""
    pytorch = find_pytorch_loss(loss)
    takes_classes = pytorch is not None and (pytorch.is_cross_entropy or pytorch.name in _TAKE_INDICES)
    return "classes" if takes_classes else loss.model_output_kind


def has_weighted_mean(loss: Loss | None) -> bool:
    """Return whether a batch's loss is divided by the sum of its labels' class weights."""
    pytorch = find_pytorch_loss(loss)
    if pytorch is not None:
        return pytorch.is_cross_entropy and pytorch.module.weight is not None and not pytorch.is_unreduced
    options: object = loss
    return isinstance(options, ClassOptions) and options.class_weights is not None and not options._divides_by_count


def translate_loss(loss: Loss, targets: TargetSpec, *, has_class_axis: bool = False) -> Loss:
    """Return the built-in loss that equals one of PyTorch's on these targets, or else the loss itself.

    Rows of 0 and 1 count as one-hot labels, unless the outputs are known to have a further axis for the classes.
    """
    pytorch = find_pytorch_loss(loss)
    if pytorch is None or _gives_one_value_per_example(pytorch, targets):
        return loss
    module = pytorch.module
    if pytorch.is_cross_entropy:
        if targets.is_regression or (pytorch.compares_distributions(targets) and not has_class_axis):
            return loss
        return (TokenCrossEntropy if len(targets.shape) == 1 else CrossEntropy)(
            class_weights=None if module.weight is None else tuple(module.weight.flatten().tolist()),
            label_smoothing=getattr(module, "label_smoothing", 0.0),
            reads_log_probabilities=pytorch.scale == "log_probabilities",
            _divides_by_count=pytorch.is_unreduced and module.weight is not None,
        )
    if pytorch.name == "BCEWithLogitsLoss" and module.weight is None:
        weights = module.pos_weight
        if weights is None:
            return Bce()
        if weights.numel() == 1 or (len(targets.shape) == 1 and weights.shape == targets.shape):
            return Bce(pos_weight=tuple(weights.flatten().tolist()))
    if pytorch.name == "MSELoss":
        return Mse()
    return Huber(delta=module.delta) if pytorch.name == "HuberLoss" else loss


def _gives_one_value_per_example(pytorch: PytorchLoss, targets: TargetSpec) -> bool:
    """Such a loss stays as it is, because the built-in one would round differently than earlier runs did."""
    takes_targets = pytorch.is_cross_entropy or targets.is_regression
    return pytorch.is_unreduced and takes_targets and not targets.shape and not targets.has_masked_targets
