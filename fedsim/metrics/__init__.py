"""Metrics and events: what a run measures and how it reports the results.

A run emits events. Sinks (the database, the console, experiment trackers) receive them and cannot disturb the run.
The package is cheap to import: SQLAlchemy, pandas and rich are loaded by the functions that need them.
"""

from fedsim.metrics.config import MetricsConfig
from fedsim.metrics.events import (
    Evaluated,
    Event,
    Notice,
    RolledBack,
    RoundDone,
    RunEnded,
    RunStarted,
    new_run_id,
)
from fedsim.metrics.metric import FACTS, Fact, Metric, Round
from fedsim.metrics.registry import METRICS, higher_is_better, register

__all__ = ["Metric", "register"]
