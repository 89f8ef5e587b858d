"""Metrics and events: what a run measures and how it reports the results.

A run emits events. Sinks (the database, the console, experiment trackers) receive them and cannot disturb the run.
The package is cheap to import: SQLAlchemy, pandas and rich are loaded by the functions that need them.
"""

from fedsim.metrics.config import MetricsConfig, discover_sink_configs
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
from fedsim.metrics.registry import METRICS, higher_is_better, list_csv_columns, list_reported_metrics, register

__all__ = [
    "FACTS",
    "METRICS",
    "Evaluated",
    "Event",
    "Fact",
    "Metric",
    "MetricsConfig",
    "Notice",
    "RolledBack",
    "Round",
    "RoundDone",
    "RunEnded",
    "RunStarted",
    "discover_sink_configs",
    "higher_is_better",
    "list_csv_columns",
    "list_reported_metrics",
    "new_run_id",
    "register",
]
