"""Without `num_clients`, clients join at any time, name themselves in their replies, and the record replays."""

import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest
from flwr.app import ConfigRecord

import fedsim
import fedsim.flower
from fedsim.cli import main
from tests.flower.superlink import CENTERS, SIZES, SuperLink, build_record, deploy, descend

CHANGES = {1: {70: 0}, 2: {70: 0, 20: 1}, 3: {}, 4: {90: 2, 21: 1}, 5: {71: 0}, 6: {71: 0, 90: 2, 21: 1}}
"""Nobody is connected at times, and the clients 0 and 1 restart."""
RULES = {
    "fedavg": {"normalise": "population"},
    "fedau": {"cutoff": 2},
    "fedstale_recent": {"max_age": 2, "server_optimizer": {"kind": "momentum"}},
}


class Phones(SuperLink):
    """Its ClientApp has no mod."""

    def train(self, message, context):
        reply = super().train(message, context)
        reply.content["who"] = ConfigRecord({"client-id": f"phone {context.node_config['partition-id']}"})
        return reply


def run(rule, rounds, first=1, **options):
    return deploy(
        Phones(CHANGES[first], step=descend), rule, rounds, CHANGES, num_clients=None, **RULES[rule], **options
    )


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def test_fedau_divides_by_the_clients_seen_so_far():
    grid = Phones({70: 0})
    model = deploy(grid, "fedau", 3, {2: {70: 0, 20: 1}, 3: {71: 0, 20: 1, 90: 2}}, num_clients=None)
    np.testing.assert_allclose(model, [1 + 1 / 2 + 1 / 3, 1 / 2 + 1 / 3, 1 / 3], rtol=1e-6)


@pytest.mark.parametrize("num_clients", [None, 3])
def test_sizes_come_from_the_replies(num_clients):
    model = deploy(Phones({1: 0, 2: 1, 3: 2}), "fedavg", 1, num_clients=num_clients, weights="examples")
    np.testing.assert_allclose(model, np.divide(SIZES, sum(SIZES)), rtol=1e-6)


@pytest.mark.slow
@pytest.mark.parametrize("rule", RULES)
def test_a_restarted_server_and_the_replay_give_the_same_model(rule):
    whole = run(rule, 6)
    run(rule, 3, out="out")
    assert run(rule, 6, 4, out="out").tobytes() == whole.tobytes()
    with np.load("out/schedule.npz") as record:
        assert record["identities"].tolist() == ["phone 0", "phone 1", "phone 2"]
        assert record["arrivals"].tolist() == [1, 2, 4]
    data = {"dataset": "quadratic", "centers": CENTERS.tolist()}
    keys = {"data": data, "model": {"name": "point", "init": [0.0] * 3}, "client": {"lr": 0.25, "local_steps": 1}}
    replay = {"extends": "out/replay.yaml", "engine": {"kind": "serial"}, "checkpoint": {"every": 1}, **keys}
    fedsim.run(replay, rounds=3, out="replay")
    (simulated,) = fedsim.resume("replay", rounds=6).client_params(0).values()
    np.testing.assert_allclose(simulated, whole, rtol=1e-6)
    assert main(["table", "out"]) == main(["participation", "out", "--out", "plots"]) == 0


def test_only_the_sampled_nodes_get_the_model_and_only_recent_updates_stay():
    grid = Phones({node: node for node in range(1, 101)})
    select = {"kind": "full", "select": {"fraction": 0.04}}
    strategy = fedsim.flower.strategy("fedstale_recent", max_age=2, participation=select, fraction_evaluate=0.0)
    strategy.start(grid, build_record(x=np.zeros(3, np.float32)), 10)
    assert len(grid.received) == 40
    assert strategy.population.num_clients == len({client for _, client in grid.trained})
    assert len(strategy._stored.rows) == len({client for round, client in grid.trained if round > 8})


def test_a_node_that_only_says_who_it_is_gets_no_model():
    grid = SuperLink({1000 + node: node * 37 % 100 for node in range(100)}, "partition-id")
    downloads = []
    answer = grid.answer
    grid.answer = lambda message: downloads.append(len(message.content["arrays"])) or answer(message)
    deploy(grid, "fedavg", 1, num_clients=100, participation={"kind": "full", "select": {"size": 4}})
    assert len(grid.trained) == 4
    assert sum(downloads) <= 8


@pytest.mark.parametrize(
    "arguments",
    [
        {"name": "fedvarp"},
        {"name": "gossip"},
        {"name": "fedavg", "probabilities": 0.5},
        {"name": "fedavg", "participation": {"kind": "full", "select": {"how": "oldest", "size": 2}}},
    ],
)
def test_what_needs_a_closed_fleet_asks_for_it(arguments):
    with pytest.raises(fedsim.ScenarioError, match="num_clients"):
        fedsim.flower.strategy(**arguments)


def test_the_clients_get_the_rate_of_each_round():
    grid = Phones({1: 0})
    rates = []
    grid.faults[1] = lambda message, reply: rates.append(message.content["config"]["lr"]) or reply
    deploy(grid, "fedavg", 3, num_clients=None, client={"lr": 0.5, "lr_decay": 0.5})
    assert rates == [0.5, 0.25, 0.125]


@pytest.mark.slow
def test_the_server_imports_neither_pytorch_nor_ray():
    code = """
import sys
from tests.flower.superlink import SuperLink, deploy
deploy(SuperLink({1: 0}), "fedstale_recent", 2, num_clients=None, server_optimizer={"kind": "muon"}, out=sys.argv[1])
assert not {"torch", "ray"} & sys.modules.keys()
"""
    subprocess.run([sys.executable, "-c", code, Path("out").absolute()], cwd=Path(__file__).parents[2], check=True)
