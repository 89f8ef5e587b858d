"""Metrics of client participation: how many clients were invited, replied or failed in a round."""

from __future__ import annotations

from fedsim.metrics.metric import Facts, Metric

CLOCK: Facts = ("clock",)

METRICS = (
    Metric("round", "round", "number of the round; training rounds start at 1"),
    Metric("cohort_size", "clients", "clients whose update was aggregated", title="cohort"),
    Metric("client_updates", "clients", "client updates aggregated so far", when=("buffered",)),
    Metric("empty_round", "0/1", "1 if no client update was aggregated"),
    Metric("num_invited", "clients", "clients that were selected to train", title="invited clients"),
    Metric("num_crashed", "clients", "invited clients that failed"),
    Metric("num_late", "clients", "invited clients that missed the deadline", when=CLOCK),
    Metric("num_surplus", "clients", "invited clients that replied after enough replies had arrived", when=CLOCK),
    Metric("num_lost", "clients", "invited clients whose message was lost"),
)
