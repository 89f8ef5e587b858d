"""Per-client accuracy on each client's own data. Other task metrics get the same statistics under their own names."""

from __future__ import annotations

from fedsim.metrics.metric import Metric, per_client_metrics
from fedsim.task.metrics.accuracy import Accuracy

METRICS = (
    *per_client_metrics(Accuracy()),
    Metric(
        "num_never_seen",
        "clients",
        "evaluated clients that have never trained, without the held-out ones",
        when=("personal",),
    ),
    Metric("num_held_out", "clients", "evaluated clients that are held out of training", when=("held_out",)),
)
