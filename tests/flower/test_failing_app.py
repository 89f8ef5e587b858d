"""A Flower app has failed if none of its clients ever trains."""

import json

import pytest

from tests.commands import fedsim

PROJECT = """
[project]
name = "tiny"
version = "1.0.0"
[tool.flwr.app]
publisher = "somebody"
[tool.flwr.app.components]
serverapp = "tiny:server"
clientapp = "tiny:client"
"""
APPS = """
import numpy as np
from flwr.app import ArrayRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import ServerApp
from flwr.serverapp.strategy import FedAvg

client = ClientApp()
server = ServerApp()

@client.train()
def train(message, context):
    if context.node_config["partition-id"] < 3:
        np.load("absent.npy")
    content = {"arrays": message.content["arrays"], "metrics": MetricRecord({"num-examples": 1})}
    return Message(RecordDict(content), reply_to=message)

@client.evaluate()
def evaluate(message, context):
    return Message(RecordDict({"metrics": MetricRecord({"num-examples": 1})}), reply_to=message)

@server.main()
def main(grid, context):
    FedAvg().start(grid=grid, initial_arrays=ArrayRecord([np.zeros(2)]), num_rounds=2)
"""


@pytest.mark.slow
@pytest.mark.parametrize(("nodes", "code", "status"), [(3, 3, "failed"), (4, 0, "completed")])
def test_an_app_needs_one_client_that_trains(nodes, code, status, tmp_path):
    (tmp_path / "app").mkdir()
    (tmp_path / "app/pyproject.toml").write_text(PROJECT)
    (tmp_path / "app/tiny.py").write_text(APPS)
    result = fedsim("flower-app", "app", "--nodes", nodes, "--out", "out", cwd=tmp_path)
    summary = json.loads((tmp_path / "out/summary.json").read_text())
    assert (result.returncode, summary["status"]) == (code, status)
    assert ("absent.npy" in str(summary["reason"])) == (status == "failed")
