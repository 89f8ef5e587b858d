"""Gossip in a ServerApp, beside its replay in the simulator."""

import json
import os
import runpy
from itertools import count

import numpy as np
import pytest
from flwr.app import ArrayRecord, ConfigRecord
from flwr.serverapp.strategy import DifferentialPrivacyServerSideFixedClipping

import fedsim
import fedsim.flower
from fedsim.clients.reproducible_numerics import set_reproducible_numerics
from fedsim.core import EnvironmentInfo
from fedsim.core.client_names import ClientNames
from fedsim.core.errors import NoCheckpointError, ScenarioError
from fedsim.strategies.gossip import Gossip
from tests.flower.superlink import SuperLink, build_record, read_cohorts, read_column, read_files
from tests.flower.test_contract import KEY, NODES, SHUFFLED, Lazy
from tests.flower.test_models import CONSTANTS
from tests.gossip.test_rare import ref

APP = """
import numpy as np
import torch
from flwr.app import ArrayRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from fedsim.flower import identity_mod

app = ClientApp(mods=[identity_mod()])

def model():
    return torch.nn.Sequential(torch.nn.Linear(3, 4), torch.nn.BatchNorm1d(4), torch.nn.Linear(4, 1))

def data():
    x = np.random.default_rng(0).standard_normal((39, 3), "f")
    y = x[:, :1] * x[:, 1:2]
    return {"x": x, "y": y, "client": np.repeat(range(6), range(4, 10)), "x_test": x, "y_test": y}

@app.train()
def train(message, context):
    module, rows = model(), data()["client"] == context.node_config["partition-id"]
    module.load_state_dict(message.content["arrays"].to_torch_state_dict())
    (module(torch.tensor(data()["x"][rows])) - torch.tensor(data()["y"][rows])).square().mean().backward()
    for parameter in module.parameters():
        parameter.data -= 0.1 * parameter.grad
    metrics = MetricRecord({"num-examples": int(rows.sum())})
    return Message(RecordDict({"arrays": ArrayRecord(module.state_dict()), "metrics": metrics}), reply_to=message)
"""
PROJECT = '[tool.flwr.app.components]\nserverapp = "peer:app"\nclientapp = "peer:app"\n'
REPLAY = {
    "extends": "deployed/replay.yaml",
    "data": {"dataset": "./app/peer.py:data"},
    "model": {"name": "./app/peer.py:model", "init": {"file": "deployed/initial.safetensors"}},
    "client": {"app": "./app"},
    "evaluate": {"every": 1},
}
CONNECTED = [[0, 1, 2, 3], [0, 1], [], [0, 1, 2, 3, 4, 5], [5], [0, 1, 2, 3, 4, 5], [0, 2, 3, 4, 5]]
DEAD = {4: 0, 6: 5}
SPARSE = {"kind": "sampled", "degree": 2}


def gossip(**options):
    return fedsim.flower.strategy("gossip", **{"num_clients": 3, "fraction_evaluate": 0.0, **options})


def one_number(value):
    return build_record(x=np.float32([value]))


def read_models(strategy):
    return [strategy.client_arrays(client)["x"].numpy().item() for client in range(3)]


def stay(x, client):
    return x


@pytest.fixture
def deploy_app(tmp_path, monkeypatch):
    """A function that deploys some rounds of CONNECTED. A dead node is still listed, and returns with another ID."""
    # The app must round here as it does in a simulation.
    set_reproducible_numerics()
    monkeypatch.chdir(tmp_path)
    (tmp_path / "app").mkdir()
    (tmp_path / "app" / "peer.py").write_text(APP)
    (tmp_path / "app" / "pyproject.toml").write_text(PROJECT)
    (tmp_path / "edges.txt").write_text("0 1\n1 2\n2 3\n3 4\n4 5\n0 3\n")
    contacts = "".join(f"{5 * k},{k % 6},{(k + 1) % 6}\n" for k in range(28))
    (tmp_path / "contacts.csv").write_text(f"time,source,target\n{contacts}")
    (tmp_path / "replay.yaml").write_text(json.dumps(REPLAY))
    app = runpy.run_path("app/peer.py")
    generator = np.random.default_rng(0)

    def draw(client):
        arrays = {name: tensor.numpy() for name, tensor in app["model"]().state_dict().items()}
        return build_record(**{name: generator.random(a.shape).astype(a.dtype) for name, a in arrays.items()})

    def deploy(first, last, is_independent, **options):
        def connect(finished, arrays):
            restarted = {client for round, client in DEAD.items() if round <= finished}
            grid.nodes = {20 + 10 * (c in restarted) - c: c for c in CONNECTED[finished % len(CONNECTED)]}
            grid.dead = {node for node, client in grid.nodes.items() if client == DEAD.get(finished + 1)}

        grid = SuperLink({})
        grid.app = app["app"]
        connect(first - 1, None)
        strategy = gossip(num_clients=6, out="deployed", initial_models=draw if is_independent else None, **options)
        return strategy, strategy.start(grid, draw(0), last, evaluate_fn=connect).arrays

    return deploy


