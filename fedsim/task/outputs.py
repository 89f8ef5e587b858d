"""A loss carries its run's `Outputs` to all that read them. `output_choice` decides them from the model too."""

from __future__ import annotations

from copy import copy
from typing import Any, TypeVar

from fedsim.core import TargetSpec
from fedsim.core.outputs import Meaning, Outputs, Scale
from fedsim.task.class_options import read_class_options
from fedsim.task.default_loss import choose_default_loss
from fedsim.task.loss import Loss, OutputKind
from fedsim.task.pytorch_losses import find_pytorch_loss

SomeLoss = TypeVar("SomeLoss", bound=Loss)

CARRIED = "_outputs", "_stated_kind"
"""The attributes that a run gives its copy of a loss. They are no options, so they enter no hash."""
_MEANINGS: dict[OutputKind, Meaning] = {
    "classes": "class",
    "yes or no": "labels",
    "numbers": "numbers",
    "risk": "risk",
}
_PYTORCH_LOSSES: dict[Scale | None, str] = {
    "probabilities": "torch.nn:BCELoss for binary labels",
    "log_probabilities": "torch.nn:NLLLoss",
}


def get_outputs(loss: Loss, targets: TargetSpec) -> Outputs:
    """Return what the run has decided, or outside a run what the loss declares."""
    return find_decided_outputs(loss) or read_declared_outputs(loss, targets)


def find_decided_outputs(loss: Loss) -> Outputs | None:
    """Return the outputs that a loss carries, if any."""
    return vars(loss).get("_outputs")


def attach(loss: SomeLoss, **facts: Any) -> SomeLoss:
    """Return a copy of a loss with some of the attributes in `CARRIED`."""
    # A plugin's `copy` would create its callable anew.
    carrier = copy(loss)
    vars(carrier).update(vars(loss) | facts)
    return carrier


def read_declared_outputs(loss: Loss, targets: TargetSpec) -> Outputs:
    """Return the outputs that follow from the loss and the targets alone."""
    kind = loss.model_output_kind
    meaning = _MEANINGS[choose_default_loss(targets).model_output_kind if kind == "any" else kind]
    pytorch = find_pytorch_loss(loss)
    if pytorch is not None and pytorch.compares_distributions(targets):
        meaning = "distribution"
    return Outputs(meaning, find_declared_scale(loss) or get_default_scale(meaning))


def find_declared_scale(loss: Loss) -> Scale | None:
    """Return the scale of a built-in or PyTorch loss, and None for a user's own."""
    if (pytorch := find_pytorch_loss(loss)) is not None:
        return pytorch.scale
    if loss.is_custom or loss.model_output_kind == "any":
        return None
    if read_class_options(loss).get("reads_log_probabilities"):
        return "log_probabilities"
    return get_default_scale(_MEANINGS[loss.model_output_kind])


def explain_wrong_scale(loss: Loss, stated: Scale | None) -> str | None:
    """Return why `task.output_scale` cannot hold for a loss, or None."""
    declared = find_declared_scale(loss)
    if stated in (None, declared):
        return None
    if declared is not None:
        advice = "remove this key, which is for a loss of your own"
        if loss.model_output_kind != "numbers" and stated in _PYTORCH_LOSSES:
            advice += f", or use {_PYTORCH_LOSSES[stated]}"
        return f"is {stated}, but the outputs' scale under {loss.kind} is {declared}; {advice}"
    if loss.model_output_kind == "any" or _is_for_numbers(stated) == (loss.model_output_kind in ("numbers", "risk")):
        return None
    scales = "logits, probabilities or log_probabilities" if _is_for_numbers(stated) else "linear or log"
    return f"is {stated}, but {loss.kind} has model_output_kind = {loss.model_output_kind!r}; write {scales}"


def _is_for_numbers(scale: Scale | None) -> bool:
    return scale in ("log", "linear")


def get_default_scale(meaning: Meaning) -> Scale:
    """Return the scale of the built-in losses."""
    return "linear" if meaning in ("numbers", "risk") else "logits"
