"""Metrics of decentralized (gossip) training, in which each client is a node of a graph and has its own model."""

from __future__ import annotations

from typing import Final

from fedsim.metrics.metric import CHART, DETAIL, RESULT, Facts, Metric, define_multi_valued_metric

# The vectors in which an evaluation records the edges of its round's graph.
GRAPH_SENDERS = "graph_senders"
GRAPH_RECEIVERS = "graph_receivers"

MAX_DRAWN_CLIENTS = 200
"""The graph of a run with more clients is not recorded."""
ISOLATED_FRACTION = "isolated_fraction"
OBJECTIVE_TV: Final = "objective_tv"
"""A summary has a section of this name if gossip's bias is `missing` or `unreliable`, with the reason."""
PEERS: Facts = ("peers",)
NODES: Facts = ("peers", "labels")


def _define_client_accuracy_metric(suffix: str, statistic: str) -> Metric:
    meaning = f"{statistic} of the test accuracies of the clients' own models"
    title = f"test accuracy, {statistic} over nodes"
    if suffix == "std":
        return Metric("node_accuracy_std", "1", meaning, "lower", NODES, title=title)
    outputs = RESULT if suffix == "mean" else DETAIL
    return Metric(f"node_accuracy_{suffix}", "1", meaning, "higher", NODES, most=1, title=title, shown_in=outputs)


def _define_parameter_variance_metric(name: str, moment: str) -> Metric:
    meaning = f"variance of the weights in each tensor {moment}, averaged over clients"
    return define_multi_valued_metric(
        name, "1", meaning, when=PEERS, title=f"variance of each tensor {moment}", shown_in=CHART
    )


METRICS = (
    Metric(
        "consensus_distance",
        "norm^2",
        "mean squared distance of the clients' models from their average model",
        "lower",
        PEERS,
        shown_in=RESULT,
    ),
    _define_client_accuracy_metric("mean", "mean"),
    _define_client_accuracy_metric("std", "standard deviation"),
    _define_client_accuracy_metric("min", "minimum"),
    _define_client_accuracy_metric("q10", "tenth percentile"),
    _define_client_accuracy_metric("median", "median"),
    _define_client_accuracy_metric("q90", "ninetieth percentile"),
    _define_client_accuracy_metric("max", "maximum"),
    Metric(
        "node_loss_mean",
        "1",
        "mean of the test losses of the clients' own models",
        "lower",
        PEERS,
        title="test loss, mean over nodes",
        shown_in=RESULT,
    ),
    Metric(
        "spectral_gap",
        "1",
        "how fast averaging brings the clients' models together: 1 minus the second largest eigenvalue modulus of the "
        "product of recent mixing matrices, per round",
        when=PEERS,
        signed=True,
        shown_in=DETAIL,
    ),
    Metric(
        ISOLATED_FRACTION,
        "1",
        "share of the round's training clients that received no model",
        "lower",
        ("isolation",),
        most=1,
        title="share of isolated clients",
        shown_in=DETAIL,
    ),
    _define_parameter_variance_metric("variance_before", "before training"),
    _define_parameter_variance_metric("variance_trained", "after training"),
    _define_parameter_variance_metric("variance_merged", "after merging"),
    define_multi_valued_metric(
        "correction_factor",
        "1",
        "factor that restores the variance of each tensor's weights after models are merged, averaged over clients",
        when=PEERS,
    ),
    define_multi_valued_metric(
        "correction_factor_max", "1", "largest `correction_factor` of any client in the round", when=PEERS
    ),
    Metric(
        "num_degenerate",
        "1",
        "number of tensors whose weights had zero variance after merging, so that it could not be restored",
        when=PEERS,
        title="tensors with zero variance",
    ),
)