@pytest.mark.slow
@pytest.mark.parametrize(
    ("is_independent", "options"),
    [
        (True, {"preset": "rare", "topology": SPARSE, "weights": "examples", "num_examples": range(4, 10)}),
        (False, {"preset": "tian2024", "topology": {"kind": "edges", "path": "edges.txt"}}),
        *(
            pytest.param(True, options, marks=pytest.mark.full)
            for options in [
                {"preset": "churn", "probabilities": 0.8},
                {"preset": "plain"},
                {"preset": "rare", "probabilities": [1, 1, 0.8, 0.5, 0.5, 1e-9], "cutoff": 2},
                {"preset": "rare", "average": ref("pick"), "topology": ref("shuffled_ring")},
                {"preset": "churn", "average": {"kind": ref("clipped"), "radius": 0.1}},
                {"topology": {"kind": "edges", "path": "contacts.csv", "round_s": 20}, "rejoin": "pull"},
                {"preset": "corrected", "tensors": "all", "rejoin": "pull", "edge_drop_fraction": 0.3, "seed": 4},
                {"topology": "one_peer_exponential", "mixing": "uniform", "consensus_lr": 0.5},
                {"topology": {"kind": "regular", "degree": 3}, "self_weight": 0.0},
            ]
        ),
    ],
)
def test_replay_gives_every_model_after_dead_nodes_and_a_restart(is_independent, options, deploy_app, tmp_path):
    deploy_app(1, 3, is_independent, **options)
    strategy, mean = deploy_app(4, 7, is_independent, **options)
    out, replay = tmp_path / "deployed", fedsim.run("replay.yaml", out="replayed")
    if "probabilities" not in options:
        assert read_cohorts(out) == [sorted({*nodes} - {DEAD.get(round)}) for round, nodes in enumerate(CONNECTED, 1)]
    for client in range(6):
        for name, array in strategy.client_arrays(client).items():
            np.testing.assert_array_equal(array.numpy(), replay.client_params(client)[name], strict=True)
    with np.load(out / "params.npz") as saved, np.load(replay.folder / "params.npz") as replayed:
        for name, array in mean.items():
            np.testing.assert_array_equal(array.numpy(), saved[name])
            # A simulation rounds the clients' counters after it has averaged them.
            np.testing.assert_allclose(saved[name], replayed[name], rtol=0, atol=float("tracked" in name))
    for name in ("isolated_fraction", "messages_delivered", "consensus_distance"):
        found, expected = (np.array(read_column(folder, name), float) for folder in (out, replay.folder))
        np.testing.assert_allclose(found, expected, rtol=1e-5)
    assert len(list(out.glob("checkpoints/model-*"))) == len(set().union(*read_cohorts(out)))


@pytest.mark.slow
def test_recorded_initial_models_serve_other_strategies_but_no_other_clients(deploy_app, tmp_path):
    deploy_app(1, 1, True)
    assert fedsim.run(fedsim.scenario.load("replay.yaml", ["strategy={name: fedavg}"]), out="a").status == "completed"
    (tmp_path / "app" / "peer.py").write_text(APP.replace("range(6), range(4, 10)", "range(3), 13"))
    with pytest.raises(ScenarioError, match=r"model\.init\.file: "):
        fedsim.run(fedsim.scenario.load("replay.yaml", ["participation={kind: full}"]), out="b")


@pytest.mark.parametrize(("nodes", "key"), [(NODES, None), (NODES, KEY), (SHUFFLED, KEY), (SHUFFLED, "site")])
def test_each_client_trains_its_own_model_once(nodes, key, logged):
    grid, seen = SuperLink(nodes, key, lambda x, client: x + 3), []
    strategy = gossip(
        topology={"kind": "edges", "pairs": [[0, 1], [1, 2]]},
        initial_models=lambda client: one_number(9 * client),
        identities=list("zyx") if key == "site" else None,
    )
    strategy.start(grid, one_number(0), 1, evaluate_fn=lambda _, mean: seen.append(mean["x"].numpy().item()))
    assert (read_models(strategy), seen) == ([6, 12, 18], [9, 12])
    assert sorted(grid.trained) == [(1, 0), (1, 1), (1, 2)]
    assert not logged()


