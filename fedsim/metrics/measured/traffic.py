"""Communication metrics: between server and clients, between clients in gossip, and between fedsim's processes."""

from __future__ import annotations

from fedsim.metrics.metric import Facts, Metric

SERVER: Facts = ("server",)
PEERS: Facts = ("peers",)
MEDIAN_UPLOAD = "bytes_up_median_device"
BUSIEST_UPLOAD = "bytes_up_busiest_device"

METRICS = (
    Metric(
        "bytes_down",
        "bytes",
        "simulated downlink traffic: the model and further arrays, to every invited client or neighbor",
    ),
    Metric(
        "bytes_up",
        "bytes",
        "simulated uplink traffic: every message that a client sent, also if it is lost or discarded",
        title="bytes uploaded by clients",
    ),
    *(
        Metric(
            name,
            "bytes",
            f"what the {which} of all clients has uploaded so far, in the rounds with an evaluation",
            "lower",
            column=False,
            title=f"bytes uploaded by the {which} device",
            shown_in=(),
            over_rounds="cumulative",
        )
        for name, which in ((MEDIAN_UPLOAD, "median"), (BUSIEST_UPLOAD, "busiest"))
    ),
    Metric("messages", "messages", "number of tasks and replies that fedsim exchanges with its client groups"),
    Metric(
        "wire_bytes",
        "bytes",
        "actual (not simulated) size of the models and update sums that fedsim exchanges with its client groups",
        when=SERVER,
    ),
    Metric("messages_attempted", "messages", "number of models that clients sent to their neighbors", when=PEERS),
    Metric("messages_dropped", "messages", "number of models that were lost on the way to a neighbor", when=PEERS),
    Metric("messages_delivered", "messages", "number of models that arrived at a neighbor", when=PEERS),
    Metric("messages_in_flight", "messages", "number of models that are still on the way to a neighbor", when=PEERS),
    Metric(
        "bytes_exchanged", "bytes", "simulated traffic between neighboring clients, equal to `bytes_up`", when=PEERS
    ),
)
