"""Gossip for clients that come and go: sampled graphs, pulled models, and the warning about isolated clients."""

from pathlib import Path

import numpy as np
import pytest
import yaml

import fedsim
from fedsim.core import EnvironmentInfo, ScenarioError
from fedsim.graphs.sampled import Sampled
from fedsim.scenario import from_dict
from fedsim.strategies.gossip import find_graph
from fedsim.strategies.peers.exchange import drop_edges
from tests.combinations.cases import Result, change
from tests.gossip.test_pipeline import FEATURES, TABLE
from tests.gossip.test_specification import QUADRATIC

CENTERS, STARTS = np.random.default_rng(0).normal(size=(2, 12, 6))
COHORTS = [np.flatnonzero(row).tolist() for row in np.random.default_rng(1).random((14, 12)) < 0.5]
COHORTS[5:7] = [], [3]
CHURN = QUADRATIC | {
    "seed": 2,
    "rounds": len(COHORTS),
    "data": {"dataset": "quadratic", "centers": CENTERS.tolist()},
    "model": {"name": "point", "init": STARTS.tolist()},
    "client": {"local_steps": 2, "lr": 0.1, "momentum": 0.5},
    "devices": {"steps_per_s": 2, "up_bytes_per_s": 4, "down_bytes_per_s": 8, "jitter": 0.3},
    "participation": {"kind": "schedule", "cohorts": COHORTS},
    "strategy": {"name": "gossip", "preset": "churn", "tensors": "all"},
}
FAILURES = {"faults": {"crash": 0.2}, "on_client_error": "drop"}
FAILING_HOOK = """
from dataclasses import dataclass
from fedsim.core import ClientHooks

@dataclass(frozen=True, kw_only=True)
class Failing(ClientHooks):
    def adjust_batch(self, step, x, y):
        assert step.client != 1
        return x, y
"""


def run_plain_loop(rule, trained_by_round):
    """Return the models, and each round's messages and isolated share. Only the random edges come from fedsim."""
    x, velocity, age, last = STARTS.copy(), np.zeros_like(STARTS), [0] * 12, []
    messages, isolated = {}, {}
    for round, (present, trained) in enumerate(zip(COHORTS, trained_by_round, strict=True), 1):
        graph = find_graph(rule, EnvironmentInfo(2, 12), round, np.array(present, int))
        graph = drop_edges(graph, rule.edge_drop_fraction, 2, round)
        edges = set(zip(graph.receivers, graph.senders, strict=True))
        old_x, old_age, pulled = x.copy(), age.copy(), set()
        for i in present:
            for j in present:
                if rule.rejoin == "pull" and i not in last and (i, j) in edges and old_age[j] > age[i]:
                    x[i], age[i], velocity[i] = old_x[j], old_age[j], 0
                    pulled.add(i)
        for i in trained:
            age[i] += 1
            for _ in range(2):
                velocity[i] = 0.5 * velocity[i] + x[i] - CENTERS[i]
                x[i] -= 0.1 * velocity[i]
        old_x, old_age, last = x.copy(), age.copy(), trained
        heard = {i: [j for j in trained if (i, j) in edges] for i in trained}
        for i, others in heard.items():
            m = np.zeros(12)
            for j in others:
                m[j] = 1 / (1 + max(len(others), sum(j in senders for senders in heard.values())))
            m[i] = 1 - m.sum()
            mean = m @ old_x
            x[i] = (mean - mean.mean()) * np.sqrt(m @ old_x.var(axis=1) / mean.var()) + mean.mean()
            age[i] = max(old_age[j] for j in [i, *others])
        messages[round] = len(pulled) + sum(map(len, heard.values()))
        if trained:
            isolated[round] = np.mean([not heard[i] and i not in pulled for i in trained])
    return x, messages, isolated


