"""The default loss for each kind of target."""

from __future__ import annotations

from fedsim.core import Targets
from fedsim.task import losses
from fedsim.task.loss import Loss


def usual_loss(targets: Targets) -> Loss:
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
    >>> usual_loss(Targets((), 10)).kind, usual_loss(Targets((), 0)).kind
    ('cross_entropy', 'mse')
    >>> usual_loss(Targets((80,), 64)).kind, usual_loss(Targets((5,), 2)).kind
    ('token_cross_entropy', 'bce')
    """
    if targets.numbers:
        kind = "mse"
    elif not targets.shape:
        kind = "cross_entropy"
    else:
        kind = "bce" if targets.classes <= 2 and not targets.masked else "token_cross_entropy"
    loss: Loss = losses.catalogue()[kind]()
    return loss
