"""An unmodified Flower ClientApp as local training, with strategies, participation, probe, checkpoints and hosts."""

from __future__ import annotations

import re
import shutil
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import fedsim
from fedsim.core import ClientError, NonFiniteError, ScenarioError
from fedsim.core.flower_project import read_flower_project
from fedsim.engine.run.run import Run, resume
from fedsim.scenario import from_dict, load, scenario_hash
from tests.engine.apps import read_results, run_with_fedsim, write
from tests.engine.matrix import full_except

pytestmark = pytest.mark.slow

EXAMPLE = Path(__file__).parents[2] / "examples" / "flower_client"

FEW_STEPS = {"client__run_config": {"batch-size": 128}}
"""Makes the example's clients take 2 local steps instead of 24."""


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    shutil.copytree(EXAMPLE, tmp_path / "example", ignore=shutil.ignore_patterns("__pycache__", "runs"))
    return tmp_path / "example"


def run(folder: Path, out: Path, **options: Any) -> Run:
    return fedsim.run(folder / "scenario.yaml", out=out, **{"rounds": 4, "probe__draws": 5, **options})


def read_hash_and_variances(done: Run) -> tuple[str, list[float]]:
    """Return the hash of the final model, and the update variances that the probe found."""
    rounds = done.rounds
    return done.summary["params_sha256"], rounds[rounds["metric"] == "probe_variance.this"]["value"].tolist()


def test_app_trains_with_fedstale_and_resumes_identically(folder: Path) -> None:
    whole = run(folder, folder / "whole")
    assert whole.final["test_accuracy"] > 0.6
    assert len(read_hash_and_variances(whole)[1]) == 2
    assert whole.rounds[whole.rounds["metric"] == "client.train_loss"]["value"].notna().all()
    run(folder, folder / "half", rounds=2)
    assert read_hash_and_variances(resume(folder / "half", rounds=4)) == read_hash_and_variances(whole)
    without_probe = run(folder, folder / "bare", probe=None)
    assert without_probe.summary["params_sha256"] == whole.summary["params_sha256"]


@pytest.mark.parametrize("hosts", full_except([1, 2], 0))  # Each host imports the app's libraries.
@pytest.mark.full
def test_hosts_equal_serial(hosts: int, folder: Path, two_hosts: dict[str, Any]) -> None:
    here = run(folder, folder / "here", **FEW_STEPS)
    assert read_hash_and_variances(
        run(folder, folder / "hosts", engine=two_hosts | {"hosts": hosts}, **FEW_STEPS)
    ) == read_hash_and_variances(here)


def test_imported_namespace_package_counts_as_app_source(folder: Path) -> None:
    for helpers in ("steps", "tests"):
        (folder / "app" / helpers).mkdir()
        (folder / "app" / helpers / "sizes.py").write_text("SCALE = 1\n")
    edit_app(folder, "task.py", "import torch\n", "import torch\nfrom steps.sizes import SCALE\n")
    sources = read_flower_project(folder / "app").list_source_files()
    assert [name for name in sources if name.endswith("sizes.py")] == ["steps/sizes.py"]


def edit_app(folder: Path, name: str, before: str, after: str) -> None:
    text = (folder / "app" / "digits" / name).read_text()
    assert before in text
    (folder / "app" / "digits" / name).write_text(text.replace(before, after))


WEIGHTED = """
import torch

class Net(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.answer = torch.nn.Parameter(torch.zeros(10))

    def forward(self, x):
        return self.answer + 0 * x.flatten(1)[:, :10]

@client.train()
def train(msg, context):
    who = context.node_config["partition-id"]
    model = msg.content["arrays"].to_torch_state_dict()
    moved = ArrayRecord({name: 0.5 * value + who for name, value in model.items()})
    return Message(RecordDict({"arrays": moved, "metrics": MetricRecord({"num-examples": 1 + 9 * who})}), reply_to=msg)

@server.main()
def main(grid, context):
    start = ArrayRecord(Net().state_dict())
    found = FedAvg(fraction_evaluate=0.0).start(grid=grid, initial_arrays=start, num_rounds=3)
    print("RESULT", found.arrays.to_numpy_ndarrays()[0][0].item())
"""


def test_builtin_flower_strategy_weights_clients_as_app_does(tmp_path: Path) -> None:
    (theirs,) = read_results(run_with_fedsim(write(tmp_path / "app", WEIGHTED)))
    about = {
        "name": "weighed",
        "folder": str(tmp_path),
        "rounds": 3,
        "data": {"dataset": "digits", "clients": 4},
        "model": {"name": "./app/pkg/both.py:Net", "init": "module"},
        "client": {"app": "./app"},
        "strategy": {"name": "stock", "flower": "FedAvg"},
        "engine": {"kind": "serial", "nodes": 4},
    }
    fedsim.run(about, out=tmp_path / "run")
    with np.load(tmp_path / "run" / "params.npz") as saved:
        assert saved["answer"][0] == pytest.approx(float(theirs), rel=1e-6)