@pytest.mark.parametrize(
    "keys",
    [
        {},
        {"strategy.rejoin": "keep"},
        {"strategy.topology": {"kind": "ring"}},
        {"strategy.topology": {"kind": "one_peer_exponential"}},
        {"strategy.topology": {"kind": "sampled", "degree": 3}, "strategy.edge_drop_fraction": 0.4},
        FAILURES,
    ],
    ids=["churn", "sampled", "pull", "directed", "dropped edges", "failures"],
)
@pytest.mark.slow
def test_run_equals_a_plain_numpy_loop(keys, run, trained_by_round):
    result = run(CHURN, keys)
    assert (trained_by_round != COHORTS) == (keys is FAILURES)
    models, messages, isolated = run_plain_loop(from_dict(change(CHURN, keys)).strategy, trained_by_round)
    np.testing.assert_allclose(result.arrays["nodes"], models, atol=2e-6)
    assert result.read("messages_delivered") == messages
    assert result.read("bytes_up") == result.read("bytes_down") == {k: (24 + 16) * n for k, n in messages.items()}
    assert result.read("isolated_fraction") == isolated


@pytest.mark.parametrize("degree", [1, 2, 3, 4, 7, 21])
def test_sampled_graph_is_regular_on_the_present_clients(degree):
    for count in range(26):
        present = 3 * np.arange(count)
        graph = Sampled(degree=degree).draw_among(EnvironmentInfo(1, 80), 5, present)
        expected = [min(degree, count - 1)] * count
        if sum(expected) % 2:
            expected[0] -= 1
        assert sorted(graph.in_degrees[present]) == sorted(graph.out_degrees[present]) == expected
        assert len(graph.senders) == sum(expected)


def test_sampled_graph_depends_on_seed_and_round_and_favors_no_pair():
    def draw(seed, round):
        graph = Sampled(degree=3).draw_among(EnvironmentInfo(seed, 10**12), round, np.arange(7))
        return (7 * graph.receivers + graph.senders).tolist()

    assert draw(1, 1) not in (draw(2, 1), draw(1, 2))
    assert [draw(1, 1), draw(1, 2)] == [draw(1, 2), draw(1, 1)][::-1]
    shares = np.bincount(np.ravel([draw(1, round) for round in range(400)]), minlength=49) / 400
    np.testing.assert_allclose(shares.reshape(7, 7), 20 / 42 * (1 - np.eye(7)), atol=0.1)


def test_pulled_model_delays_training(run):
    keys = {"rounds": 2, "participation.cohorts": [[1], [0, 1]]}
    kept, pulled = (run(QUADRATIC, keys | {"strategy.rejoin": rejoin}) for rejoin in ("keep", "pull"))
    # The slower client 0 waits while 12 bytes go up at 4 and down at 8 bytes per second.
    assert kept.read("virtual_s") == {1: 1, 2: 1 + 2 + 3 + 1.5}
    assert pulled.read("virtual_s") == {1: 1, 2: 1 + 3 + 1.5 + 2 + 3 + 1.5}


@pytest.mark.parametrize(
    ("name", "private"), [("fedper", "head"), ("buffers", "nothing"), ("local buffers", "running")]
)
@pytest.mark.slow
def test_pull_copies_only_what_is_shared(name, private, run):
    scenario = change(TABLE, FEATURES[name]) | {
        "strategy": {"name": "gossip", "preset": "churn"},
        "participation": {"kind": "schedule", "cohorts": [[0], [0, 1]]},
        "on_client_error": "drop",
    }
    Path("failing.py").write_text(FAILING_HOOK)
    # With the hook in both runs, they have the same kernel.
    scenario = change(scenario, {"client.hooks": [{"name": "./failing.py:Failing"}]})
    before, after = (run(scenario, {"rounds": rounds}).run for rounds in (1, 2))
    for tensor, values in after.client_params(1).items():
        if values.ndim:
            source, own = (before.client_params(client)[tensor] for client in (0, 1))
            assert not np.array_equal(source, own)
            np.testing.assert_array_equal(values, own if private in tensor else source)


