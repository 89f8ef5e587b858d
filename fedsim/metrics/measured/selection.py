"""Metrics of `participation.select`."""

from __future__ import annotations

from fedsim.metrics.metric import Facts, Metric
from fedsim.metrics.tenths import define_tenths

SELECTION: Facts = ("selection",)

METRICS = (
    Metric(
        "num_available",
        "clients",
        "number of clients that were available, before the server selected among them",
        when=SELECTION,
        title="available clients",
    ),
    Metric(
        "never_selected",
        "clients",
        "number of clients that have not been selected so far",
        "lower",
        (*SELECTION, "server"),
        title="never selected",
    ),
    define_tenths(
        "places",
        "the share of the server's selections so far, where p_i is the availability",
        "share of the selections",
        (*SELECTION, "server"),
    ),
)
