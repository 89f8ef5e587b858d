"""Metrics of client participation: how many clients were selected, replied or failed in a round."""

from __future__ import annotations

from fedsim.metrics.metric import CHART, DETAIL, Facts, Metric

CLOCK: Facts = ("clock",)

METRICS = (
    Metric("round", "round", "number of the round; training rounds start at 1"),
    Metric(
        "cohort_size",
        "clients",
        "number of clients whose update was aggregated in the round",
        title="cohort",
        shown_in=("progress", "chart"),
    ),
    Metric(
        "client_updates",
        "clients",
        "total number of client updates aggregated so far",
        when=("buffered",),
        shown_in=("progress", *DETAIL),
    ),
    Metric("empty_round", "0/1", "1 if no client update was aggregated in the round, otherwise 0"),
    Metric(
        "num_invited",
        "clients",
        "number of clients that were selected to train",
        title="invited clients",
        shown_in=CHART,
    ),
    Metric(
        "num_crashed",
        "clients",
        "number of selected clients whose training failed or had no examples",
        title="failed clients",
    ),
    Metric(
        "num_late", "clients", "number of selected clients that missed the deadline", when=CLOCK, title="late clients"
    ),
    Metric(
        "num_surplus",
        "clients",
        "number of selected clients whose update was not used, because enough replies had already arrived",
        when=CLOCK,
        title="surplus clients",
    ),
    Metric(
        "num_dropped_out",
        "clients",
        "number of selected clients that went offline before they could reply",
        when=("dropouts",),
        title="dropouts",
        shown_in=CHART,
    ),
    Metric("num_lost", "clients", "number of selected clients whose reply was lost in transit", title="lost replies"),
)