@pytest.mark.slow
@pytest.mark.parametrize("seeds", [[1], pytest.param([1, 2, 3, 4, 5], marks=pytest.mark.full)], ids=str)
def test_churn_ends_within_five_points_of_fedavg(seeds, run):
    scenario = yaml.safe_load((Path(__file__).parents[2] / "scenarios/gossip/churn.yaml").read_text())
    scenario["engine"] = {"kind": "serial", "nodes": 1}
    churn, fedavg = (
        np.mean([run(scenario, {"seed": seed, **keys}).run.final["test_accuracy"] for seed in seeds])
        for keys in ({}, {"strategy": "fedavg"})
    )
    assert churn > fedavg - 0.05 > 0.85


@pytest.mark.slow
def test_results_do_not_depend_on_nodes_or_resuming(run):
    scenario = change(CHURN, FAILURES | {"client": {"optimizer": "adam", "lr": 0.1, "local_steps": 2}})
    whole = run(scenario, {"engine.nodes": 1})
    half = run(scenario, {"rounds": 9, "checkpoint": {"every": 9}, "engine.nodes": 5})
    resumed = Result(fedsim.resume(half.run.folder, rounds=14))
    assert whole.find_different_arrays(resumed) == []
    for metric in ("bytes_up", "virtual_s", "isolated_fraction"):
        assert whole.read(metric) == resumed.read(metric)


@pytest.mark.parametrize(
    "keys", [{"strategy.tracking": True}, {"strategy.asynchronous": {}}, {"uplink": {"codec": "topk", "k": 1}}], ids=str
)
def test_pull_is_rejected_where_it_has_no_meaning(keys):
    scenario = change(CHURN, keys | {"client.momentum": 0, "strategy.consensus_lr": 0.5})
    with pytest.raises(ScenarioError) as error:
        from_dict(scenario)
    assert [problem.key for problem in error.value.problems] == ["strategy.rejoin"]
    assert from_dict(change(scenario, {"strategy.rejoin": "keep"})).strategy.topology == Sampled(degree=4)


@pytest.mark.parametrize(
    ("keys", "warns"),
    [
        ({}, True),
        ({"rounds": 4}, False),
        ({"strategy.topology": {"kind": "sampled"}}, False),
        ({"strategy.asynchronous": {}}, False),
    ],
    ids=["a half", "a third", "sampled", "asynchronous"],
)
@pytest.mark.slow
def test_run_warns_if_more_than_a_third_are_isolated(keys, warns, run, caplog):
    run(QUADRATIC, {"participation.cohorts": [[0, 2], [], [0, 1], [1, 2]], "rounds": 3} | keys)
    assert ("preset: churn" in caplog.text) == warns


def test_warning_counts_the_rounds_before_a_resume(run, caplog):
    half = run(QUADRATIC, {"participation.cohorts": [[0, 2], [0, 1]], "rounds": 1, "checkpoint": {"every": 1}})
    caplog.clear()
    fedsim.resume(half.run.folder, rounds=2)
    assert "50%" in caplog.text


@pytest.mark.parametrize(
    ("options", "overrides", "kind"),
    [
        ({"preset": "churn", "topology": {"degree": 2}}, [], "sampled"),
        ({"preset": "churn"}, ["strategy.topology.degree=2"], "sampled"),
        ({"topology": {"degree": 2}}, ["strategy.preset=churn"], "sampled"),
        ({"preset": "churn", "topology": {"degree": 2}}, ["strategy.topology.kind=sampled"], "sampled"),
        ({"preset": "churn", "topology": "regular"}, ["strategy.topology.degree=2"], "regular"),
    ],
)
def test_topology_without_a_kind_has_that_of_the_preset(options, overrides, kind):
    topology = from_dict(CHURN | {"strategy": {"name": "gossip", **options}}, overrides).strategy.topology
    assert (topology.kind, topology.degree) == (kind, 2)
