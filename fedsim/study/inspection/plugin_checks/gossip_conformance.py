"""The checks of `fedsim check` for a function under gossip's `average` or `topology`. Each takes its scenario."""

from __future__ import annotations

import inspect
from collections.abc import Iterator, Mapping
from typing import Any

import numpy as np

from fedsim.conformance import Verdict
from fedsim.conformance.simulator import set_check_name
from fedsim.core import EnvironmentInfo
from fedsim.core.contracts import Vector
from fedsim.graphs.graph import MAX_ISOLATED_FRACTION, Graph, build_directed_graph
from fedsim.graphs.plugin import EXTENSION_POINT as TOPOLOGIES
from fedsim.graphs.sampled import TopologyAmongPresent
from fedsim.plugins.extension_point import ExtensionPoint
from fedsim.scenario import Scenario
from fedsim.strategies.peers import is_gossip
from fedsim.strategies.peers.average import EXTENSION_POINT as AVERAGES
from fedsim.strategies.peers.model_averaging import Models

GOSSIP_KEYS = {AVERAGES: "average", TOPOLOGIES: "topology"}
NUM_CLIENTS = 12
_COHORTS = [np.sort(np.random.default_rng(k).permutation(NUM_CLIENTS)[: 2 + k % (NUM_CLIENTS - 1)]) for k in range(44)]
"""The present clients of some rounds, from two to all."""


def find_gossip_extension_point(target: object) -> ExtensionPoint | None:
    """Recognize a function for gossip by the names of its first two parameters."""
    names = set(list(inspect.signature(target).parameters)[:2]) if inspect.isfunction(target) else set()
    if "models" in names:
        return AVERAGES
    return TOPOLOGIES if "present" in names else None


def build_gossip_scenario(key: str, name: str, options: Mapping[str, Any]) -> dict[str, Any]:
    """Return a small scenario with the function under `strategy.KEY`."""
    return {
        "name": "check",
        "rounds": 6,
        "data": {"dataset": "quadratic", "centers": np.random.default_rng(0).normal(size=(NUM_CLIENTS, 3)).tolist()},
        "model": {"name": "point", "init": [1.0, 0.0, -1.0]},
        "client": {"local_steps": 2, "lr": 0.1},
        "participation": {"kind": "bernoulli", "probabilities": 0.7},
        "strategy": {"name": "gossip", "preset": "rare", key: {"kind": name, **options}},
        "checkpoint": {"every": 3},
    }


def _draw_merges() -> Iterator[tuple[Models, Vector]]:
    generator = np.random.default_rng(0)
    for count in range(2, 10):
        yield generator.standard_normal((count, 20), np.float32), generator.dirichlet(np.ones(count))


def _average(scenario: Scenario, models: Models, weights: Vector) -> Vector:
    assert is_gossip(scenario.strategy)
    average: Vector = scenario.strategy.average.compute(list(models), weights, own=0, key=(scenario.seed, 1, 0))
    return average


@set_check_name("repeatable")
def check_average_is_repeatable(scenario: Scenario) -> Verdict:
    """Check that 2 to 9 models give one finite model, which does not depend on earlier calls."""
    merges = list(_draw_merges())
    first = [_average(scenario, *merge).copy() for merge in merges]
    for expected, (models, weights) in reversed(list(zip(first, merges, strict=True))):
        if not np.array_equal(_average(scenario, models, weights), expected):
            return Verdict("repeatable", holds=False, observed=f"two calls on the same {len(models)} models differ")
    return Verdict("repeatable", holds=True, observed="")


@set_check_name("consensus")
def check_average_keeps_consensus(scenario: Scenario) -> Verdict:
    """Check that copies of one model give that model."""
    error = max(
        float(np.abs(_average(scenario, np.tile(models[0], (len(models), 1)), weights) - models[0]).max())
        for models, weights in _draw_merges()
    )
    return Verdict("consensus", error < 1e-5, f"an entry moves by at most {error:.2g}")


def _draw_graph(scenario: Scenario, round: int) -> Graph:
    world = EnvironmentInfo(scenario.seed, NUM_CLIENTS)
    assert is_gossip(scenario.strategy)
    assert isinstance(scenario.strategy.topology, TopologyAmongPresent)
    return scenario.strategy.topology.draw_among(world, round, _COHORTS[round - 1])


def _draw_graphs(scenario: Scenario) -> dict[int, Graph]:
    return {round: _draw_graph(scenario, round) for round in range(1, len(_COHORTS) + 1)}


@set_check_name("repeatable")
def check_graph_is_repeatable(scenario: Scenario) -> Verdict:
    """Check that 2 to 12 present clients get valid edges, which do not depend on earlier calls."""
    for round, first in reversed(_draw_graphs(scenario).items()):
        again = _draw_graph(scenario, round)
        if not np.array_equal([first.senders, first.receivers], [again.senders, again.receivers]):
            return Verdict("repeatable", holds=False, observed=f"two calls for round {round} give different edges")
    return Verdict("repeatable", holds=True, observed="")


@set_check_name("neighbors")
def check_present_clients_have_neighbors(scenario: Scenario) -> Verdict:
    """Check that at most a third of the present clients receive no model, on average over the rounds."""
    graphs = _draw_graphs(scenario).items()
    isolated = float(np.mean([np.mean(graph.in_degrees[_COHORTS[round - 1]] == 0) for round, graph in graphs]))
    return Verdict("neighbors", isolated <= MAX_ISOLATED_FRACTION, f"{isolated:.0%} receive none")


@set_check_name("connected")
def check_graphs_connect_clients(scenario: Scenario) -> Verdict:
    """Check that the edges of all rounds together connect the clients."""
    arcs = np.hstack([[graph.receivers, graph.senders] for graph in _draw_graphs(scenario).values()])
    parts = build_directed_graph(NUM_CLIENTS, arcs[0], arcs[1]).count_connected_components()
    return Verdict("connected", parts == 1, "" if parts == 1 else f"the clients fall into {parts} parts")


GOSSIP_CHECKS = {
    "average": (check_average_is_repeatable, check_average_keeps_consensus),
    "topology": (check_graph_is_repeatable, check_present_clients_have_neighbors, check_graphs_connect_clients),
}
