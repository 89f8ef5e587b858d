"""Metrics by tenth of the participation probability p_i. The terminal, a run's page and reports show all of them."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

import numpy as np

from fedsim.core.contracts import Vector
from fedsim.metrics.metric import DETAIL, Facts, Metric, define_multi_valued_metric

SUFFIX = "_by_tenth"
TENTHS = 10
AXIS = "tenth of the clients by p_i (1 takes part least)"


def define_tenths(name: str, meaning: str, title: str, when: Facts = (), unit: str = "1") -> Metric:
    """Define the metric `NAME_by_tenth`, whose tags are 1 to 10."""
    text = f"{meaning}, by tenth of the clients in order of p_i (the tag; 1 takes part least often)"
    return define_multi_valued_metric(
        name + SUFFIX, unit, text, when=when, title=f"{title} by availability decile", shown_in=DETAIL
    )


def by_tenth(
    name: str, values: Vector, probabilities: Vector | None, how: Callable[[Vector], Any] = np.mean
) -> dict[str, float]:
    """Summarize one value per client in each tenth. There are no tenths without ten clients and known, unequal p_i.

    >>> metrics = by_tenth("weight", np.arange(20.0), np.linspace(1.0, 0.1, 20), np.sum)
    >>> metrics["weight_by_tenth.1"], metrics["weight_by_tenth.10"]
    (37.0, 1.0)
    """
    if probabilities is None or len(values) < TENTHS or not np.ptp(probabilities):
        return {}
    tenths = np.array_split(np.argsort(probabilities, kind="stable"), TENTHS)
    return {f"{name}{SUFFIX}.{number}": float(how(values[part])) for number, part in enumerate(tenths, 1)}


def collect_tenths(metrics: Mapping[str, Any]) -> dict[str, list[float]]:
    """Return the ten values of each metric by tenth, under the name of its first.

    >>> collect_tenths(by_tenth("age", np.arange(10.0), np.arange(10.0)))["age_by_tenth.1"][-1]
    9.0
    """
    families = [name.removesuffix(".1") for name in metrics if name.endswith(f"{SUFFIX}.1")]
    return {
        f"{family}.1": [_to_float(metrics.get(f"{family}.{number}")) for number in range(1, TENTHS + 1)]
        for family in families
    }


def _to_float(value: Any) -> float:
    return float(value) if isinstance(value, int | float) else float("nan")


def is_tenth(name: str) -> bool:
    """Return whether a name is that of one tenth of a metric."""
    return name.rpartition(".")[0].endswith(SUFFIX)
