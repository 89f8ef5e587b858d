"""The communication graph in a run's store and report."""

import numpy as np
import pytest

from fedsim.analysis.report import build_report
from fedsim.analysis.results.vectors import read_client_graph
from fedsim.store.database import Store
from tests.gossip.test_pipeline import DIGITS
from tests.gossip.test_specification import QUADRATIC


@pytest.mark.slow
def test_report_draws_the_graph_with_each_clients_accuracy(run):
    finished = run(DIGITS, {"strategy.evaluate_nodes": 3}).run
    with Store(finished.store) as store:
        graph = read_client_graph(store, finished.id)
        page = build_report(store, store.runs([finished.id])).to_html()
    assert (graph.round, graph.metric, graph.edges) == (2, "accuracy", ((0, 1), (0, 3), (1, 2), (2, 3)))
    assert graph.scores.count(None) == 1
    assert np.nanmean(np.array(graph.scores, float)) == pytest.approx(finished.final["node_accuracy_mean"])
    assert 'aria-label="Communication graph"><img' in page


@pytest.mark.parametrize("clients", [200, 201])
def test_graphs_are_recorded_up_to_200_clients(clients, run):
    data = {"dataset": "quadratic", "centers": [[0, 0, k] for k in range(clients)]}
    strategy = {"name": "gossip", "topology": {"kind": "random_matching"}}
    finished = run(QUADRATIC, {"data": data, "strategy": strategy, "rounds": 1, "devices": None}).run
    with Store(finished.store) as store:
        graph = read_client_graph(store, finished.id)
    if clients > 200:
        assert graph is None
    else:
        assert (graph.metric, len(graph.scores), len(graph.edges)) == ("loss", 200, 100)