@pytest.mark.parametrize(("is_wrapped", "models"), [(False, [1, 1, 0]), (True, [1, 0, 0])])
def test_client_that_pulled_from_a_dead_node_trains_again_or_is_absent(is_wrapped, models, logged):
    def replace_node(round, arrays):
        if round:
            grid.nodes, grid.dead = {500: 0, 600: 1}, {500}

    grid, strategy = SuperLink({500: 0}, step=lambda x, client: x + 1), gossip(preset="churn")
    (Lazy(strategy) if is_wrapped else strategy).start(grid, one_number(0), 2, evaluate_fn=replace_node)
    assert read_models(strategy) == models
    assert bool(logged("client 1 is skipped")) == is_wrapped


def test_broken_reply_reaches_no_neighbor():
    strategy = gossip(preset="corrected", tensors="all")
    strategy.start(SuperLink(NODES, KEY, lambda x, client: x + [2, np.nan, 4][client]), one_number(0), 1)
    assert read_models(strategy) == [3, 0, 3]


def test_graph_file_may_name_the_identities(tmp_path):
    (tmp_path / "edges.txt").write_text("y z\nz x\n")
    options = {"topology": {"kind": "edges", "path": str(tmp_path / "edges.txt")}}
    strategy = gossip(identities=list("zyx"), initial_models=lambda client: one_number(9 * client), **options)
    strategy.start(SuperLink(SHUFFLED, "site", stay), one_number(0), 1)
    assert read_models(strategy) == [9, 6, 12]
    with pytest.raises(ScenarioError, match=r"strategy\.topology\.path: "):
        gossip(**options)


@pytest.mark.parametrize(
    ("identities", "text", "options", "arcs"),
    [
        ("zyx", "x z\n", {}, 4 * [{(0, 2), (2, 0)}]),
        ("201", "2 0\n", {"directed": True, "client_ids": "names"}, 4 * [{(0, 1)}]),
        ("zyx", "<graphml><graph><node id='x'/></graph></graphml>", {}, 4 * [set()]),
        (
            "zyx",
            "u,v,start,end,type\nx,y,5,45,Directed\nz,y,50,50,Undirected\n",
            {"round_s": 20},
            [{(2, 1)}, {(2, 1)}, {(0, 1), (1, 0)}, {(2, 1)}],
        ),
    ],
    ids=["names", "numbers", "no edges", "contacts"],
)
def test_replay_has_the_graph_without_its_file_or_the_identities(identities, text, options, arcs, tmp_path):
    file = tmp_path / "edges.txt"
    file.write_text(text)
    topology = {"kind": "edges", "path": file, **options}
    strategy = gossip(identities=list(identities), topology=topology, allow_disconnected=True, out=tmp_path / "run")
    strategy.start(SuperLink(NODES, KEY if identities.isdigit() else "site", stay), one_number(0), 1)
    file.unlink()
    moved = (tmp_path / "run").rename(tmp_path / "moved")
    replay = fedsim.scenario.load(moved / "replay.yaml", ["data={dataset: digits, clients: 3}", "model=linear"])
    world = EnvironmentInfo(0, 3, folder=replay.folder, client_names=ClientNames(("1", "2", "0")))
    graphs = [replay.strategy.get_graph(world, round) for round in range(1, 5)]
    assert [set(zip(graph.senders, graph.receivers, strict=True)) for graph in graphs] == arcs


@pytest.mark.parametrize("dtype", ["f2", "f4", "f8"])
@pytest.mark.slow
def test_resumed_models_keep_their_types_and_constants(dtype, tmp_path):
    def train(rounds, out):
        grid = SuperLink(NODES, KEY, lambda x, client: x * 0.9 + client / 7 if x.shape == (1, 5) else x)
        strategy = gossip(preset="tian2024", out=out)
        mean = strategy.start(grid, build_record(x=np.arange(5, dtype=dtype)[None], **CONSTANTS), rounds).arrays
        return [{name: array.numpy() for name, array in model.items()} for model in (mean, strategy.client_arrays(1))]

    train(2, tmp_path / "run")
    for resumed, unbroken in zip(train(4, tmp_path / "run"), train(4, None), strict=True):
        for name, values in (CONSTANTS | {"x": unbroken["x"].astype(dtype)}).items():
            np.testing.assert_array_equal(resumed[name], values, strict=True)


