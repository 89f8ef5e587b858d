"""What many runs are to be judged by is something that they measure: known before any is run."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace

from fedsim.core import ScenarioError
from fedsim.scenario import Scenario, Stop


def beyond_target(stop: Stop | None) -> Stop | None:
    """Return what else may end a run than its target: all that reach one end alike, and none could be called best.

    >>> beyond_target(Stop(metric="test_loss", target=0.1)) is None
    True
    """
    if stop is None or stop.target is None:
        return stop
    watched = stop.patience is not None or stop.worse_than is not None
    rest = replace(stop, target=None, metric=stop.metric if watched else None)
    return None if rest == Stop() else rest


def refuse_unmeasured(option: str, metric: str, scenarios: Iterable[Scenario]) -> None:
    """Raise ScenarioError, naming the `option` that asks for it, where none of some scenarios measures a metric.

    What else is wrong with them is not told here: they are all put together, or run, later.
    """
    from fedsim.engine.experiment import build
    from fedsim.engine.experiment.reported_metrics import unmeasured

    why = None
    for one in scenarios:
        try:
            why = unmeasured(build(one), metric)
        except ScenarioError:
            return
        if why is None:
            return
    raise ScenarioError(f"{option}: {why}")
