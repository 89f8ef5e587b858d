"""Decide what a model's outputs stand for, from the loss, the targets and the model's first outputs."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from torch import Tensor

from fedsim.core import TargetSpec
from fedsim.core.outputs import Meaning, Outputs, Scale
from fedsim.task.last_layer import LastLayer, adds_up_to_one
from fedsim.task.loss import Loss
from fedsim.task.loss_detection import find_use, takes_only_probabilities
from fedsim.task.outputs import find_declared_scale, get_default_scale, read_declared_outputs
from fedsim.task.shapes import fits_elementwise

_SCALES: dict[LastLayer | None, Scale] = {
    "sigmoid": "probabilities",
    "softmax": "probabilities",
    "log_sigmoid": "log_probabilities",
    "log_softmax": "log_probabilities",
}


@dataclass(frozen=True)
class Trial:
    """A batch's outputs and targets. The two functions may be slow."""

    output: Tensor
    y: Tensor
    find_last_layer: Callable[[], LastLayer | None]
    read_more_targets: Callable[[], Tensor]


def decide_outputs(
    loss: Loss, targets: TargetSpec, stated: Scale | None, trial: Trial, *, default: Scale | None = None
) -> Outputs:
    """Return what the outputs stand for. `stated` is `task.output_scale`.

    The scale of a user's loss is the stated one, or else that of the PyTorch function to which it passes the outputs,
    or else that of the model's last layer, or else `default`.
    """
    declared = read_declared_outputs(loss, targets)
    meaning = _match_shapes(declared.meaning, targets, trial)
    if find_declared_scale(loss) is not None:
        return Outputs(meaning, declared.scale)
    use = find_use(loss, trial.output, trial.y)
    scale = stated or (use and use.scale) or _SCALES.get(trial.find_last_layer())
    is_open = loss.model_output_kind == "any"
    if is_open and _compares_distributions(targets, trial, use):
        return Outputs("distribution", scale or "logits")
    if meaning == "risk":
        return Outputs(meaning, stated or "linear")
    if meaning == "labels" and scale is None and _hides_sigmoid(loss, trial):
        return Outputs(meaning, "probabilities")
    if meaning != "numbers":
        return Outputs(meaning, scale or default or get_default_scale(meaning))
    if stated is not None:
        return Outputs("numbers" if stated in ("log", "linear") else "labels", stated)
    # A regression may end in a sigmoid, and its loss may apply one for any purpose.
    return use if use is not None and use.meaning == "numbers" else Outputs("numbers", "linear")


def _match_shapes(meaning: Meaning, targets: TargetSpec, trial: Trial) -> Meaning:
    """Some losses, such as `dice`, take either one output per class or one per binary label."""
    is_elementwise = fits_elementwise(trial.output.shape, trial.y.shape)
    if meaning == "class" and is_elementwise and targets.num_classes != 1:
        return "labels" if targets.num_classes <= 2 else "numbers"
    if meaning == "labels" and not is_elementwise and targets.num_classes:
        return "class"
    if meaning == "numbers" and targets.shape == (2,) and trial.output.numel() == len(trial.y):
        return "risk"
    return meaning


def _hides_sigmoid(loss: Loss, trial: Trial) -> bool:
    """A model may compute its sigmoid by hand, or rescale it, so that no last layer shows it."""
    is_in_range = bool(((trial.output >= 0) & (trial.output <= 1)).all())
    return is_in_range and trial.find_last_layer() is None and takes_only_probabilities(loss, trial.output, trial.y)


def _compares_distributions(targets: TargetSpec, trial: Trial, use: Outputs | None) -> bool:
    if not targets.shape or trial.output.shape != trial.y.shape or targets.num_classes > 2:
        return False
    # Numbers from a softmax are in the targets' unit already.
    layers = ("log_softmax",) if targets.is_regression else ("log_softmax", "softmax")
    is_normalized = (use is not None and use.has_classes) or trial.find_last_layer() in layers
    return is_normalized and adds_up_to_one(trial.read_more_targets())
