"""The section `sampling_variance` of a run's summary. Only a run that reports fedsim's own metric of that name has it.

    missing                   why the run has no estimate. No other key follows.
    assumes                   what the estimate assumes
    unreliable                why the estimate may be far off, if it may. Views mark it, and do not rank it.
    independent_rounds        true if a user's process showed no link between consecutive cohorts
    mean, rounds              the mean of the estimates, and the first and the last round that has one
    scaled_mean               the mean of the estimates times the square of the server's rate
    second_half               `rounds` and `scaled_mean` of the second half, which is what views show
    server_lr, server_schedule, server_optimizer      how the server applies the update

Summaries that were sent to a service can have any form.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

import numpy as np

from fedsim.core import Rule, Strategy
from fedsim.core.config.catalog import create_lazy_catalog
from fedsim.core.config.serialization import serialize_config_value
from fedsim.core.contracts import Ids, Vector
from fedsim.metrics.measured.sampling import SAMPLING_VARIANCE
from fedsim.metrics.summary_types import Summary

_SCHEDULES = create_lazy_catalog("fedsim.optimizers.schedules", "kind")

UNDECLARED = "fedsim does not know how the clients were drawn"


def summarize_without_estimate(stored: Mapping[int, float], strategy: Strategy, reason: str) -> dict[str, Any]:
    """Return the section of a run that estimates nothing. A resumed run or a branch may have `stored` values."""
    if not stored or strategy.rule is None:
        return {"missing": reason}
    return summarize_estimates(stored, strategy.rule, "a sampling design", reason)


def summarize_estimates(values: Mapping[int, float], rule: Rule, assumes: str, doubt: str | None) -> dict[str, Any]:
    """Return the section of a run with these estimates by round. A `doubt` marks them."""
    if not values:
        return {"missing": "no round had enough participants for an estimate"}
    section: dict[str, Any] = {"assumes": assumes, "server_lr": rule.server_lr}
    if doubt is not None:
        section["unreliable"] = doubt
    if rule.server_schedule is not None:
        section["server_schedule"] = serialize_config_value(rule.server_schedule)
    if rule.server_optimizer is not None:
        section["server_optimizer"] = type(rule.server_optimizer).__name__
    rounds = np.array([*values])
    estimates = np.array([*values.values()])
    with np.errstate(over="ignore", invalid="ignore"):
        scaled = estimates * compute_squared_rates(section, rounds)
        section |= {"mean": float(estimates.mean()), "scaled_mean": float(scaled.mean())}
        first, last = find_second_half([max(values)])
        section["second_half"] = {"rounds": [first, last], "scaled_mean": float(scaled[rounds >= first].mean())}
    return section | {"rounds": [min(values), max(values)]}


def find_second_half(lengths: Iterable[int]) -> tuple[int, int]:
    """Return the first and the last round of the second half of the rounds that runs of these lengths share.

    A view's one number for the variance is the mean over those rounds, where a slow start no longer lowers it.
    """
    last = min(lengths, default=0)
    return last // 2 + 1, last


def compute_squared_rates(server: Mapping[str, Any], rounds: Ids) -> Vector:
    """Return the square of the server's rate in these rounds, from the keys `server_lr` and `server_schedule`.

    >>> compute_squared_rates({"server_lr": 3.0}, np.array([1, 2])).tolist()
    [9.0, 9.0]
    """
    try:
        rate = float(server.get("server_lr", 1.0))
        options = server.get("server_schedule")
        if options is None:
            return np.full(len(rounds), rate * rate)
        schedule = _SCHEDULES()[options["kind"]](**options)
        return np.square([float(schedule.get_lr(rate, round)) for round in rounds.tolist()])
    except (TypeError, ValueError, LookupError, ArithmeticError):
        return np.full(len(rounds), np.nan)


def get_section(summary: Summary) -> Mapping[str, Any]:
    """Return the section, or an empty mapping."""
    section = summary.get(SAMPLING_VARIANCE) if isinstance(summary, Mapping) else None
    return section if isinstance(section, Mapping) else {}
