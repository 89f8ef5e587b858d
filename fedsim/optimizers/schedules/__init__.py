"""Learning rate schedules, such as `{kind: cosine, rounds: 100}`.

A schedule is a pure function of the initial rate and the number of the round (or local step). To add one, create a
module in this package.
"""

from __future__ import annotations

from functools import cache

from fedsim.core.config.catalog import discover_config_classes
from fedsim.core.schedule import AnySchedule, Schedule


@cache
def get_catalog() -> dict[str, type[Schedule]]:
    """Return the classes of the learning rate schedules, by their names in `schedule: {kind: ...}`.

    >>> sorted(get_catalog())
    ['constant', 'cosine', 'inverse_sqrt', 'linear', 'power', 'step']
    """
    return discover_config_classes(__name__, __path__, "kind")
