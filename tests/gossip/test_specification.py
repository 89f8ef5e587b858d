"""Traces that were computed independently, and the properties of compression, tracking and client weights."""

import numpy as np
import pytest

import fedsim
from fedsim.core import ScenarioError
from fedsim.scenario import from_dict, to_mapping
from fedsim.scenario.loading import from_stored_dict
from fedsim.strategies.peers.mixing_matrix import build_mixing_matrix
from tests.combinations.cases import Result, change
from tests.strategies.local_methods.conftest import TABLE

PATH = {
    "rounds": 4,
    "participation": {"kind": "schedule", "cohorts": [[0, 1, 2], [0, 1], [0, 2], [0, 1, 2]]},
    "strategy": {"name": "gossip", "preset": "plain", "topology": {"kind": "path"}},
}
QUADRATIC = PATH | {
    "name": "trace",
    "data": {"dataset": "quadratic", "centers": [[0, 0, 3], [4, 1, 0], [-1, 5, 2]], "curvature": [1, 3, 2]},
    "model": {"name": "point", "init": [1, 0, -1]},
    "client": {"local_steps": 2, "lr": 0.1},
    "devices": {"steps_per_s": [1, 2, 4], "up_bytes_per_s": 4, "down_bytes_per_s": 8},
    "engine": {"kind": "serial"},
    "evaluate": {"every": 1000},
}
TOP = {"uplink": {"codec": "topk", "k": 1}, "strategy.consensus_lr": 0.5}
VARIANCE = {"strategy.correction": "variance", "strategy.tensors": "all"}
TRACKING = {"strategy.tracking": True}
TRACES = {
    "plain": ({}, (0.874053, 2.595810, 0.773654), 120, 28.5),
    "clipped": ({"client.clip_update": 1.0}, (1.045061, 1.686346, 0.236634), 120, 28.5),
    "top-1": (TOP, (-0.116264, 3.417550, 1.022758), 84, 22),
    "top-1, variance": (TOP | VARIANCE, (-0.252580, 3.708119, 0.875340), 244, 52),
    "tracking": (TRACKING, (1.187188, 2.247971, 0.706317), 240, 51),
    "top-1, tracking": (TOP | TRACKING, (0.260116, 3.017250, 1.065431), 168, 38),
}
CENTERS = np.random.default_rng(0).normal(size=(6, 8))
ABSENCES = QUADRATIC | {
    "rounds": 8,
    "data": {"dataset": "quadratic", "centers": CENTERS.tolist(), "curvature": [1, 3, 2, 1, 2, 3]},
    "model": {"name": "point", "init": (-CENTERS[::-1]).tolist()},
    "devices": {"steps_per_s": 2, "up_bytes_per_s": 4, "down_bytes_per_s": 8, "jitter": 0.3},
    "participation": {"kind": "bernoulli", "probabilities": 0.7},
    "strategy": {"name": "gossip", "preset": "plain", "topology": {"kind": "ring"}, "edge_drop_fraction": 0.2},
}


@pytest.mark.parametrize("name", TRACES)
@pytest.mark.slow
def test_quadratic_traces(name, run):
    keys, model, sent, seconds = TRACES[name]
    result = run(QUADRATIC, keys)
    np.testing.assert_allclose(result.run.client_params(2)["point"], model, atol=1.5e-6)
    assert sum(result.read("bytes_up").values()) == sum(result.read("bytes_down").values()) == sent
    assert result.read("virtual_s")[4] == seconds
    if name == "top-1":
        assert list(result.read("bytes_up").values()) == [32, 16, 0, 36]


@pytest.mark.slow
def test_tracking_brings_every_client_to_the_optimum(run):
    cohorts = PATH["participation"]["cohorts"] * 100
    result = run(QUADRATIC, TRACKING | {"rounds": 400, "participation.cohorts": cohorts})
    np.testing.assert_allclose(result.arrays["nodes"], np.tile([10, 13, 7], (3, 1)) / 6, atol=1e-5)


@pytest.mark.parametrize(
    ("keys", "row"),
    [
        ({}, (1.196033, 0.196588)),
        ({"strategy.weights": "examples"}, (1.373246, 0.009424)),
        ({"personal": {"method": "fedper"}}, (1.189125, 0.208419)),
    ],
    ids=["plain", "examples", "fedper"],
)
@pytest.mark.slow
def test_classifier_traces(keys, row, run):
    np.testing.assert_allclose(run(TABLE | PATH, keys).arrays["body.weight"][0], row, atol=1.5e-6)


