"""Decide what the outputs of a stored run stand for, if its record does not say. That needs none of its data."""

from __future__ import annotations

import logging
from collections.abc import Mapping
from typing import Any

import torch

from fedsim.core import TargetSpec
from fedsim.core.outputs import Outputs
from fedsim.plugins.reference import OBJECT_PREFIX
from fedsim.scenario.loading import load_section, use_python_objects_as_plugins
from fedsim.task import Loss, losses
from fedsim.task.default_loss import adapt_loss
from fedsim.task.last_layer import find_last_layer
from fedsim.task.output_choice import Trial, decide_outputs
from fedsim.task.pytorch_losses import find_pytorch_class_name, find_pytorch_loss

log = logging.getLogger("fedsim")


def recover_outputs(
    task: Mapping[str, Any] | None, model: Mapping[str, Any], objects: Mapping[str, Any], output: torch.Tensor
) -> Outputs:
    """Return the outputs, given the stored section `task`, the record's `model`, and a batch's outputs.

    A user's loss is run only if it is among the caller's `objects`, because its file may be the running script.
    """
    targets = TargetSpec(tuple(model["target_shape"]), model["num_classes"])
    section = dict((task or {}).get("loss") or {})
    given = objects.get("task.loss.kind", objects.get("task.loss"))
    place, _, name = str(section.get("kind")).rpartition(":")
    is_instance = place == OBJECT_PREFIX and find_pytorch_class_name(getattr(torch.nn, name, None)) is not None
    if callable(given):
        loss = _load_loss({"kind": given})
    elif is_instance:
        loss = _load_loss({"kind": f"torch.nn:{name}"})
    elif place.startswith("torch.nn"):
        loss = _load_loss(section)
    else:
        loss = _load_loss({"kind": _stand_in_for(model["output_kind"])})
        if section.get("kind") in (None, *losses.get_catalog()):
            return decide_outputs(loss, targets, None, _build_trial(output, targets, is_raw=True))
    trial = _build_trial(output, targets)
    pytorch = find_pytorch_loss(loss)
    if is_instance and not callable(given) and pytorch is not None and pytorch.scale == "log":
        return _guess_log_input(trial)
    return decide_outputs(adapt_loss(loss, targets) if pytorch else loss, targets, None, trial)


def _load_loss(section: Mapping[str, Any]) -> Loss:
    overrides = [("task.loss", section)]
    with use_python_objects_as_plugins(overrides):
        loss: Loss = load_section("task", {}, ".", overrides).loss
    return loss


def _stand_in_for(kind: str) -> Any:
    """Return a custom loss that declares this kind of output, and tells nothing else."""

    def loss(output: torch.Tensor, y: torch.Tensor) -> torch.Tensor:
        return output.new_zeros(len(y))

    vars(loss)["model_output_kind"] = kind
    return loss


def _build_trial(output: torch.Tensor, targets: TargetSpec, *, is_raw: bool = False) -> Trial:
    """The made-up targets are one-hot, so only the loss and the model decide whether they are distributions."""
    y = torch.zeros(len(output), targets.size, dtype=torch.float32 if targets.is_regression else torch.int64)
    y[:, 0] = 1
    y = y.reshape(len(output), *targets.shape)
    return Trial(output.detach(), y, lambda: "linear" if is_raw else find_last_layer(output), lambda: y)


def _guess_log_input(trial: Trial) -> Outputs:
    is_rate = trial.find_last_layer() in ("exp", "softplus", "sigmoid")
    log.warning(
        "warning: the run did not store the option `log_input` of its PoissonNLLLoss, so its model's last layer "
        "decides that the outputs are %s; to be sure, pass the run's loss as `loss=`",
        "counts" if is_rate else "logarithms of counts",
    )
    return Outputs("numbers", "linear" if is_rate else "log")
