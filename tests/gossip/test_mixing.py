"""Graphs, mixing weights and consensus rates."""

from __future__ import annotations

import pickle
from dataclasses import fields, replace
from pathlib import Path
from typing import Any, get_args

import networkx as nx
import numpy as np
import pytest

from fedsim.core import EnvironmentInfo, ScenarioError
from fedsim.graphs import topology as kinds
from fedsim.graphs.graph import Graph, Topology, from_networkx
from fedsim.scenario import expand_sweep
from fedsim.strategies.gossip import Gossip
from fedsim.strategies.peers.mixing_matrix import SparseMixingMatrix, build_mixing_matrix, compute_spectral_gap
from fedsim.study.comparison.strategy_lists import build_strategy_label

UNDIRECTED: dict[str, tuple[Topology, int]] = {
    "ring": (kinds.Ring(), 9),
    "torus": (kinds.Torus(), 12),
    "complete": (kinds.Complete(), 7),
    "star": (kinds.Star(), 6),
    "path": (kinds.PathGraph(), 5),
    "hypercube": (kinds.Hypercube(), 16),
    "regular": (kinds.Regular(degree=4), 15),
    "erdos_renyi": (kinds.ErdosRenyi(probability=0.4), 20),
    "watts_strogatz": (kinds.WattsStrogatz(neighbours=4, rewire=0.3), 20),
    "barabasi_albert": (kinds.BarabasiAlbert(edges=2), 20),
    "stochastic_block": (kinds.StochasticBlock(blocks=3, inside=0.7, between=0.1), 21),
    "edges": (kinds.EdgeList(pairs=((0, 1), (1, 2), (2, 0), (2, 3))), 4),
    "random_matching": (kinds.RandomMatching(), 9),
    "fresh_regular": (kinds.TimeVaryingRegular(degree=4), 12),
}
each_graph = pytest.mark.parametrize(("topology", "count"), UNDIRECTED.values(), ids=UNDIRECTED.keys())


def mixing(graph: Graph, **options: Any) -> SparseMixingMatrix:
    sent = np.ones_like(graph.senders)
    return build_mixing_matrix(graph.receivers, graph.senders, sent, graph.out_degrees[graph.senders], 1, **options)


def matrix(graph: Graph, **options: Any) -> np.ndarray[Any, Any]:
    return mixing(graph, **options).to_dense(graph.num_clients)


def test_every_topology_is_covered_by_these_tests() -> None:
    members = get_args(get_args(kinds.AnyTopology)[0])
    names = {next(f.default for f in fields(kind) if f.name == "kind") for kind in members}
    # `sampled` depends on who is present; test_churn.py covers it.
    assert names == {*UNDIRECTED, "one_peer_exponential", "sampled"}


@each_graph
@pytest.mark.parametrize("method", ["metropolis", "uniform"])
@pytest.mark.parametrize("self_weight", [None, 0.0, 0.3])
def test_rows_sum_to_one_and_no_weight_is_negative(
    topology: Topology, count: int, method: Any, self_weight: Any
) -> None:
    mixed = matrix(topology.get_graph(EnvironmentInfo(1, count), 1), method=method, self_weight=self_weight)
    np.testing.assert_allclose(mixed.sum(axis=1), 1.0, rtol=0, atol=1e-14)
    assert (mixed >= 0).all()


@each_graph
def test_metropolis_is_doubly_stochastic_also_where_clients_and_edges_are_missing(
    topology: Topology, count: int
) -> None:
    rule = Gossip(topology=topology, edge_drop_fraction=0.3)
    world = EnvironmentInfo(2, count)
    present = np.flatnonzero(np.arange(count) % 4 != 1)
    for round in range(1, 4):
        _, exchange = rule.exchange_messages(rule.start(world), world, round, present, present)
        mixed = exchange.rows.to_dense(count)
        np.testing.assert_allclose(mixed.sum(axis=0), 1.0, rtol=0, atol=1e-14)
        np.testing.assert_allclose(mixed.sum(axis=1), 1.0, rtol=0, atol=1e-14)
        absent = np.setdiff1d(np.arange(count), present)
        assert (mixed[absent] == np.eye(count)[absent]).all()


