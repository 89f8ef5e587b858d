"""Metrics of attacks and of robust aggregation."""

from __future__ import annotations

from fedsim.metrics.metric import CHART, RESULT, Metric
from fedsim.metrics.tenths import define_tenths

METRICS = (
    Metric(
        "attack_success_rate",
        "1",
        "share of the triggered test examples of other classes that the global model assigns to the backdoor's target",
        "lower",
        ("backdoor",),
        most=1.0,
        shown_in=RESULT,
        model="global",
    ),
    Metric(
        "num_attackers",
        "clients",
        "participants that attacked in the round",
        when=("attack",),
        title="attackers",
        shown_in=CHART,
    ),
    Metric(
        "attackers_mean",
        "1",
        "mean of `num_attackers` over the rounds",
        when=("attack",),
        title="attackers per round",
        shown_in=("terminal", "table"),
    ),
    Metric(
        "attacker_weight",
        "1",
        "the attackers' share of the aggregation weight so far, if the strategy is linear or a robust rule",
        "lower",
        ("attack",),
        most=1.0,
        title="attackers' share of the weight",
        shown_in=RESULT,
    ),
    Metric(
        "num_skipped",
        "1",
        "1 if a robust rule had too few rows, or none that it trusted, and left the model unchanged",
        when=("robust",),
        title="skipped step",
    ),
    Metric("skipped_steps", "round", "sum of `num_skipped` over the rounds", "lower", ("robust",), shown_in=RESULT),
    define_tenths(
        "weight",
        "the honest clients' share of the aggregation weight or of Krum's choices so far, under an attack or a robust "
        "rule",
        "share of the weight",
        ("server",),
    ),
)
