"""Per-client accuracy on each client's own data. Other task metrics get the same statistics under their own names."""

from __future__ import annotations

from fedsim.metrics.metric import per_client_metrics
from fedsim.task.metrics.accuracy import Accuracy

METRICS = per_client_metrics(Accuracy())
