"""Check, before training, that the loss and the metrics can read a model's outputs."""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor

from fedsim.core import ScenarioError
from fedsim.plugins.errors import PluginError
from fedsim.task.loss import Loss
from fedsim.task.losses.dice import DiceLoss
from fedsim.task.losses.elementwise import ElementwiseLoss
from fedsim.task.metric import TaskMetric
from fedsim.task.scoring import Scorer
from fedsim.task.shapes import find_class_axes, fits_elementwise

_WRONG_ORDER = "their axes are in another order; permute the model's output or the targets"


class TaskMismatchError(ScenarioError):
    """The model's outputs do not fit the loss or a metric."""


def describe_shapes(output: Tensor, y: Tensor) -> str:
    """Return both shapes, for a message."""
    return f"outputs of shape {tuple(output.shape)} with targets of shape {tuple(y.shape)}"


def compute_checked_losses(scorer: Scorer, output: Tensor, y: Tensor, model_name: str) -> Tensor:
    """Return each example's loss, or raise TaskMismatchError with the reason why there is none."""
    loss = scorer.loss
    problem = f"model.name: {model_name}: the loss {loss.kind} cannot compare {describe_shapes(output, y)}"
    if reason := _explain_misread_outputs(scorer, output, y):
        raise TaskMismatchError(f"{problem}: {reason}")
    try:
        losses = loss.compute_per_example(output, y)
    except (ValueError, RuntimeError, IndexError) as error:
        raise TaskMismatchError(f"{problem}: {error}") from error
    except PluginError as error:
        if _is_permuted(output, y):
            raise TaskMismatchError(f"{problem}: {_WRONG_ORDER} ({error})") from error
        raise
    if losses.shape != (len(y),):
        raise TaskMismatchError(f"{problem}; change the model's output or task.loss")
    return losses


def _is_permuted(output: Tensor, y: Tensor) -> bool:
    return output.numel() == y.numel() and not fits_elementwise(output.shape, y.shape)


def _explain_misread_outputs(scorer: Scorer, output: Tensor, y: Tensor) -> str | None:
    """Find the faults that a loss would hide, or would meet only in a later batch."""
    loss = scorer.loss
    classes = scorer.targets.num_classes
    is_users_class = isinstance(getattr(getattr(loss, "plugin_ref", None), "target", None), type)
    if _is_permuted(output, y) and (is_users_class or isinstance(loss, ElementwiseLoss | DiceLoss)):
        return _WRONG_ORDER
    if loss.is_custom or loss.model_output_kind != "classes":
        return None
    if fits_elementwise(output.shape, y.shape):
        if classes < 2 or (classes == 2 and isinstance(loss, DiceLoss)):
            return None
        if classes > 2 and scorer.reads_masks:
            advice = "store binary masks as 0 and 1, return one output per class, or set task.ignore_index"
            return f"the labels go up to {classes - 1}, but the model has one output per pixel; {advice}"
        other = "bce" if classes == 2 else "mse"
        return (
            f"there are {classes} classes, but one output per target; return one per class, or set `task.loss: {other}`"
        )
    axes = find_class_axes(output.shape, y.shape, scorer.class_axis)
    if not axes:
        return None
    if not classes:
        return "soft masks need one output for each target"
    if axes[0] == 1 and loss.kind == "token_cross_entropy" and y.ndim > 2:
        return "it needs the classes on the last axis; permute the output, or set `task.loss: cross_entropy` for masks"
    if output.shape[axes[0]] < classes:
        advice = "add outputs, or set task.ignore_index if a label means unknown"
        return f"the labels go up to {classes - 1}, but the model has {output.shape[axes[0]]} classes; {advice}"
    return None


def require_independent_examples(loss: Loss, losses: Tensor, output: Tensor, y: Tensor) -> None:
    """Raise ScenarioError if an example has another loss alone than its entry of `losses`."""
    alone = torch.cat([loss.compute_per_example(output[k : k + 1], y[k : k + 1]) for k in range(len(y))])
    if torch.allclose(losses, alone, rtol=1e-4, atol=1e-6, equal_nan=True):
        return
    advice = "if that is intended, give it the attribute `couples_examples = True` (no custom training loop is needed)"
    if output.numel() == y.numel() and output.shape != y.shape:
        advice = f"check whether it broadcasts {describe_shapes(output, y)}; {advice}"
    raise ScenarioError(
        f"task.loss: {loss.kind}: an example's loss depends on the other examples in its batch; {advice}"
    )


def require_fitting_metrics(scorer: Scorer, metrics: Sequence[TaskMetric], output: Tensor, y: Tensor) -> None:
    """Raise TaskMismatchError if a built-in metric cannot read the outputs."""
    for index, metric in enumerate(metrics):
        if not scorer.fits(metric, output, y):
            advice = _WRONG_ORDER if _is_permuted(output, y) else "choose another metric"
            raise TaskMismatchError(
                f"task.metrics.{index}: {metric.name} cannot compare {describe_shapes(output, y)}; {advice}"
            )