@pytest.mark.slow
def test_crash_at_any_write_loses_no_model(tmp_path, monkeypatch):
    def train(out):
        strategy = gossip(preset="churn", initial_models=one_number, out=out)
        strategy.start(SuperLink({7: 0, 8: 1}, KEY, lambda x, client: 3 * x), one_number(0), 2)
        return read_models(strategy)

    def rename_until_crash(*paths, rename=os.replace):
        if next(calls) == 0:
            raise KeyboardInterrupt
        rename(*paths)

    monkeypatch.setattr(os, "replace", rename_until_crash)
    for limit in count():
        calls = count(-limit)
        try:
            train(tmp_path / str(limit))
            break
        except KeyboardInterrupt:
            assert train(tmp_path / str(limit)) == [4.5, 4.5, 2]
    assert limit > 10


@pytest.mark.parametrize("name", ["initial.safetensors", "checkpoints/model-0-1.npz"])
def test_other_start_or_damaged_file_is_rejected_and_the_folder_is_kept(name, tmp_path):
    out, grid = tmp_path / "run", SuperLink(NODES, step=stay)
    gossip(out=out).start(grid, one_number(0), 1)
    (out / name).write_bytes((out / name).read_bytes()[:-30])
    before = read_files(out)
    with pytest.raises(ScenarioError, match="initialisation"):
        gossip(out=out, initial_models=one_number).start(grid, one_number(0), 2)
    with pytest.raises(NoCheckpointError, match=name):
        gossip(out=out).start(grid, one_number(0), 2)
    assert read_files(out) == before


@pytest.mark.parametrize(("rounds", "nodes", "warnings"), [(2, {5: 0}, 1), (12, {5: 0}, 1), (12, NODES, 0)])
def test_deployment_that_cannot_mix_warns_once(rounds, nodes, warnings, logged):
    gossip().start(SuperLink(nodes, step=stay), one_number(0), rounds)
    assert len(logged("isolated_fraction")) == warnings


def test_database_has_gossips_metrics(tmp_path):
    strategy = fedsim.flower.strategy(Gossip(preset="churn"), num_clients=3, out=tmp_path / "run")
    strategy.start(SuperLink(NODES), build_record(x=np.eye(3, dtype="f")), 2)
    metrics = set(fedsim.load(tmp_path / "fedsim.db")["metric"])
    assert {"consensus_distance", "isolated_fraction", "correction_factor.x", "evaluate.loss"} <= metrics


@pytest.mark.parametrize(
    "options",
    [
        {"asynchronous": {}},
        {"tracking": True},
        {"initialisation": "independent"},
        {"initialisation": "common", "initial_models": one_number},
        {"topology": {"kind": "regular", "degree": 5}},
        {"initial_models": [one_number(0)] * 3},
        {"initial_models": lambda client: None},
        {"initial_models": lambda client: ArrayRecord([np.zeros(1, "f")])},
        {"initial_models": lambda client: build_record(x=np.zeros(2, "f"))},
        {"initial_models": lambda client: one_number(np.nan)},
    ],
)
def test_bad_option_is_rejected_before_the_folder_exists(options, tmp_path):
    with pytest.raises(ScenarioError, match=next(iter(options))):
        gossip(out=tmp_path / "run", **options).start(SuperLink(NODES), one_number(0), 1)
    assert not (tmp_path / "run").exists()


def test_only_gossip_takes_initial_models():
    with pytest.raises(ScenarioError, match=r"^initial_models: "):
        fedsim.flower.strategy("fedavg", num_clients=3, initial_models=one_number)


def test_changes_of_the_mean_model_are_refused():
    grid, strategy = SuperLink(NODES, step=lambda x, client: x + 1), gossip()
    for inner in (strategy, Lazy(strategy)):
        with pytest.raises(ScenarioError, match=r"^strategy: "):
            DifferentialPrivacyServerSideFixedClipping(inner, 1.0, 1.0, 3).start(grid, one_number(0), 1)
    with pytest.raises(ScenarioError, match=r"^arrays: "):
        strategy.configure_train(2, one_number(1), ConfigRecord(), grid)
