"""Find out whether a user's loss of numbers wants the outputs to equal the targets."""

from __future__ import annotations

from contextlib import suppress

import torch
from torch import Tensor

from fedsim.task.loss import Loss


def is_least_elsewhere(loss: Loss, y: Tensor, output_shape: tuple[int, ...]) -> bool:
    """Return whether outputs half a standard deviation from the targets have a lower loss than the targets do.

    A small penalty on the outputs does not count, nor does a loss that takes outputs of another size.
    """
    exact = y.float()
    step = exact.std() / 2
    # The loss may reject these outputs.
    with suppress(Exception), torch.no_grad():
        # Beyond the targets' range, a loss such as Poisson's for rates may fall without limit.
        moved = [(exact + sign * step).clamp(exact.min(), exact.max()) for sign in (-1, 1)]
        at_target, *others = (
            loss.compute_per_example(one.reshape(len(y), *output_shape).clone(), y.clone()).double()
            for one in (exact, *moved)
        )
        if at_target.isposinf().all():
            return True
        gains = [(at_target - other).nansum() for other in others]
        return bool(max(gains) > 1e-6 * at_target[at_target.isfinite()].abs().sum())
    return False
