"""What the section `uplink:` asks of the others."""

from __future__ import annotations

from typing import Any

from fedsim.scenario.checks.triggers import Found, about

LINEAR = ("linear", "linear-regression")
MANY = 1 << 40
"""More entries than a model has: a codec that passes them all passes every vector."""


@about("uplink", each=True)
def uplink_has_a_server(uplink: Any, strategy: Any) -> Found:
    """What is coded goes from clients to a server, through nodes that keep what feedback needs."""
    if strategy.name == "gossip":
        yield ("uplink",), "codes what clients send to a server, and under gossip there is none; leave it out"
    if strategy.name == "stock":
        text = "a stock Flower strategy takes models from its clients, and no coded updates; leave it out"
        yield ("uplink",), text


@about("uplink", each=True)
def sums_that_are_divided_arrive_whole(uplink: Any, strategy: Any) -> Found:
    """Vectors are coded apart, and a sum of some entries must not be divided by a sum of others."""
    if getattr(strategy, "informed", False) and not uplink.whole(MANY):
        text = f"{strategy.name} divides one sum by another, entry by entry, and {uplink.codec} codes them apart"
        yield ("uplink", "codec"), f"{text}; leave the section out"


@about("uplink")
def uplink_has_no_probe(uplink: Any, probe: Any) -> Found:
    """The probe forms updates from projections of deltas, and a codec is not linear in them."""
    if probe is not None:
        text = "forms updates from projections of what clients computed, and no codec is linear in that; leave one out"
        yield ("probe",), text


@about("uplink.weights")
def weights_are_known(uplink: Any, data: Any, model: Any) -> Found:
    """EF21-W's weights are there for every client, or can be computed."""
    weights = uplink.weights
    if isinstance(weights, tuple) and data.num_clients not in (None, len(weights)):
        yield ("uplink", "weights"), f"has {len(weights)} entries for {data.num_clients} clients"
    if weights == "smoothness" and data.dataset != "quadratic" and model.name not in LINEAR:
        text = f"is computed for quadratic data and linear models, not for {model.name}; list a weight for each client"
        yield ("uplink", "weights"), text