@each_graph
def test_a_graph_is_a_function_of_the_seed_and_has_no_loops(topology: Topology, count: int) -> None:
    one, again = topology.get_graph(EnvironmentInfo(3, count), 2), topology.draw(EnvironmentInfo(3, count), 5)
    other = topology.draw(EnvironmentInfo(3, count), 5)
    assert again.receivers.tolist() == other.receivers.tolist()
    assert again.senders.tolist() == other.senders.tolist()
    assert (one.receivers != one.senders).all()
    pairs = set(zip(one.receivers.tolist(), one.senders.tolist(), strict=True))
    assert len(pairs) == len(one.senders)
    assert {(b, a) for a, b in pairs} == pairs


def test_metropolis_weights_use_larger_degree() -> None:
    mixed = matrix(kinds.Star().get_graph(EnvironmentInfo(0, 5), 1))
    np.testing.assert_allclose(mixed[0], 0.2)
    assert mixed[1].tolist() == pytest.approx([0.2, 0.8, 0, 0, 0])


def test_uniform_weights_use_own_degree() -> None:
    mixed = matrix(kinds.Star().get_graph(EnvironmentInfo(0, 5), 1), method="uniform")
    assert mixed[1].tolist() == pytest.approx([0.5, 0.5, 0, 0, 0])


def test_self_weight_overrides_mixing_weights() -> None:
    mixed = matrix(kinds.Star().get_graph(EnvironmentInfo(0, 5), 1), self_weight=0.6)
    assert mixed[0].tolist() == pytest.approx([0.6, 0.1, 0.1, 0.1, 0.1])
    assert mixed[1].tolist() == pytest.approx([0.4, 0.6, 0, 0, 0])


@pytest.mark.parametrize(
    ("target", "wanted"), [("all", [0.5, 0.25, 0.25]), ("neighbours", [0, 0.5, 0.5]), ("self", [1, 0, 0])]
)
def test_targets_choose_whose_variance_counts(target: Any, wanted: list[float]) -> None:
    graph = kinds.Complete().get_graph(EnvironmentInfo(0, 3), 1)
    found = mixing(graph, self_weight=0.5, target=target)
    assert found.targets[:3].tolist() == pytest.approx(wanted)


def test_one_peer_exponential_averages_exactly_in_k_rounds() -> None:
    for k in (1, 2, 3, 5):
        count = 2**k
        product = np.eye(count)
        for round in range(1, k + 1):
            product = matrix(kinds.OnePeerExponential().get_graph(EnvironmentInfo(0, count), round)) @ product
        assert (product == 1 / count).all()


def petersen() -> Graph:
    return from_networkx(nx.petersen_graph())


GAPS: dict[str, Graph] = {
    "ring 8": kinds.Ring().get_graph(EnvironmentInfo(0, 8), 1),
    "ring 32": kinds.Ring().get_graph(EnvironmentInfo(0, 32), 1),
    "torus 4x4": kinds.Torus().get_graph(EnvironmentInfo(0, 16), 1),
    "hypercube 16": kinds.Hypercube().get_graph(EnvironmentInfo(0, 16), 1),
    "star 5": kinds.Star().get_graph(EnvironmentInfo(0, 5), 1),
    "petersen": petersen(),
}


@pytest.mark.parametrize("graph", GAPS.values(), ids=GAPS.keys())
def test_spectral_gaps_equal_those_of_the_eigenvalues(graph: Graph) -> None:
    mixed = mixing(graph)
    eigenvalues = np.sort(np.abs(np.linalg.eigvalsh(mixed.to_dense(graph.num_clients))))
    assert compute_spectral_gap([mixed], graph.num_clients) == pytest.approx(1 - eigenvalues[-2], abs=1e-12)
    assert compute_spectral_gap([mixed] * 4, graph.num_clients) == pytest.approx(1 - eigenvalues[-2], abs=1e-7)


def test_known_gaps_in_closed_form() -> None:
    assert compute_spectral_gap([mixing(GAPS["ring 8"])], 8) == pytest.approx(
        2 / 3 * (1 - np.cos(np.pi / 4)), abs=1e-12
    )
    assert compute_spectral_gap([mixing(GAPS["petersen"])], 10) == pytest.approx(0.5, abs=1e-12)
    assert compute_spectral_gap([mixing(GAPS["star 5"])], 5) == pytest.approx(0.2, abs=1e-12)


