"""Per-client accuracy on each client's own data. Other task metrics get the same statistics under their own names."""

from __future__ import annotations

from fedsim.metrics.metric import of_clients
from fedsim.task.metrics.accuracy import Accuracy

METRICS = of_clients(Accuracy())
