"""Clustered federated learning: the number of server models in use and the quality of each.

Other task metrics are reported per cluster in the same way as accuracy.
"""

from __future__ import annotations

from fedsim.metrics.metric import CLUSTERS, Metric, define_tagged_metric, per_cluster_metrics
from fedsim.task.metrics.accuracy import Accuracy

METRICS = (
    Metric("num_clusters", "1", "server models that have at least one client in this round", when=CLUSTERS),
    define_tagged_metric(
        "cluster_loss",
        "1",
        "test_loss of one server model",
        "lower",
        CLUSTERS,
        title="test loss of each cluster's model",
    ),
    define_tagged_metric(
        "cluster_distance",
        "norm",
        "distance of one server model to its clients' optimum",
        "lower",
        CLUSTERS,
        title="distance of each cluster's model to the optimum",
    ),
    *per_cluster_metrics(Accuracy()),
)
