"""The default loss for each kind of target, and the form that a loss takes for it."""

from __future__ import annotations

from dataclasses import replace

from fedsim.core import ScenarioError, TargetSpec
from fedsim.task import losses
from fedsim.task.class_options import read_class_options
from fedsim.task.classes_first import ClassesFirstTokenCrossEntropy
from fedsim.task.loss import Loss
from fedsim.task.losses.bce import Bce
from fedsim.task.losses.cross_entropy import CrossEntropy
from fedsim.task.losses.dice import DiceLoss
from fedsim.task.losses.token_cross_entropy import TokenCrossEntropy
from fedsim.task.masked_losses import MaskedBce, MaskedCrossEntropy, PixelCrossEntropy, WeightedCrossEntropy
from fedsim.task.pytorch_losses import translate_loss
from fedsim.task.shapes import ClassAxis

_DEFAULTS = {
    "numbers": "mse",
    "labels": "cross_entropy",
    "binary labels": "bce",
    "tokens": "token_cross_entropy",
    "masks": "cross_entropy",
}


def choose_default_loss(targets: TargetSpec) -> Loss:
    """Return the default loss for a dataset's targets.

    Parameters
    ----------
    targets : the shape of one target, and the number of classes (0 for regression).

    Returns
    -------
    `mse` for real numbers, `bce` for arrays of 0 and 1, `cross_entropy` for single labels and other masks, and
    otherwise `token_cross_entropy`.

    Examples
    --------
    >>> choose_default_loss(TargetSpec((), 10)).kind, choose_default_loss(TargetSpec((), 0)).kind
    ('cross_entropy', 'mse')
    >>> choose_default_loss(TargetSpec((80,), 64)).kind, choose_default_loss(TargetSpec((5,), 2)).kind
    ('token_cross_entropy', 'bce')
    """
    kind = _DEFAULTS[targets.kind]
    if targets.kind == "masks" and targets.num_classes <= 2 and not targets.has_masked_targets:
        kind = "bce"
    if targets.is_regression and targets.has_masked_targets:
        kind = "bce"
    return adapt_loss(losses.get_catalog()[kind](), targets)


def adapt_loss(loss: Loss, targets: TargetSpec, class_axis: ClassAxis | None = None) -> Loss:
    """Return the form of a loss that handles the targets' axes, their ignored values and the loss's options."""
    loss = translate_loss(loss, targets)
    options = read_class_options(loss)
    inherits_plain_loss = type(loss).compute_per_example is CrossEntropy.compute_per_example
    if options and inherits_plain_loss and not type(loss).__module__.startswith("fedsim."):
        raise ScenarioError(
            f"task.loss: the subclass {type(loss).__name__} would ignore {' and '.join(options)}; use "
            "`kind: cross_entropy` itself, or apply them in its own `compute_per_example`"
        )
    if type(loss) in (CrossEntropy, PixelCrossEntropy) and not targets.is_regression:
        if len(targets.shape) > 1:
            return PixelCrossEntropy(class_axis=class_axis or getattr(loss, "class_axis", None), **options)
        if options and "reads_log_probabilities" not in options and not targets.shape:
            return WeightedCrossEntropy(**options)
        if (options or targets.has_masked_targets) and not targets.shape:
            return MaskedCrossEntropy(**options)
    is_sequence = len(targets.shape) == 1 and not targets.is_regression
    if type(loss) in (TokenCrossEntropy, CrossEntropy) and is_sequence and class_axis == 1:
        return ClassesFirstTokenCrossEntropy(**options)
    if type(loss) is Bce and (targets.has_masked_targets or targets.ignores_padding):
        return MaskedBce(output_channels=loss.output_channels, pos_weight=loss.pos_weight)
    if isinstance(loss, DiceLoss):
        return replace(loss, class_axis=class_axis, channel_axis=find_channel_axis(targets, class_axis))
    return loss


def find_channel_axis(targets: TargetSpec, stated: ClassAxis | None) -> int | None:
    """Return the axis of a batch of binary masks that holds the channels, if any."""
    return None if targets.channel_axis is None else stated or targets.channel_axis
