"""Metrics of clustered federated learning: the number of clusters, and the quality of each cluster's model.

Other task metrics are reported per cluster in the same way as accuracy.
"""

from __future__ import annotations

from fedsim.metrics.metric import (
    CLUSTERS,
    DETAIL,
    Metric,
    define_multi_valued_metric,
    define_per_cluster_metrics,
)
from fedsim.task.metrics.accuracy import Accuracy

METRICS = (
    Metric(
        "num_clusters",
        "1",
        "number of clusters (server models) that have at least one client",
        when=CLUSTERS,
        shown_in=DETAIL,
    ),
    define_multi_valued_metric(
        "cluster_loss",
        "1",
        "test loss of each cluster's model",
        "lower",
        CLUSTERS,
        title="test loss of each cluster's model",
        shown_in=DETAIL,
        model="global",
    ),
    define_multi_valued_metric(
        "cluster_distance",
        "norm",
        "distance from each cluster's model to the optimum of that cluster's clients",
        "lower",
        CLUSTERS,
        title="distance of each cluster's model to the optimum",
        shown_in=DETAIL,
        model="global",
    ),
    *define_per_cluster_metrics(Accuracy()),
)
