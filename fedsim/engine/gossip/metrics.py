"""Compute the metrics of a gossip round. Nothing here affects training."""

from __future__ import annotations

from collections.abc import Sequence
from math import isnan
from typing import Any

import numpy as np
import numpy.typing as npt

from fedsim.clients.evaluation import convert_to_reported_metric_names
from fedsim.core.aggregation_requests import sum_statistics_exactly
from fedsim.engine.round.metrics import average_custom_metrics, compute_participation_metrics
from fedsim.graphs.graph import Graph
from fedsim.metrics.events import Vectors
from fedsim.metrics.measured.gossip import GRAPH_RECEIVERS, GRAPH_SENDERS, MAX_DRAWN_CLIENTS
from fedsim.participation.simulator import RoundAttendance
from fedsim.server.base import sum_vectors_in_order
from fedsim.server.gossip import GossipReply, GossipRoundResult
from fedsim.strategies.peers.model_averaging import ParameterTensorSlices

PER_TENSOR_METRICS = (
    ("variance_before", "clients", "variance_before"),
    ("variance_trained", "clients", "variance_trained"),
    ("variance_merged", "merged", "variance_merged"),
    ("factor", "merged", "correction_factor"),
)
"""The gossip metrics that are reported per tensor, as (key in the replies, count to divide by, metric name)."""


def compute_gossip_metrics(
    outcome: GossipRoundResult,
    attendance: RoundAttendance,
    tensors: ParameterTensorSlices,
    sent: float,
    received: float,
) -> dict[str, float]:
    """Return the metrics of one round, in which the clients sent and received these numbers of bytes."""
    statistics = sum_statistics_exactly(reply.values["statistics"] for reply in outcome.train_replies)
    clients = statistics.get("clients", 0.0)
    exchange = outcome.exchange
    values = {
        **compute_participation_metrics(outcome.cohort, outcome.failures, attendance),
        "messages": float(2 * (outcome.num_offers + len(outcome.train_replies) + len(outcome.merge_replies))),
        "bytes_down": received,
        "bytes_up": sent,
        "messages_attempted": float(exchange.attempted),
        "messages_dropped": float(exchange.dropped),
        "messages_delivered": float(exchange.delivered),
        "messages_in_flight": float(exchange.in_flight),
        "bytes_exchanged": sent,
        **average_custom_metrics(statistics),
    }
    # Custom client code may not report a loss.
    if clients and not isnan(statistics["loss"]):
        values["train_loss"] = statistics["loss"] / clients
    return values | _compute_per_tensor_metrics(outcome, tensors, int(clients))


def _compute_per_tensor_metrics(
    outcome: GossipRoundResult, tensors: ParameterTensorSlices, clients: int
) -> dict[str, float]:
    """Return, for each tensor of the model, metrics on how a gossip round rescaled the tensor's values.

    Averaging models shrinks the variance of their weights. Variance-corrected gossip multiplies the weights by a factor
    to restore it. The metrics are means over the clients, and also include the largest such factor.
    """
    replies = (*outcome.train_replies, *outcome.merge_replies)
    counts = {"clients": clients, "merged": sum(int(reply.values["merged"]) for reply in outcome.merge_replies)}
    values: dict[str, float] = {}
    for key, count_key, metric in PER_TENSOR_METRICS:
        sums = sum_vectors_in_order([reply.values[key] for reply in replies if key in reply.values])
        if sums is not None and counts[count_key]:
            values |= {
                f"{metric}.{name}": float(v) / counts[count_key] for name, v in zip(tensors.names, sums, strict=True)
            }
    largest = [reply.values["factor_max"] for reply in outcome.merge_replies if "factor_max" in reply.values]
    if largest and counts["merged"]:
        max_factors = np.max(np.array(largest), axis=0)
        values |= {
            f"correction_factor_max.{name}": float(v) for name, v in zip(tensors.names, max_factors, strict=True)
        }
    vanished = sum_vectors_in_order(
        [reply.values["vanished"] for reply in outcome.merge_replies if "vanished" in reply.values]
    )
    if vanished is not None and (counts["merged"] or len(outcome.exchange.delayed)):
        values["num_degenerate"] = float(vanished.sum())
    return values


def compute_evaluation_metrics(replies: Sequence[GossipReply], num_clients: int) -> dict[str, float]:
    """Return a gossip run's evaluation metrics: those of the mean model, and statistics over the clients' models."""
    mean = next(reply.values["mean"] for reply in replies if "mean" in reply.values)
    values = convert_to_reported_metric_names(mean)
    values["consensus_distance"] = sum(float(reply.values["distance"]) for reply in replies) / num_clients
    accuracy = np.concatenate([reply.arrays.get("accuracy", np.zeros(0)) for reply in replies])
    loss = np.concatenate([reply.arrays.get("loss", np.zeros(0)) for reply in replies])
    if len(loss):
        values["node_loss_mean"] = float(loss.mean())
    if len(accuracy):
        low, median, high = np.quantile(accuracy, [0.1, 0.5, 0.9])
        values |= {
            "node_accuracy_mean": float(accuracy.mean()),
            "node_accuracy_std": float(accuracy.std()),
            "node_accuracy_min": float(accuracy.min()),
            "node_accuracy_q10": float(low),
            "node_accuracy_median": float(median),
            "node_accuracy_q90": float(high),
            "node_accuracy_max": float(accuracy.max()),
        }
    return values


def build_node_vectors(replies: Sequence[GossipReply], graph: Graph) -> Vectors:
    """Return each client's test scores, which are NaN if it was not evaluated, and the edges of a small graph."""
    vectors: dict[str, npt.NDArray[Any]] = {}
    for reply in replies:
        for name in ("accuracy", "loss"):
            if name in reply.arrays:
                scores = vectors.setdefault(f"node_{name}", np.full(graph.num_clients, np.nan))
                scores[reply.arrays["evaluated clients"]] = reply.arrays[name]
    if graph.num_clients <= MAX_DRAWN_CLIENTS:
        vectors |= {GRAPH_SENDERS: graph.senders, GRAPH_RECEIVERS: graph.receivers}
    return vectors