def test_spectral_gap_of_large_graph_is_approximated() -> None:
    graph = kinds.Regular(degree=8).get_graph(EnvironmentInfo(1, 400), 1)
    mixed = mixing(graph)
    exact = 1 - np.sort(np.abs(np.linalg.eigvalsh(mixed.to_dense(400))))[-2]
    assert compute_spectral_gap([mixed], 400) == pytest.approx(exact, rel=0.02)


def test_disconnected_graph_is_rejected_unless_allowed() -> None:
    split = kinds.EdgeList(pairs=((0, 1), (2, 3)))
    with pytest.raises(ScenarioError, match="2 parts"):
        Gossip(topology=split).start(EnvironmentInfo(1, 4))
    allowed = Gossip(topology=split, allow_disconnected=True)
    allowed.start(EnvironmentInfo(1, 4))
    assert compute_spectral_gap([mixing(allowed.get_graph(EnvironmentInfo(1, 4), 1))], 4) == pytest.approx(
        0.0, abs=1e-12
    )
    sparse = kinds.StochasticBlock(blocks=2, inside=1.0, between=0.0)
    with pytest.raises(ScenarioError, match="allow_disconnected"):
        Gossip(topology=sparse).start(EnvironmentInfo(1, 6))


@pytest.mark.parametrize(
    ("topology", "count", "key"),
    [
        (kinds.Hypercube(), 6, ""),
        (kinds.Torus(rows=4), 10, "rows"),
        (kinds.Regular(degree=3), 5, "degree"),
        (kinds.Regular(degree=8), 8, "degree"),
        (kinds.WattsStrogatz(neighbours=6), 6, "neighbours"),
        (kinds.BarabasiAlbert(edges=5), 5, "edges"),
        (kinds.EdgeList(pairs=((0, 9),)), 3, "pairs"),
        (kinds.EdgeList(pairs=((1, 1),)), 3, "pairs"),
        (kinds.EdgeList(path="nowhere.txt"), 3, "path"),
    ],
)
def test_invalid_topology_options_are_reported_by_key(topology: Topology, count: int, key: str) -> None:
    found = list(Gossip(topology=topology).find_problems_in(EnvironmentInfo(0, count)))
    assert found[0][0] == f"topology.{key}".rstrip(".")


def test_edges_come_from_a_file(tmp_path: Path) -> None:
    (tmp_path / "graph.txt").write_text("# a triangle and a tail\n0 1\n1 2\n2 0\n2 3\n")
    from_file = kinds.EdgeList(path="graph.txt").get_graph(EnvironmentInfo(0, 4, folder=str(tmp_path)), 1)
    listed = UNDIRECTED["edges"][0].get_graph(EnvironmentInfo(0, 4), 1)
    assert from_file.senders.tolist() == listed.senders.tolist()
    assert from_file.receivers.tolist() == listed.receivers.tolist()


def test_changing_graphs_change_and_fixed_ones_do_not() -> None:
    world = EnvironmentInfo(1, 16)
    for topology, changes in [(kinds.TimeVaryingRegular(degree=4), True), (kinds.Regular(degree=4), False)]:
        first, second = (topology.get_graph(world, round).senders.tolist() for round in (1, 2))
        assert (first != second) == changes


def test_presets_set_defaults() -> None:
    assert (Gossip(preset="plain").correction, Gossip().correction) == ("none", "variance")
    assert Gossip(preset="corrected").correction == "variance"
    chosen = Gossip(preset="tian2024", self_weight=0.25)
    assert (chosen.correction, chosen.self_weight, chosen.target) == ("variance", 0.25, "neighbours")


def test_explicit_default_value_overrides_preset() -> None:
    assert Gossip(preset="corrected", correction="none").correction == "none"
    chosen = Gossip(preset="tian2024", self_weight=None, target="all")
    assert (chosen.correction, chosen.self_weight, chosen.target) == ("variance", None, "all")
    for again in (replace(chosen), pickle.loads(pickle.dumps(chosen))):
        assert again == chosen


def test_label_includes_options_that_override_preset() -> None:
    assert (
        build_strategy_label(Gossip(preset="corrected", correction="none")) == "gossip:preset=corrected:correction=none"
    )


def test_topology_sweep_has_runs_with_and_without_correction() -> None:
    runs = expand_sweep(Path(__file__).parents[2] / "scenarios" / "gossip" / "topologies.yaml")
    assert [run.strategy.correction for run in runs] == ["none", "variance"] * 4
