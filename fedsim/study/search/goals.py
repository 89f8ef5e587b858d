"""Validate a study's objective metric, and adapt its stopping conditions, before any run starts."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace

from fedsim.core import ScenarioError
from fedsim.scenario import Scenario, Stop


def without_target(stop: Stop | None) -> Stop | None:
    """Return the stopping conditions without the target. Runs that all stop at one target could not be ranked.

    >>> without_target(Stop(metric="test_loss", target=0.1)) is None
    True
    """
    if stop is None or stop.target is None:
        return stop
    watched = stop.patience is not None or stop.worse_than is not None
    rest = replace(stop, target=None, metric=stop.metric if watched else None)
    return None if rest == Stop() else rest


def require_metric(option: str, metric: str, scenarios: Iterable[Scenario]) -> None:
    """Raise a ScenarioError for `option` if none of the scenarios reports `metric`.

    Other errors in the scenarios are ignored here. They are reported when the runs are built.
    """
    from fedsim.engine.experiment import build
    from fedsim.engine.experiment.reported_metrics import explain_missing_metric

    why = None
    for one in scenarios:
        try:
            why = explain_missing_metric(build(one), metric)
        except ScenarioError:
            return
        if why is None:
            return
    raise ScenarioError(f"{option}: {why}")
