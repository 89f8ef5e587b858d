"""The spectral gap of large graphs, and of those that mix faster than float64 resolves."""

import numpy as np
import pytest

from fedsim.core import EnvironmentInfo
from fedsim.graphs import topology
from fedsim.strategies.gossip import Gossip
from fedsim.strategies.peers import mixing_matrix
from fedsim.strategies.peers.mixing_matrix import compute_spectral_gap
from tests.gossip.test_churn import CHURN

pytestmark = pytest.mark.slow

RULES = {
    "path": Gossip(topology=topology.PathGraph()),
    "bipartite": Gossip(preset="plain", self_weight=0),
    "star": Gossip(topology=topology.Star(), mixing="uniform"),
    "regular": Gossip(topology=topology.Regular()),
    "ring with dropped edges": Gossip(preset="plain", edge_drop_fraction=0.2),
    "sampled": Gossip(preset="churn"),
    "one peer": Gossip(topology=topology.OnePeerExponential()),
    "directed ring": Gossip(
        topology=topology.EdgeList(pairs=tuple((i, (i + 1) % 300) for i in range(300)), directed=True)
    ),
}


def build_window(rule, count, absent=0):
    world, present = EnvironmentInfo(1, count), np.arange(absent, count)
    return [rule.exchange_messages(rule.start(world), world, round, present, present)[1].rows for round in range(1, 11)]


@pytest.mark.parametrize("count", [1000, pytest.param(10_000, marks=pytest.mark.full)])
def test_gap_of_a_large_ring(count):
    gap = compute_spectral_gap(build_window(Gossip(preset="plain"), count), count)
    assert gap == pytest.approx(2 / 3 * (1 - np.cos(2 * np.pi / count)), rel=1e-4)


@pytest.mark.parametrize("name", RULES)
def test_sparse_solvers_equal_the_dense_one(name, monkeypatch):
    window = build_window(RULES[name], 300)
    gap = compute_spectral_gap(window, 300)
    monkeypatch.setattr(mixing_matrix, "DENSE", 300)
    assert gap == pytest.approx(compute_spectral_gap(window, 300), rel=1e-4)


def test_gap_is_zero_with_an_absent_client_and_one_at_exact_consensus():
    assert compute_spectral_gap(build_window(RULES["regular"], 300, absent=1), 300) == 0
    assert compute_spectral_gap(build_window(RULES["one peer"], 512), 512) == 1


@pytest.mark.parametrize("rate", [1, 0.999, 0.9, 0.1])
@pytest.mark.parametrize("rounds", [10, 500])
def test_gap_of_a_small_complete_graph_is_its_consensus_rate(rate, rounds):
    window = build_window(Gossip(topology=topology.Complete(), consensus_lr=rate), 20)[:1] * rounds
    assert compute_spectral_gap(window, 20) == pytest.approx(rate, abs=1e-12)


def test_small_graph_has_exact_extremes():
    assert compute_spectral_gap(build_window(RULES["regular"], 20, absent=1), 20) == 0
    assert compute_spectral_gap(build_window(RULES["one peer"], 16), 16) == 1


def test_a_run_reports_the_gap_without_rounding_noise(run):
    strategy = {"name": "gossip", "topology": "complete", "consensus_lr": 0.999}
    *_, gap = run(CHURN | {"strategy": strategy, "participation": {"kind": "full"}}).read("spectral_gap").values()
    window = build_window(Gossip(topology=topology.Complete(), consensus_lr=0.999), 12)
    assert gap == compute_spectral_gap(window, 12)
    assert gap == pytest.approx(0.999)
