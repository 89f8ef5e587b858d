"""The running average m of the server's models x, for `server.average_rounds: W`.

    m += a * (x - m),    a = max(1/W, 4/(t+3))    after each round t = 1, 2, ...

Up to round 4W - 3, the model of round s has a weight proportional to s (s+1) (s+2), so the untrained first models fade
quickly. From then on, m is an exponential average over about W rounds. The arithmetic is in the model's precision.
"""

from __future__ import annotations

from collections.abc import Iterable

import numpy as np

from fedsim.core.column_blocks import map_blocks
from fedsim.core.contracts import Parameters


def move_average(
    average: Parameters, model: Parameters, round: int, window: int, integers: Iterable[slice] = ()
) -> None:
    """Move `average` toward the model after a round, in place. The columns of `integers` take their latest values.

    >>> average = np.array([1.0])
    >>> move_average(average, np.array([3.0]), round=5, window=100)
    >>> average
    array([2.])
    """
    rate = max(1 / window, 4 / (round + 3))
    # After rounding, m + (x - m) may differ from x.
    if rate == 1:
        average[:] = model
        return

    def move(columns: slice) -> None:
        # The loop reports a model that has diverged.
        with np.errstate(over="ignore", invalid="ignore"):
            average[columns] += rate * (model[columns] - average[columns])
        # A buffer may start at infinity.
        np.copyto(average[columns], model[columns], where=np.isnan(average[columns]))

    map_blocks(move, len(model), like=average)
    for columns in integers:
        average[columns] = model[columns]