@pytest.mark.parametrize("options", [{}, {"method": "uniform"}, {"self_weight": 0.4}], ids=str)
def test_mixing_weights_follow_their_formulas(options):
    # On a path, where the last client has no examples.
    a = np.array([3.0, 2.0, 1.0, 0.0])
    receivers, senders = np.array([0, 1, 1, 2, 2, 3]), np.array([1, 0, 2, 1, 3, 2])
    totals = np.array([5.0, 6.0, 3.0, 1.0])
    arguments = receivers, senders, np.ones(6, np.int64), (totals - a)[senders], 1
    mixing = build_mixing_matrix(*arguments, client_weights=a, consensus_lr=0.5, **options).to_dense(4)
    expected = a[senders] / np.maximum(totals[receivers], totals[senders])
    if "method" in options:
        expected = a[senders] / totals[receivers]
    elif options:
        expected = 0.6 * a[senders] / (totals - a)[receivers]
    else:
        np.testing.assert_allclose(a @ mixing, a)
    np.testing.assert_allclose(mixing[receivers, senders], 0.5 * expected)
    np.testing.assert_allclose(mixing.sum(axis=1), 1)


def test_lossless_codec_changes_no_model(run):
    plain = run(ABSENCES, VARIANCE)
    lossless = run(ABSENCES, VARIANCE | {"uplink": {"codec": "topk", "k": 8}, "strategy.consensus_lr": 1.0})
    assert plain.arrays["nodes"].tobytes() == lossless.arrays["nodes"].tobytes()


@pytest.mark.parametrize("codec", [{"codec": "topk", "k": 2}, {"codec": "randk", "k": 2}], ids=str)
@pytest.mark.slow
def test_compressed_averaging_keeps_the_mean_and_reaches_consensus(codec, run):
    result = run(ABSENCES, {"client.lr": 0, "uplink": codec, "strategy.consensus_lr": 0.3, "rounds": 60})
    np.testing.assert_allclose(result.arrays["point"], -CENTERS.mean(axis=0), atol=1e-5)
    assert result.read("consensus_distance")[60] < 0.3 * result.read("consensus_distance")[0]


def test_weighted_corrections_sum_to_zero_whoever_is_absent(run):
    keys = TOP | TRACKING | {"strategy.weights": "examples", "checkpoint": {"every": 4}, "engine.nodes": 1}
    folder = run(TABLE | PATH, keys).run.folder
    corrections = np.load(next(folder.glob("checkpoints/*4/node-0.gossip.correction.rows.npy")))
    assert np.abs(corrections).max() > 0.01
    np.testing.assert_allclose(np.array([3, 2, 1]) @ corrections, 0, atol=1e-6)


@pytest.mark.slow
def test_results_do_not_depend_on_nodes_or_resuming(run):
    scenario = change(ABSENCES, TOP | TRACKING | VARIANCE | {"engine.nodes": 1})
    whole, spread = run(scenario), run(scenario, {"engine.nodes": 4})
    assert whole.arrays["nodes"].tobytes() == spread.arrays["nodes"].tobytes()
    for metric in ("bytes_up", "bytes_down", "virtual_s"):
        assert whole.read(metric) == spread.read(metric)
    half = run(scenario, {"rounds": 5, "checkpoint": {"every": 5}})
    resumed = Result(fedsim.resume(half.run.folder, rounds=8))
    assert whole.find_different_arrays(resumed) == []
    assert [whole.read(name) for name in ("bytes_up", "virtual_s")] == [
        resumed.read("bytes_up"),
        resumed.read("virtual_s"),
    ]


@pytest.mark.parametrize(
    ("keys", "key"),
    [
        ({"uplink": {"codec": "topk", "k": 1, "feedback": "ef14"}}, "uplink.feedback"),
        (TOP | {"strategy.asynchronous": {"loss": 0.1}}, "strategy.asynchronous"),
        ({"strategy.consensus_lr": 0}, "strategy.consensus_lr"),
        (TRACKING | {"client.momentum": 0.5}, "client.momentum"),
        (TRACKING | {"client.optimizer": "adam"}, "client.optimizer"),
        (TRACKING | {"strategy.mixing": "uniform"}, "strategy.mixing"),
        (TRACKING | {"strategy.preset": "tian2024"}, "strategy.self_weight"),
        (TRACKING | {"strategy.asynchronous": {"loss": 0.1}}, "strategy.asynchronous"),
        (TRACKING | {"strategy.topology": {"kind": "one_peer_exponential"}}, "strategy.topology"),
        ({"personal": {"method": "ditto"}}, "personal.method"),
        ({"personal": {"method": "fedbabu"}}, "personal.method"),
        ({"client.work": {"name": "zeroth_order"}}, "client.work"),
    ],
)
def test_combinations_without_meaning_are_rejected(keys, key):
    with pytest.raises(ScenarioError) as error:
        from_dict(change(QUADRATIC, keys))
    assert key in {problem.key for problem in error.value.problems}


def test_a_lossy_codec_needs_consensus_lr():
    unset = change(QUADRATIC, {"uplink": TOP["uplink"]})
    with pytest.raises(ScenarioError, match=r"strategy\.consensus_lr"):
        from_dict(unset)
    assert from_stored_dict(unset, ".").strategy.consensus_lr == 1
    for keys in ({"strategy.consensus_lr": 1.0}, {"uplink": "float16"}, {"uplink": "log"}):
        scenario = from_dict(change(unset, keys))
        assert from_dict(to_mapping(scenario)).strategy.consensus_lr == 1
