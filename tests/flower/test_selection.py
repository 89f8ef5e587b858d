"""A deployment chooses among the connected clients, and paces its rounds."""

from types import SimpleNamespace

import numpy as np
import pytest
from flwr.app import ConfigRecord
from flwr.serverapp.strategy import FedAvg

import fedsim
import fedsim.flower
from fedsim.core import EnvironmentInfo, ScenarioError
from tests.flower.superlink import SuperLink, build_record, deploy, read_cohorts

KEY = "partition-id"
EVERY_TENTH = {2000 - client: client for client in range(0, 100, 10)}


def selecting(size, how="uniform"):
    return {"kind": "full", "select": {"how": how, "size": size}}


def list_trained(grid, rounds):
    return [sorted(client for own, client in grid.trained if own == round) for round in range(1, rounds + 1)]


@pytest.mark.parametrize("key", [KEY, "site", None])
@pytest.mark.parametrize("rule", ["fedavg", "gossip"])
@pytest.mark.parametrize("options", [{"participation": selecting(4)}, {"fraction_train": 0.45}])
def test_four_of_ten_connected_nodes_train_in_every_round(key, rule, options, tmp_path, logged):
    grid = SuperLink(EVERY_TENTH, key)
    deploy(grid, rule, 6, num_clients=100, out=tmp_path / "run", **options)
    assert list(map(len, list_trained(grid, 6))) == list(map(len, read_cohorts(tmp_path / "run"))) == [4] * 6
    assert len({client for _, client in grid.trained}) > 4
    assert not logged("skipped")


@pytest.mark.parametrize("how", ["uniform", "oldest"])
@pytest.mark.parametrize("stop", [None, 5])
def test_cohorts_equal_a_simulation_of_the_same_connections_despite_restarts(how, stop, tmp_path):
    generator = np.random.default_rng(1)
    online = [sorted(generator.choice(12, size, replace=False).tolist()) for size in (5, 7, 1, 6, 0, 8, 9, 4)]
    # Every third round, all nodes have new IDs.
    nodes = {r: {1000 * (r // 3 + 1) - client: client for client in own} for r, own in enumerate(online, start=1)}
    options = {"num_clients": 12, "seed": 3, "participation": selecting(3, how), "out": tmp_path / "run"}
    grid = SuperLink(nodes[1], KEY)
    if stop:
        deploy(grid, "fedvarp", stop, nodes, **options)
    deploy(grid, "fedvarp", 8, nodes, **options)
    section = {**selecting(3, how), "kind": "schedule", "cohorts": online}
    data = {"dataset": "digits", "clients": 12}
    scenario = fedsim.scenario.from_dict(
        {"name": "s", "rounds": 8, "data": data, "model": "linear", "participation": section}
    )
    process = scenario.participation.process(EnvironmentInfo(3, 12))
    expected = [process.cohort(round).tolist() for round in range(1, 9)]
    assert read_cohorts(tmp_path / "run") == list_trained(grid, 8) == expected


@pytest.mark.parametrize("fraction", [0.2, 0.39, 1])
def test_fraction_trains_as_many_nodes_as_flowers(fraction):
    grid = SuperLink(EVERY_TENTH, KEY)
    deploy(grid, "fedavg", 1, num_clients=100, fraction_train=fraction)
    messages = FedAvg(fraction_train=fraction).configure_train(1, build_record(x=[0.0]), ConfigRecord(), grid)
    assert len(grid.trained) == len(messages)


def test_rule_divides_by_the_fraction_and_a_saved_deployment_keeps_it(tmp_path):
    grid = SuperLink({500 + client: client for client in range(4)}, KEY)
    options = {"num_clients": 4, "beta": 0, "out": tmp_path / "run"}
    assert deploy(grid, "fedstale", 3, fraction_train=0.6, **options).sum() == pytest.approx(3)
    with pytest.raises(ScenarioError, match="fraction_train"):
        deploy(grid, "fedstale", 4, fraction_train=0.3, **options)


def test_own_loop_selects_once_it_knows_the_nodes():
    grid = SuperLink(EVERY_TENTH, KEY)
    strategy = fedsim.flower.strategy("fedavg", num_clients=100, participation=selecting(4))
    arrays = build_record(x=np.zeros(3, np.float32))
    for round in range(1, 5):
        messages = strategy.configure_train(round, arrays, ConfigRecord(), grid)
        arrays, _ = strategy.aggregate_train(round, grid.send_and_receive(messages))
    assert list(map(len, list_trained(grid, 4)))[1:] == [4, 4, 4]


def test_rounds_start_every_round_s_unless_one_takes_longer(monkeypatch):
    clock = SimpleNamespace(now=5.0)
    clock.monotonic = lambda: clock.now
    clock.sleep = lambda seconds: setattr(clock, "now", clock.now + seconds)
    monkeypatch.setattr("fedsim.flower.rounds.time", clock)
    starts = []
    durations = iter([10, 90, 10, 10])

    def train(x, client):
        starts.append(clock.now)
        clock.sleep(next(durations))
        return x

    deploy(SuperLink({500: 0}, KEY, train), "fedavg", 4, round_s=60)
    assert [*starts, clock.now] == [5, 65, 155, 215, 225]


@pytest.mark.parametrize(
    ("options", "words"),
    [
        ({"no_such_option": 0.1}, "no_such_option: unknown argument"),
        ({"fraction_trian": 0.1}, "fraction_trian: unknown argument.*'fraction_train'"),
        ({"server_lr": "fast"}, "server_lr: "),
        ({"average_rounds": 0}, "average_rounds: "),
        ({"fraction_train": 0}, "^fraction_train: "),
        ({"fraction_train": 0.5, "participation": selecting(2)}, "^fraction_train: "),
        ({"round_s": "1h"}, "^round_s: "),
    ],
)
def test_error_names_the_argument_and_no_command_line(options, words):
    with pytest.raises(ScenarioError, match=words) as caught:
        fedsim.flower.strategy("fedavg", num_clients=100, **options)
    assert "--set" not in str(caught.value)
