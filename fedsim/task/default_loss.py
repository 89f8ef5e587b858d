"""The default loss for each kind of target."""

from __future__ import annotations

from fedsim.core import TargetSpec
from fedsim.task import losses
from fedsim.task.loss import Loss


def choose_default_loss(targets: TargetSpec) -> Loss:
    """Return the default loss for a dataset's targets.

    Parameters
    ----------
    targets : the shape of one target, and the number of classes (0 for regression).

    Returns
    -------
    `mse` for real numbers, `cross_entropy` for single labels, `bce` for vectors of 0 and 1, and otherwise
    `token_cross_entropy`.

    Examples
    --------
    >>> choose_default_loss(TargetSpec((), 10)).kind, choose_default_loss(TargetSpec((), 0)).kind
    ('cross_entropy', 'mse')
    >>> choose_default_loss(TargetSpec((80,), 64)).kind, choose_default_loss(TargetSpec((5,), 2)).kind
    ('token_cross_entropy', 'bce')
    """
    if targets.is_regression:
        kind = "mse"
    elif not targets.shape:
        kind = "cross_entropy"
    else:
        kind = "bce" if targets.num_classes <= 2 and not targets.has_masked_targets else "token_cross_entropy"
    loss: Loss = losses.get_catalog()[kind]()
    return loss
