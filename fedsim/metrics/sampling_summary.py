"""The section `sampling_variance` of a run's summary. Only a run that reports fedsim's own metric of that name has it.

    missing                   why the run has no estimate. No other key follows.
    assumes                   what the estimate assumes
    unreliable                why the estimate may be far off, if it may. Views mark it, and do not rank it.
    mean, rounds              the mean of the estimates, and the first and the last round that has one
    scaled_mean               the mean of the estimates times the square of the server's rate
    server_lr, server_schedule, server_optimizer      how the server applies the update

Summaries that were sent to a service can have any form.
"""

from __future__ import annotations

import csv
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

import numpy as np

from fedsim.core import Rule
from fedsim.core.config.catalog import create_lazy_catalog
from fedsim.core.config.serialization import serialize_config_value
from fedsim.core.contracts import Ids, Vector
from fedsim.metrics.measured.sampling import SAMPLING_VARIANCE

_SCHEDULES = create_lazy_catalog("fedsim.optimizers.schedules", "kind")


def summarize_estimates(rounds_file: Path, rule: Rule, assumes: str) -> dict[str, Any]:
    """Return the section of a run that has written its estimates to `rounds_file`."""
    values: dict[int, float] = {}
    with suppress(OSError, ValueError, csv.Error), rounds_file.open(newline="", encoding="utf-8") as file:
        rows = csv.reader(file)
        column = next(rows, []).index(SAMPLING_VARIANCE)
        values = {int(row[0]): float(row[column]) for row in rows if len(row) > column and row[column]}
    if not values:
        return {"missing": "no round had enough participants for an estimate"}
    section: dict[str, Any] = {"assumes": assumes, "server_lr": rule.server_lr}
    if rule.server_schedule is not None:
        section["server_schedule"] = serialize_config_value(rule.server_schedule)
    if rule.server_optimizer is not None:
        section["server_optimizer"] = type(rule.server_optimizer).__name__
    rounds, estimates = np.array([*values]), np.array([*values.values()])
    with np.errstate(over="ignore", invalid="ignore"):
        scaled = float((estimates * compute_squared_rates(section, rounds)).mean())
        return section | {"mean": float(estimates.mean()), "scaled_mean": scaled, "rounds": [min(values), max(values)]}


def compute_squared_rates(server: Mapping[str, Any], rounds: Ids) -> Vector:
    """Return the square of the server's rate in these rounds, from the keys `server_lr` and `server_schedule`.

    >>> compute_squared_rates({"server_lr": 3.0}, np.array([1, 2])).tolist()
    [9.0, 9.0]
    """
    try:
        rate, options = float(server.get("server_lr", 1.0)), server.get("server_schedule")
        if options is None:
            return np.full(len(rounds), rate * rate)
        schedule = _SCHEDULES()[options["kind"]](**options)
        return np.square([float(schedule.get_lr(rate, round)) for round in rounds.tolist()])
    except (TypeError, ValueError, LookupError, ArithmeticError):
        return np.full(len(rounds), np.nan)


def get_section(summary: Any) -> Mapping[str, Any]:
    """Return the section, or an empty mapping."""
    section = summary.get(SAMPLING_VARIANCE) if isinstance(summary, Mapping) else None
    return section if isinstance(section, Mapping) else {}
