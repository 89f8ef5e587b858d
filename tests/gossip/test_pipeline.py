"""Gossip with the features of the client pipeline. On the complete graph, it must equal a server."""

from pathlib import Path

import numpy as np
import pytest
import torch

from fedsim.api import read
from fedsim.core import ScenarioError
from fedsim.engine.experiment import build_experiment
from tests.combinations.cases import change
from tests.combinations.features import plugin
from tests.engine.matrix import full_except
from tests.gossip.test_specification import PATH, QUADRATIC
from tests.strategies.local_methods.classifier import EXAMPLES, Classifier
from tests.strategies.local_methods.conftest import MODULE, TABLE

pytestmark = pytest.mark.slow

PLUGINS = Path(__file__).with_name("plugins.py")
FULL = {"participation": {"kind": "full"}, "rounds": 3}
COMPLETE = {"name": "gossip", "preset": "plain", "topology": {"kind": "complete"}, "initialisation": "common"}
NORMED = {"model.name": f"{MODULE}:Normed", "data.client": None, "data.features": ["a", "b"], "data.clients": 2}
DIGITS = {
    "name": "digits",
    "rounds": 2,
    "data": {"dataset": "digits", "clients": 4},
    "model": {"name": "mlp", "hidden": [4]},
    "client": {"local_steps": 2, "batch_size": 8, "lr": 0.2},
    "strategy": {"name": "gossip", "preset": "plain"},
    "engine": {"kind": "serial"},
}
FEATURES = {
    "plain": {},
    "fedper": {"personal": {"method": "fedper"}},
    "fedrep": {"personal": {"method": "fedrep"}},
    "lg": {"personal": {"method": "lg"}},
    "fedbn": NORMED | {"personal": {"method": "fedbn"}},
    "buffers": NORMED,
    "local buffers": NORMED | {"model.buffers": "local"},
    "clipping": {"client.clip_update": 0.2},
    "hook": {"client.hooks": [{"name": f"{PLUGINS}:GrowingSteps"}]},
    "moon": {"client.objective": {"name": "moon"}},
    "fedntd": {"client.objective": {"name": "fedntd"}},
    "dp_sgd": {"privacy": {"kind": "dp_sgd", "clip": 1.0, "noise": 0.5, "delta": 1e-3}},
    "local noise": {"privacy": {"kind": "local", "clip": 0.5, "noise": 0.5, "delta": 1e-3}},
    "sam": {"client.sam_rho": 0.1},
    "loop": {"client.work": {"name": plugin("nets.py:Loop")}},
}


@pytest.mark.parametrize("name", full_except(FEATURES, "fedrep", "fedbn", "hook", "moon", "dp_sgd", "loop"))
def test_complete_graph_equals_a_server(name, run):
    keys = FULL | FEATURES[name]
    server = run(TABLE, keys | {"strategy": {"name": "fedavg", "weights": "examples"}})
    peers = run(TABLE, keys | {"strategy": COMPLETE | {"weights": "examples"}})
    if "privacy" in keys:
        assert peers.run.final["dp_epsilon"] == server.run.final["dp_epsilon"]
    for client in range(peers.summary["clients"]):
        expected, found = server.run.client_params(client), peers.run.client_params(client)
        assert found.keys() == expected.keys()
        for tensor, values in expected.items():
            np.testing.assert_allclose(found[tensor], values, atol=2e-6, err_msg=tensor)


def test_tracking_on_the_complete_graph_is_scaffold(run):
    server = run(QUADRATIC, FULL | {"strategy": {"name": "scaffold"}})
    peers = run(QUADRATIC, FULL | {"strategy": COMPLETE | {"tracking": True}})
    np.testing.assert_allclose(peers.arrays["nodes"], np.tile(server.arrays["point"], (3, 1)), atol=1e-6)


