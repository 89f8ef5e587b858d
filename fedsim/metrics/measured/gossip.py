"""Decentralized (gossip) training: consensus, accuracy and weight variance of the nodes' models."""

from __future__ import annotations

from fedsim.metrics.metric import Facts, Metric, define_tagged_metric

PEERS: Facts = ("peers",)
NODES: Facts = ("peers", "labels")

METRICS = (
    Metric("consensus_distance", "norm^2", "(1/N) sum_i ||x_i - mean||^2 over the nodes' models", "lower", PEERS),
    Metric(
        "node_accuracy_mean",
        "1",
        "mean test accuracy of the nodes' own models",
        "higher",
        NODES,
        most=1,
        title="test accuracy, mean over nodes",
    ),
    Metric(
        "node_accuracy_std",
        "1",
        "standard deviation of the nodes' test accuracies",
        "lower",
        NODES,
        title="test accuracy, standard deviation over nodes",
    ),
    Metric(
        "node_accuracy_min",
        "1",
        "lowest test accuracy of a node",
        "higher",
        NODES,
        most=1,
        title="test accuracy, minimum over nodes",
    ),
    Metric(
        "node_accuracy_q10",
        "1",
        "10th percentile of the nodes' test accuracies",
        "higher",
        NODES,
        most=1,
        title="test accuracy, tenth percentile over nodes",
    ),
    Metric(
        "node_accuracy_median",
        "1",
        "median test accuracy of the nodes",
        "higher",
        NODES,
        most=1,
        title="test accuracy, median over nodes",
    ),
    Metric(
        "node_accuracy_q90",
        "1",
        "90th percentile of the nodes' test accuracies",
        "higher",
        NODES,
        most=1,
        title="test accuracy, ninetieth percentile over nodes",
    ),
    Metric(
        "node_accuracy_max",
        "1",
        "highest test accuracy of a node",
        "higher",
        NODES,
        most=1,
        title="test accuracy, maximum over nodes",
    ),
    Metric(
        "node_loss_mean",
        "1",
        "mean test loss of the nodes' own models",
        "lower",
        PEERS,
        title="test loss, mean over nodes",
    ),
    Metric(
        "spectral_gap",
        "1",
        "1 minus the second largest eigenvalue modulus of the product of recent mixing matrices, per round",
        when=PEERS,
        signed=True,
    ),
    define_tagged_metric(
        "variance_before",
        "1",
        "weight variance of a tensor before training",
        when=PEERS,
        title="variance of each tensor before training",
    ),
    define_tagged_metric(
        "variance_trained",
        "1",
        "weight variance of a tensor after training",
        when=PEERS,
        title="variance of each tensor after training",
    ),
    define_tagged_metric(
        "variance_merged",
        "1",
        "weight variance of a tensor after the merge",
        when=PEERS,
        title="variance of each tensor after merging",
    ),
    define_tagged_metric(
        "correction_factor", "1", "mean factor that restores a tensor's variance after merging", when=PEERS
    ),
    define_tagged_metric(
        "correction_factor_max", "1", "largest correction factor of any client in the round", when=PEERS
    ),
    Metric("num_degenerate", "1", "tensors whose variance could not be restored in this round", when=PEERS),
)
