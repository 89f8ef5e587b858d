"""A ClientApp gets the scenario's rates, is tuned on a part of the test set, and ships as the report prints it."""

import html
import json
import re
import textwrap
from pathlib import Path

import numpy as np
import pytest

import fedsim
from fedsim.cli import main
from fedsim.scenario import from_dict, override

pytestmark = pytest.mark.slow

PROJECT = """
[project]
name = "tiny"
version = "1.0.0"
[tool.flwr.app]
publisher = "me"
[tool.flwr.app.components]
serverapp = "tiny.server:app"
clientapp = "tiny.client:app"
[tool.flwr.app.config]
learning-rate = 0.25
"""
CLIENT = """
import torch
from flwr.app import ArrayRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp

app = ClientApp()

def Net():
    net = torch.nn.Linear(4, 2)
    net.load_state_dict({"weight": torch.full((2, 4), 0.1), "bias": torch.zeros(2)})
    return net

@app.train()
def train(message, context):
    client = context.node_config["partition-id"]
    x = torch.randn(10 * (client + 1), 4, generator=torch.Generator().manual_seed(client))
    net, rate = Net(), RATE
    net.load_state_dict(message.content["arrays"].to_torch_state_dict())
    with open("rates.txt", "a") as log:
        print(rate, file=log)
    torch.nn.functional.cross_entropy(net(x), (x[:, 0] > 0).long()).backward()
    torch.optim.SGD(net.parameters(), lr=rate).step()
    reply = {"arrays": ArrayRecord(net.state_dict()), "metrics": MetricRecord({"num-examples": len(x)})}
    return Message(RecordDict(reply), reply_to=message)
"""
SERVER = """
import fedsim.flower, numpy
from flwr.app import ArrayRecord
from flwr.serverapp import ServerApp
from tiny.client import Net

app = ServerApp()

@app.main()
def main(grid, context):
    grid, initial_arrays = grid, ArrayRecord(Net().state_dict())
"""
FROM_MESSAGE, FROM_OPTIONS = 'message.content["config"]["lr"]', 'context.run_config["learning-rate"]'
SCENARIO = {
    "name": "s",
    "rounds": 3,
    "data": {"dataset": "npz", "path": "rows.npz", "clients": 3},
    "model": {"name": "./app/tiny/client.py:Net"},
    "client": {"app": "./app"},
    "engine": {"kind": "serial", "nodes": 1},
}


@pytest.fixture(autouse=True)
def write_app(tmp_path, monkeypatch, quick_studies):
    monkeypatch.chdir(tmp_path)
    x = np.random.default_rng(0).normal(size=(500, 4)).astype("float32")
    np.savez("rows.npz", x=x, y=x[:, 0] > 0)
    Path("app/tiny").mkdir(parents=True)
    Path("app/tiny/__init__.py").touch()
    Path("app/pyproject.toml").write_text(PROJECT)

    def write(rate):
        Path("app/tiny/client.py").write_text(CLIENT.replace("RATE", rate))

    write(FROM_MESSAGE)
    return write


def read_rates():
    return list(dict.fromkeys(map(float, Path("rates.txt").read_text().split())))


@pytest.mark.parametrize("rate", [FROM_MESSAGE, FROM_OPTIONS])
def test_a_schedule_starts_from_the_apps_own_rate(rate, write_app):
    write_app(rate)
    fedsim.run(SCENARIO, client__lr_decay=0.5)
    assert read_rates() == [0.25, 0.125, 0.0625]


def test_an_override_decides_between_the_two_keys_of_the_rate():
    option = ("client.run_config.learning-rate", 0.3)
    written = from_dict(SCENARIO | {"client": {"app": "./app", "run_config": {"learning-rate": 0.5}}})
    tuned = override(written, [("client.lr", 0.1)])
    swept = from_dict(SCENARIO | {"client": {"app": "./app", "lr": 0.2}}, [option])
    assert [one.client.lr for one in (written, tuned, override(tuned, [("seed", 1)]), swept)] == [0.5, 0.1, 0.1, 0.3]
    with pytest.raises(fedsim.ScenarioError, match=r"client\.lr"):
        override(tuned, [option])


