"""The content of a client's reply, and the mean of the clients' metrics."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any

import numpy as np
import numpy.typing as npt
from flwr.app import ConfigRecord, MetricRecord, RecordDict

from fedsim.core.contracts import Parameters
from fedsim.flower.mod import RECORD

NUM_EXAMPLES_KEY = "num-examples"
CLIENT_ID_KEY = "client-id"
"""The entry with which a client names itself: a text in a ConfigRecord, or an integer among its metrics."""


class InvalidReplyError(ValueError):
    """A reply cannot be used, so its client is absent."""


@dataclass(frozen=True)
class ClientUpdate:
    """A valid reply to a training message."""

    delta: Parameters
    buffers: Parameters
    metrics: Mapping[str, Any]
    integers: Mapping[str, npt.NDArray[Any]]


def read_identity(content: RecordDict) -> tuple[str, str] | None:
    """Return the key and the value by which a reply names its client, through the mod or by itself."""
    if "identity" in (record := content.config_records.get(RECORD, ConfigRecord())):
        return str(record.get("key")), str(record["identity"])
    records: list[Mapping[str, Any]] = [*content.config_records.values(), *content.metric_records.values()]
    for entries in records:
        if CLIENT_ID_KEY in entries:
            return CLIENT_ID_KEY, str(entries[CLIENT_ID_KEY])
    return None


def read_metrics(content: RecordDict) -> dict[str, Any]:
    """Return a reply's metrics, or raise InvalidReplyError if they have no number of examples."""
    metrics = {name: value for record in content.metric_records.values() for name, value in record.items()}
    metrics.pop(CLIENT_ID_KEY, None)
    count = metrics.get(NUM_EXAMPLES_KEY)
    if not isinstance(count, int | float) or not 0 <= count < 2**63:
        raise InvalidReplyError(f"the reply's metric {NUM_EXAMPLES_KEY!r} must be a number >= 0, got {count!s:.40}")
    return metrics


def average_metrics(replies: Iterable[Mapping[str, Any]]) -> MetricRecord:
    """Average each metric by examples over the clients that report it with finite values and the most common length."""
    reported: dict[str, dict[Any, list[Any]]] = defaultdict(lambda: defaultdict(list))
    for metrics in replies:
        for name, value in metrics.items():
            values = np.asarray(value, np.float64)
            if name != NUM_EXAMPLES_KEY and metrics[NUM_EXAMPLES_KEY] and np.isfinite(values).all():
                reported[name][values.shape].append((metrics[NUM_EXAMPLES_KEY], values))
    means = MetricRecord()
    for name, by_shape in reported.items():
        terms = max(by_shape.values(), key=len)
        total = sum(count for count, _ in terms)
        means[name] = np.asarray(sum(values * (count / total) for count, values in terms)).tolist()
    return means
