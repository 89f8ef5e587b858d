"""Averaging without training shrinks the variance as the closed forms predict, and the correction restores it."""

from __future__ import annotations

from typing import Any

import numpy as np
import numpy.typing as npt
import pytest

from fedsim.core import EnvironmentInfo, Layout
from fedsim.graphs import topology as kinds
from fedsim.graphs.graph import Graph, Topology
from fedsim.strategies.gossip import merge
from fedsim.strategies.peers.mixing_matrix import SparseMixingMatrix, build_mixing_matrix
from fedsim.strategies.peers.model_averaging import (
    ModelAveragingInputs,
    ParameterTensorSlices,
    compute_tensor_means_and_variances,
)

pytestmark = pytest.mark.slow

SIZE = 4000
TENSORS = ParameterTensorSlices.from_layout(Layout(("w",), ((SIZE // 10, 10),)), "weights")
SAMPLING = np.sqrt(2 / SIZE)
GRAPHS: dict[str, tuple[Topology, int]] = {
    "ring": (kinds.Ring(), 12),
    "torus": (kinds.Torus(), 16),
    "complete": (kinds.Complete(), 10),
    "regular": (kinds.Regular(degree=4), 16),
    "star": (kinds.Star(), 9),
    "barabasi_albert": (kinds.BarabasiAlbert(edges=2), 16),
    "watts_strogatz": (kinds.WattsStrogatz(neighbours=4, rewire=0.2), 16),
}
each_graph = pytest.mark.parametrize(("topology", "count"), GRAPHS.values(), ids=GRAPHS.keys())
few_graphs = pytest.mark.parametrize(
    ("topology", "count"),
    [pytest.param(*graph, id=name, marks=() if name == "star" else pytest.mark.full) for name, graph in GRAPHS.items()],
)
"""Hundreds of merges take a while, so most graphs are marked `full`."""
Models = npt.NDArray[np.float32]


def mixing(graph: Graph, **options: Any) -> SparseMixingMatrix:
    sent = np.ones_like(graph.senders)
    return build_mixing_matrix(graph.receivers, graph.senders, sent, graph.out_degrees[graph.senders], 1, **options)


def merged(models: Models, mixed: SparseMixingMatrix, *, correct: bool) -> Models:
    found = compute_tensor_means_and_variances(models, TENSORS)
    made = []
    for k in range(len(mixed.clients)):
        entries = slice(mixed.starts[k], mixed.starts[k + 1])
        who = mixed.senders[entries]
        share, aim = mixed.weights[entries], mixed.targets[entries]
        made.append(ModelAveragingInputs(list(models[who]), found.means[who], found.variances[who], share, aim))
    out = np.empty_like(models)
    merge(made, out, TENSORS, correct=correct)
    return out


def independent(count: int, seed: int = 1) -> Models:
    return np.random.default_rng(seed).normal(size=(count, SIZE)).astype(np.float32)


def variances(models: Models) -> npt.NDArray[np.float64]:
    return models.astype(np.float64).var(axis=1)


@each_graph
@pytest.mark.parametrize("beta", [0.25, 0.5])
def test_one_plain_merge_shrinks_variance_as_predicted(topology: Topology, count: int, beta: float) -> None:
    graph = topology.get_graph(EnvironmentInfo(1, count), 1)
    models = independent(count)
    after = variances(merged(models, mixing(graph, self_weight=beta), correct=False))
    degrees = graph.in_degrees
    np.testing.assert_allclose(after, beta**2 + (1 - beta) ** 2 / degrees, rtol=8 * SAMPLING)
    assert after.mean() == pytest.approx(beta**2 + (1 - beta) ** 2 * np.mean(1 / degrees), rel=4 * SAMPLING)


@few_graphs
def test_plain_merges_end_at_the_sum_of_squared_stationary_weights(topology: Topology, count: int) -> None:
    graph = topology.get_graph(EnvironmentInfo(1, count), 1)
    mixed = mixing(graph, self_weight=0.5)
    models = independent(count)
    for _ in range(400):
        models = merged(models, mixed, correct=False)
    stationary = graph.in_degrees / graph.in_degrees.sum()
    np.testing.assert_allclose(variances(models), (stationary**2).sum(), rtol=5 * SAMPLING)


@few_graphs
def test_corrected_merges_keep_the_variance_for_500_merges_without_drift(topology: Topology, count: int) -> None:
    mixed = mixing(topology.get_graph(EnvironmentInfo(1, count), 1))
    models = independent(count)
    before = variances(models).mean()
    for _ in range(500):
        models = merged(models, mixed, correct=True)
    after = variances(models)
    # metropolis is doubly stochastic, so that the mean of the variances is conserved; 1e-7 a merge would be seen
    assert after.mean() == pytest.approx(before, rel=2e-5)
    assert after == pytest.approx(np.full(count, before), rel=4 * SAMPLING)


def test_tian2024_preset_keeps_variance() -> None:
    graph = kinds.Regular(degree=4).get_graph(EnvironmentInfo(1, 16), 1)
    mixed = mixing(graph, self_weight=0.5, target="neighbours")
    models = independent(16)
    before = variances(models).mean()
    for _ in range(500):
        models = merged(models, mixed, correct=True)
    assert variances(models).mean() == pytest.approx(before, rel=1e-4)


def test_correction_has_no_effect_on_identical_models() -> None:
    mixed = mixing(kinds.Complete().get_graph(EnvironmentInfo(1, 6), 1))
    models = merged(independent(6), mixed, correct=True)
    again = merged(models, mixed, correct=True)
    assert again.tobytes() == models.tobytes()


@pytest.mark.parametrize("correct", [False, True])
def test_a_self_weight_of_one_changes_nothing(correct: bool) -> None:
    models = independent(8)
    for target in ("all", "neighbours", "self"):
        mixed = mixing(kinds.Ring().get_graph(EnvironmentInfo(1, 8), 1), self_weight=1.0, target=target)
        assert merged(models, mixed, correct=correct).tobytes() == models.tobytes()


def test_a_single_neighbor_with_the_whole_weight_is_copied() -> None:
    models = independent(2)
    mixed = mixing(kinds.PathGraph().get_graph(EnvironmentInfo(1, 2), 1), self_weight=0.0)
    assert merged(models, mixed, correct=True).tobytes() == models[::-1].tobytes()