def test_the_printed_call_gives_the_tuned_model():
    keys = {"client": {"app": "./app", "lr_decay": 0.9}, "compare": [{"name": "fedavg_muon", "weights": "examples"}]}
    study = fedsim.compare(SCENARIO | keys | {"tune": {"until": 0.01, "budget": 3}}, seeds=1, parallel=1, out="study")
    assert len(read_rates()) > 3
    final = fedsim.open_run(study.entries[0].outcome.folder)
    scenario = from_dict(SCENARIO, [("evaluate.test_reserve", 0.2)])
    parts = [{*one.load_data().test.x[:, 0]} for one in (scenario, override(scenario, [("validation", 0.2)]))]
    assert [len(parts[0]), len(parts[1]), len(parts[0] | parts[1])] == [80, 20, 100]
    assert final.classes["test_examples"].sum() == 80
    assert fedsim.open_run(next(Path("study/tuning").glob("*seed*"))).classes["test_examples"].sum() == 20

    blocks = re.findall(r"(?s)<pre[^>]*>(.*?)</pre>", Path("study/comparison.html").read_text())
    (call,) = [html.unescape(re.sub("<[^>]+>", "", block)) for block in blocks if "fedsim.flower.strategy" in block]
    saving = "\nnumpy.save('shipped.npy', numpy.concatenate(result.arrays.to_numpy_ndarrays(), axis=None))"
    Path("app/tiny/server.py").write_text(SERVER + textwrap.indent(call + saving, "    "))
    assert main(["flower-app", "app", "--nodes", "3"]) == 0
    simulated = np.concatenate([*final.client_params(0).values()], axis=None)
    np.testing.assert_allclose(np.load("shipped.npy"), simulated, rtol=1e-5, atol=1e-7)


def test_an_ignored_rate_is_not_tuned(write_app):
    write_app("0.3")
    study = fedsim.compare(SCENARIO | {"tune": {"until": 0.01, "budget": 2}}, ["fedavg"], 1, parallel=1, out="study")
    assert {key for point in study.tuning.grid_points for key in point.values} == {"strategy.server_lr"}
    assert "client={" not in Path("study/comparison.html").read_text()


def test_the_simulated_time_asks_for_the_apps_steps():
    devices = {"devices": {"steps_per_s": 1}}
    with pytest.raises(fedsim.ScenarioError, match=r"client\.local_steps"):
        from_dict(SCENARIO | devices)
    runs = (fedsim.run(SCENARIO | devices, client__local_steps=steps) for steps in (1, 50))
    short, long = (fedsim.load(run.folder).query("metric == 'virtual_s'")["value"].max() for run in runs)
    assert long - short == pytest.approx(3 * 49)


def test_a_run_of_release_0_13_keeps_its_rate_and_its_weights():
    keys = {"strategy__weights": "examples", "client__sizes": "data", "checkpoint__every": 1}
    expected = fedsim.run(SCENARIO, rounds=4, **keys).summary["params_sha256"]
    fedsim.run(SCENARIO, out="run", **keys)
    record = json.loads(Path("run/.run.json").read_text()) | {"format": 12, "first_format": 12}
    record["scenario"]["client"]["lr"] = 0.1
    del record["scenario"]["client"]["sizes"]
    Path("run/.run.json").write_text(json.dumps(record))
    text = Path("run/scenario.yaml").read_text().replace("format: 13", "format: 12")
    Path("run/scenario.yaml").write_text(text.replace("lr: 0.25", "lr: 0.1").replace("  sizes: data\n", ""))
    assert fedsim.resume("run", rounds=4).summary["params_sha256"] == expected


@pytest.mark.parametrize(("fraction", "count"), [(0.25, 5), (0.01, 2), (1.0, 20)])
def test_a_fraction_selects_as_many_clients_as_flower(fraction, count):
    select = {"kind": "uniform", "size": 20, "select": {"fraction": fraction}}
    run = fedsim.run(SCENARIO, client={}, data__clients=40, participation=select)
    assert {*fedsim.load(run.folder).query("metric == 'cohort_size'")["value"]} == {count}