def test_tracking_follows_the_noisy_update(run):
    # After one round on the complete graph, c_i is the mean of all z_j minus z_i.
    noisy = FULL | {"rounds": 1, "privacy": {"kind": "local", "clip": 0.5, "noise": 2.0}, "engine.nodes": 1}
    trained = run(QUADRATIC, noisy | {"strategy": COMPLETE | {"self_weight": 1.0}}).arrays["nodes"]
    tracked = run(QUADRATIC, noisy | {"strategy": COMPLETE | {"tracking": True}, "checkpoint": {"every": 1}})
    corrections = np.load(next(tracked.run.folder.glob("checkpoints/*1/node-0.gossip.correction.rows.npy")))
    np.testing.assert_allclose(corrections, (trained - trained.mean(axis=0)) / 0.2, atol=1e-5)


def test_private_layers_start_from_the_own_model_and_are_not_sent(run):
    scenario = change(
        DIGITS, {"client.lr": 0, "personal": {"method": "fedper"}, "strategy.topology": {"kind": "complete"}}
    )
    result = run(scenario)
    trainer = build_experiment(read(DIGITS, {})).trainer
    starts, shared = np.stack([trainer.create_initial_model(client) for client in range(4)]), 64 * 4 + 4
    assert result.arrays["nodes"][:, shared:].tobytes() == starts[:, shared:].tobytes()
    np.testing.assert_allclose(result.arrays["layers.1.bias"], starts[:, -10:].mean(axis=0), atol=1e-7)
    assert result.read("consensus_distance")[2] == pytest.approx(0, abs=1e-12)
    assert result.read("bytes_up")[1] == 12 * 4 * shared


def test_private_layers_keep_their_momentum(run):
    alone = {"client.momentum": 0.9, "strategy.self_weight": 1.0}
    plain, private = run(DIGITS, alone), run(DIGITS, alone | {"personal": {"method": "fedper"}})
    assert plain.arrays["nodes"].tobytes() == private.arrays["nodes"].tobytes()


def test_clients_are_scored_with_their_own_and_the_mean_model(run):
    evaluate = {"clients": "all", "hooks": [{"name": f"{PLUGINS}:weight_norm"}]}
    result = run(
        TABLE | PATH,
        {"evaluate": evaluate, "task": {"metrics": [{"kind": "perplexity"}]}, "personal": {"method": "fedper"}},
    )
    parts = [EXAMPLES[:3], EXAMPLES[3:5], EXAMPLES[5:]]

    def score(tensors, part):
        module = Classifier()
        module.load_state_dict({name: torch.from_numpy(tensors[name]) for name in ("body.weight", "head.weight")})
        x, y = torch.tensor([x for _, x, _ in part]).float(), torch.tensor([y for _, _, y in part])
        return torch.nn.functional.cross_entropy(module(x), y).exp().item()

    own = [score(result.run.client_params(client), part) for client, part in enumerate(parts)]
    final = result.run.final
    assert final["personal_perplexity_mean"] == pytest.approx(np.mean(own), rel=1e-5)
    assert final["client_perplexity_mean"] == pytest.approx(np.mean([score(result.arrays, p) for p in parts]), rel=1e-5)
    assert final["weight_norm"] == pytest.approx(np.linalg.norm(result.arrays["body.weight"]))


@pytest.mark.parametrize("keys", [{}, {"personal": {"method": "fedper"}}])
def test_domains_are_scored_with_the_whole_mean_model(keys, run):
    final = run(DIGITS | keys, {"data.partition": {"kind": "rotation", "angles": [90]}}).run.final
    assert final["domain_loss.90"] == pytest.approx(final["test_loss"], rel=1e-6)
    assert final["domain_accuracy.90"] == pytest.approx(final["test_accuracy"])


@pytest.mark.parametrize(
    ("keys", "key"),
    [
        ({"client.hooks": [{"name": f"{PLUGINS}:Masked"}]}, "client.hooks"),
        ({"client.work": {"name": plugin("nets.py:Loop")}, "strategy.tracking": True}, "strategy.name"),
        ({"privacy": {"kind": "central", "clip": 1.0, "noise": 1.0}}, "privacy.kind"),
        ({"evaluate": {"clients": "all", "held_out": 0.25}}, "evaluate.held_out"),
    ],
)
def test_features_that_need_a_server_or_gradients_are_rejected(keys, key):
    with pytest.raises(ScenarioError) as error:
        read(change(DIGITS, keys), {})
    assert key in {problem.key for problem in error.value.problems}
