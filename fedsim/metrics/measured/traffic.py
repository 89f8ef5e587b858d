"""Communication: between server and clients, between gossip nodes, and inside the engine."""

from __future__ import annotations

from fedsim.metrics.metric import Facts, Metric

SERVER: Facts = ("server",)
PEERS: Facts = ("peers",)

METRICS = (
    Metric("bytes_down", "bytes", "simulated downlink traffic: the model, sent to every invited client"),
    Metric(
        "bytes_up",
        "bytes",
        "simulated uplink traffic: one update from every client that replied",
        title="bytes uploaded by clients",
    ),
    Metric("messages", "messages", "messages between the engine and its nodes, both ways"),
    Metric("wire_bytes", "bytes", "bytes of the models and sums sent between the engine and its nodes", when=SERVER),
    Metric("messages_attempted", "messages", "messages between nodes that were sent", when=PEERS),
    Metric("messages_dropped", "messages", "messages between nodes that were lost", when=PEERS),
    Metric("messages_delivered", "messages", "messages between nodes that arrived", when=PEERS),
    Metric("messages_in_flight", "messages", "messages between nodes that are still in transit", when=PEERS),
    Metric("bytes_exchanged", "bytes", "bytes sent between nodes", when=PEERS),
)
