"""Prometheus metrics: the number of runs by status, and gauges for the most recently updated runs."""

from __future__ import annotations

import time
from collections.abc import Iterator
from typing import Any

from prometheus_client import CollectorRegistry
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.exposition import generate_latest
from prometheus_client.registry import Collector
from sqlalchemy import func, select

from fedsim.metrics.registration import BUILT_IN
from fedsim.store import schema
from fedsim.store.database import Store
from fedsim.store.queries import RUNS, read_latest_metric_values, read_metric_curves

MAX_EXPORTED_RUNS = 20
"""How many of the most recently updated runs are exported. This bounds the number of time series."""
MAX_LABEL_LENGTH = 60
"""Run and strategy names are cut to this many characters in Prometheus labels."""
GAUGES = (
    "test_accuracy", "test_loss", "train_loss", "update_variance", "cohort_size", "memory_age_mean",
    "consensus_distance", "node_accuracy_mean", "sampling_variance",
)  # fmt: skip
TRAFFIC = ("bytes_down", "bytes_up", "bytes_exchanged")
LABELS = ["run", "name", "strategy", "seed"]
SPEED_WINDOW_ROUNDS = 20
"""The number of recent rounds over which rounds per second are averaged."""


def format_prometheus_text(store: Store) -> bytes:
    """Return the run counts and the latest metrics of recent runs in the Prometheus text format."""
    registry = CollectorRegistry(auto_describe=False)  # Otherwise registering the collector would query the store.
    registry.register(_RunMetricsCollector(store))
    return generate_latest(registry)


class _RunMetricsCollector(Collector):
    def __init__(self, store: Store) -> None:
        self._store = store

    def collect(self) -> Iterator[Metric]:
        """Read the run counts and the runs' latest values from the database, and yield them as Prometheus metrics."""
        store = self._store
        with store.read_connection() as connection:
            derived = store.select_runs("status").subquery().c.status
            states = connection.execute(select(derived, func.count()).group_by(derived)).all()
            columns = (RUNS.run, RUNS.name, RUNS.strategy, RUNS.seed, RUNS.round, RUNS.updated)
            runs = connection.execute(
                select(*columns).order_by(RUNS.updated.desc(), RUNS.run).limit(MAX_EXPORTED_RUNS)
            ).all()
        counts = GaugeMetricFamily("fedsim_runs", "Number of runs in the database, by status", labels=["status"])
        for status, count in states:
            counts.add_metric([status], count)
        yield counts
        labels_by_run = {
            row.run: [row.run, row.name[:MAX_LABEL_LENGTH], row.strategy[:MAX_LABEL_LENGTH], row.seed] for row in runs
        }
        round = GaugeMetricFamily("fedsim_round", "Last completed round", labels=LABELS)
        age = GaugeMetricFamily(
            "fedsim_seconds_since_update", "Seconds since the run's last event or heartbeat", labels=LABELS
        )
        for row in runs:
            round.add_metric(labels_by_run[row.run], row.round)
            age.add_metric(
                labels_by_run[row.run], max(0.0, time.time() - row.updated)
            )  # clocks of two machines may differ
        yield from (round, age)
        values = read_latest_metric_values(store, [(run, name) for run in labels_by_run for name in GAUGES])
        for name in GAUGES:
            gauge = GaugeMetricFamily(f"fedsim_{name}", _format_help_text(name), labels=LABELS)
            for run, labels in labels_by_run.items():
                if (run, name) in values:
                    gauge.add_metric(labels, values[run, name])
            yield gauge
        yield from self._collect_traffic_and_speed_metrics(labels_by_run, {row.run: row.round for row in runs})

    def _collect_traffic_and_speed_metrics(
        self, labels_by_run: dict[str, list[Any]], reached: dict[str, int]
    ) -> Iterator[Metric]:
        table = schema.metrics.c
        query = select(table.run, table.metric, func.sum(table.value))
        query = query.where(table.run.in_(list(labels_by_run)), table.metric.in_(TRAFFIC)).group_by(
            table.run, table.metric
        )
        traffic = CounterMetricFamily("fedsim_bytes", "Bytes sent so far, by direction", labels=[*LABELS, "direction"])
        with self._store.read_connection() as connection:
            for run, metric, total in connection.execute(query):
                if total is not None:
                    traffic.add_metric([*labels_by_run[run], metric.removeprefix("bytes_")], total)
        yield traffic
        speed = GaugeMetricFamily(
            "fedsim_rounds_per_second", f"Speed over the last {SPEED_WINDOW_ROUNDS} rounds", labels=LABELS
        )
        recent = read_metric_curves(
            self._store, {(run, "round_s"): reached[run] - SPEED_WINDOW_ROUNDS for run in labels_by_run}
        )
        for (run, _), (_, seconds) in recent.items():
            if seconds.sum() > 0:
                speed.add_metric(labels_by_run[run], len(seconds) / float(seconds.sum()))
        yield speed


def _format_help_text(name: str) -> str:
    metric = BUILT_IN[name]
    return metric.meaning if metric.unit == "1" else f"{metric.meaning} ({metric.unit})"