LEGACY = """
from flwr.client import NumPyClient

class Client(NumPyClient):
    def __init__(self, who):
        self.who = who

    def fit(self, parameters, config):
        assert sorted(config) == ["lr", "server-round"], config
        assert [one.shape for one in parameters] == [(10,)]
        return [0.5 * parameters[0] + self.who], 1 + 9 * self.who, {"who": self.who, "said": "no number"}

client = ClientApp(lambda context: Client(context.node_config["partition-id"]).to_client())
"""


def test_legacy_numpy_client_trains_like_message_client(tmp_path: Path) -> None:
    write(tmp_path / "app", WEIGHTED)
    write(tmp_path / "older", LEGACY)
    about = {
        "name": "older",
        "folder": str(tmp_path),
        "rounds": 3,
        "data": {"dataset": "digits", "clients": 4},
        "model": {"name": "./app/pkg/both.py:Net", "init": "module"},
        "client": {"app": "./app"},
        "strategy": {"name": "mifa"},
        "participation": {"kind": "bernoulli", "probabilities": 0.5},
        "engine": {"kind": "serial"},
    }
    today = fedsim.run(about, out=tmp_path / "run")
    older = fedsim.run(about, client={"app": "./older"}, out=tmp_path / "again")
    assert older.summary["params_sha256"] == today.summary["params_sha256"]
    assert "client.who" in set(older.rounds["metric"])
    text = (tmp_path / "older" / "pkg" / "both.py").read_text()
    (tmp_path / "older" / "pkg" / "both.py").write_text(text.replace("+ self.who]", "+ self.who] * 2"))
    with pytest.raises(ClientError, match=r"ClientApp.*\b2\b.*state_dict\(\).*\b1\b.*answer"):
        fedsim.run(about, client={"app": "./older"}, out=tmp_path / "wrong")


def test_an_app_may_reply_with_a_list_of_arrays(folder: Path) -> None:
    options = {"rounds": 1, "probe": None, "checkpoint": None, **FEW_STEPS}
    named = run(folder, folder / "named", **options).summary["params_sha256"]
    edit_app(
        folder,
        "client_app.py",
        "ArrayRecord(model.state_dict())",
        "ArrayRecord([v.numpy() for v in model.state_dict().values()])",
    )
    assert run(folder, folder / "listed", **options).summary["params_sha256"] == named
    edit_app(folder, "client_app.py", ".values()]", ".values()][1:]")
    with pytest.raises(ClientError, match=r"state_dict\(\)"):
        run(folder, folder / "short", **options)


def test_edited_app_is_reloaded(folder: Path) -> None:
    options = {"rounds": 1, "probe": None, "checkpoint": None, **FEW_STEPS}
    before = run(folder, folder / "before", **options).summary["params_sha256"]
    edit_app(folder, "client_app.py", "train_loss = ", "train_loss = 0 * ")
    after = run(folder, folder / "after", **options)
    assert after.summary["params_sha256"] == before
    losses = after.rounds[after.rounds["metric"] == "client.train_loss"]["value"]
    assert losses.tolist() == [0.0]


def test_changed_app_source_changes_hash_and_blocks_resume(folder: Path) -> None:
    before = run(folder, folder / "run", rounds=1)
    edit_app(folder, "task.py", "momentum=0.9", "momentum=0.8")
    with pytest.raises(ScenarioError, match=r"client.app: .*/app/digits/task.py: sha256 was"):
        resume(folder / "run", rounds=2)
    assert scenario_hash(load(folder / "scenario.yaml")) != before.summary["scenario_hash"]


FAILS = {
    "raises": (
        "client_app.py",
        "    model = Net()\n",
        "    raise ValueError('no data')\n",
        "client_app.py:17: ValueError: no data",
    ),
    "shape": (
        "client_app.py",
        "model.state_dict())\n    metrics",
        "{k: v[:3] if v.dim() else v for k, v in model.state_dict().items()})\n    metrics",
        r"fc1\.weight.*\(3, 64\).*\(32, 64\)",
    ),
    "other names": (
        "client_app.py",
        "ArrayRecord(model",
        "ArrayRecord(model.fc1",
        "fc1.weight is missing",
    ),
    "no examples": (
        "client_app.py",
        '"num-examples": len(trainloader.dataset)',
        '"n": 1',
        "num-examples.*None",
    ),
    "nan": (
        "client_app.py",
        "model.state_dict())\n    metrics",
        "{k: v * float('nan') for k, v in model.state_dict().items()})\n    metrics",
        r"finite.*fc1\.weight.*\b0\b",
    ),
}


@pytest.mark.parametrize(("name", "before", "after", "text"), full_except(FAILS.values(), 0, 1, 4), ids=FAILS)
def test_app_failure_is_reported_in_one_line(folder: Path, name: str, before: str, after: str, text: str) -> None:
    edit_app(folder, name, before, after)
    with pytest.raises(NonFiniteError if "finite" in text else ClientError) as caught:
        run(folder, folder / "run", rounds=1, probe=None, **FEW_STEPS)
    (line,) = str(caught.value).splitlines()
    assert re.search(text, line)


def test_missing_app_and_unsupported_options_are_rejected(tmp_path: Path) -> None:
    base = {"name": "x", "rounds": 1, "data": {"dataset": "digits", "clients": 2}, "model": {"name": "linear"}}
    with pytest.raises(ScenarioError, match=r"client.app: .*pyproject.toml"):
        from_dict({**base, "client": {"app": "."}}, folder=str(tmp_path))
    with pytest.raises(ScenarioError, match=r"client\.run_config\.epochs: .*num-server"):
        from_dict({**base, "client": {"app": str(EXAMPLE / "app"), "run_config": {"epochs": 2}}})
    for keys, text in (
        ({"momentum": 0.9}, "momentum: .*client.run_config"),
        ({"batch_size": 2}, "batch_size: .*client.run_config"),
        ({"lr": 0.5, "run_config": {"learning-rate": 0.2}}, "lr: .*client.run_config.learning-rate"),
        ({"lr_decay": 0.9, "train_config": {"lr": 0.2}}, "lr_decay: .*client.train_config.lr"),
    ):
        with pytest.raises(ScenarioError, match=rf"client.{text}"):
            from_dict({**base, "client": {"app": str(EXAMPLE / "app"), **keys}})
    with pytest.raises(ScenarioError, match=r"gossip .*client\.app"):
        from_dict({**base, "client": {"app": str(EXAMPLE / "app")}, "strategy": {"name": "gossip", "tracking": True}})


def test_app_receives_same_messages_as_from_flower_fedavg(tmp_path: Path) -> None:
    (tmp_path / "one.py").write_text(
        "from flwr.app import MetricRecord, RecordDict, Message, ConfigRecord\n"
        "from flwr.clientapp import ClientApp\n"
        "app = ClientApp()\n"
        "@app.train()\n"
        "def train(msg, context):\n"
        "    config, node = msg.content['config'], context.node_config\n"
        "    assert sorted(msg.content) == ['arrays', 'config'], list(msg.content)\n"
        "    assert (config['lr'], config['mu'], node['num-partitions']) == (0.25, 3, 2), dict(config)\n"
        "    assert context.run_config['epochs'] == 7\n"
        "    seen = context.state.config_records.setdefault('seen', ConfigRecord({'rounds': []}))\n"
        "    seen['rounds'] = [*seen['rounds'], config['server-round']]\n"
        "    metrics = {'num-examples': 1, 'times': len(seen['rounds']), 'partition': node['partition-id']}\n"
        "    content = RecordDict({'arrays': msg.content['arrays'], 'metrics': MetricRecord(metrics)})\n"
        "    return Message(content, reply_to=msg)\n"
    )
    (tmp_path / "pyproject.toml").write_text(
        '[tool.flwr.app.components]\nclientapp = "one:app"\n[tool.flwr.app.config]\nepochs = 1\nlr = 0.25\n'
    )
    done = fedsim.run(
        {
            "name": "metrics",
            "rounds": 3,
            "data": {"dataset": "digits", "clients": 2},
            "model": {"name": "linear"},
            "client": {"app": "app", "run_config": {"epochs": 7}, "train_config": {"mu": 3}} | {"app": str(tmp_path)},
        },
        out=tmp_path / "run",
    )
    rounds = done.rounds
    assert rounds[rounds["metric"] == "client.times"]["value"].tolist() == [1.0, 2.0, 3.0]
    assert rounds[rounds["metric"] == "client.partition"]["value"].tolist() == [0.5] * 3
    assert not np.any(rounds[rounds["metric"] == "update_norm"]["value"])


def test_rule_that_needs_step_counts_is_rejected_with_app() -> None:
    with pytest.raises(ScenarioError, match=r"client\.app: .*fednova"):
        load(EXAMPLE / "scenario.yaml", ["strategy={name: fednova}", "probe=null"])
