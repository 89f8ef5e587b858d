"""Whole runs of sequence models with the native kernel."""

import numpy as np
import pytest
import torch
from torch import nn

import fedsim
from fedsim.clients.training import Trainer
from fedsim.core import FedsimError, LocalTrainingConfig, ScenarioError
from fedsim.data import Partitioned
from fedsim.engine.run.run import execute_run
from fedsim.models.embedding_gru import EmbeddingGru
from fedsim.scenario import from_dict
from tests.engine.test_host_libraries import SuperNodes, TaskIdentity
from tests.native.test_runs import HEAVY, PRIVATE, assert_runs_agree, hooked, read_kernel, read_model

pytestmark = pytest.mark.slow

TOKENS = 9


class Reader(nn.Module):
    def __init__(self, form="last", frozen=False):
        super().__init__()
        self.embedding = nn.Embedding.from_pretrained(torch.randn(TOKENS, 5), freeze=frozen, padding_idx=0)
        self.lstm = nn.LSTM(5, 6, 2, batch_first=True, bidirectional=True, dropout=0.2)
        self.hidden, self.out = nn.Linear(12, 7), nn.Linear(7, TOKENS)
        self.form = form

    def forward(self, x):
        states, _ = self.lstm(self.embedding(x))
        if self.form == "last":
            return self.out(self.hidden(states[:, -1]))
        return self.out(self.hidden(states)).transpose(1, 2)


def reader(**options):
    return {"model": {"name": f"{__name__}:Reader", **options}}


@pytest.fixture(scope="module")
def data(tmp_path_factory):
    """Padded rows of tokens, with one label or with one for each real token."""
    rng, folder = np.random.default_rng(0), tmp_path_factory.mktemp("tokens")
    x = rng.integers(1, TOKENS, (60, 7)) * (np.arange(7) < rng.integers(1, 8, (60, 1)))
    targets = {"last": np.arange(60) % TOKENS, "all": np.where(x, rng.integers(TOKENS, size=x.shape), -100)}
    client = np.repeat(range(4), [17, 13, 12, 6])
    sections = {}
    for name, y in targets.items():
        np.savez(folder / name, x=x[:48], y=y[:48], client=client, x_test=x[48:], y_test=y[48:])
        sections[name] = {"dataset": "npz", "path": f"{folder / name}.npz", "partition": {"kind": "natural"}}
    return sections


def full(*values):
    return pytest.param(*values, marks=pytest.mark.full)


EMBEDDING_GRU = {"model": {"name": "embedding-gru", "hidden": 10}}
LSTM = {"model": {"name": "lstm", "hidden": 10, "padding": 0}}


@pytest.mark.parametrize(
    ("targets", "function", "settings"),
    [
        ("all", "train", EMBEDDING_GRU | {"strategy": "scaffold", "client": HEAVY}),
        ("last", "train", LSTM),
        ("last", "differentiate", reader(frozen=True)),
        ("all", "differentiate", reader(form="classes first")),
        ("last", "differentiate", reader() | PRIVATE),
        ("all", "backward", EMBEDDING_GRU | PRIVATE),
        ("last", "backward", reader(frozen=True) | {"strategy": "moon"}),
        full("last", "train", {"model": EMBEDDING_GRU["model"] | {"outputs": "last"}}),
        full("last", "backward", reader() | hooked("FeaturePenalty")),
        full("all", "backward", EMBEDDING_GRU | {"strategy": "fedsam"}),
        full("last", "differentiate", reader(frozen=True) | {"personal": {"method": "fedrep"}}),
        full("last", "differentiate", LSTM | {"client": {"optimizer": "adam", "eps": 0.01, "lr": 0.01}}),
    ],
)
def test_a_method_runs_in_the_library_and_agrees_with_pytorch(targets, function, settings, run, data, calls):
    ours = run("auto", data=data[targets], **settings)
    assert read_kernel(ours) == "native", ours.summary["engine"]["training"]
    assert calls[function] >= 8
    assert calls["evaluate"] >= 2
    assert_runs_agree(ours, run("torch", data=data[targets], **settings))


STRATEGIES = ["fedvarp", *map(full, ["fedavg", "fedau", "fedstale", "gossip"])]
SOMETIMES = {"participation": {"kind": "bernoulli", "probabilities": 0.7}, "checkpoint": {"every": 1}}


@pytest.mark.parametrize("strategy", STRATEGIES)
def test_hosts_and_a_resumed_run_give_the_same_bits(strategy, run, data, quick_hosts):
    settings = reader(frozen=strategy == "fedvarp") | SOMETIMES | {"strategy": strategy, "data": data["last"]}
    expected = read_model(run(**settings)).tobytes()
    assert read_model(run(**settings, engine={"kind": "processes", "nodes": 2, "hosts": 2})).tobytes() == expected
    half = run(**settings, rounds=1)
    assert read_model(fedsim.resume(half.folder, rounds=2)).tobytes() == expected


@pytest.mark.full
@pytest.mark.ray
@pytest.mark.parametrize("strategy", STRATEGIES)
def test_ray_and_flower_give_the_same_bits(strategy, run, data, scenario, cluster, tmp_path, monkeypatch):
    settings = LSTM | SOMETIMES | {"strategy": strategy, "data": data["last"]}
    expected = run(**settings).summary["params_sha256"]
    on_ray = run(**settings, engine={"kind": "ray", "nodes": 2, "hosts": 1, "address": cluster})
    for name in ("_task_id", "_run_id", "_node_id"):
        monkeypatch.setattr(TaskIdentity, name, 1)
    flower = from_dict(scenario | settings | {"engine": {"kind": "flower", "nodes": 2}})
    on_flower = execute_run(flower, out=tmp_path / "flower", flower=SuperNodes(flower, "11"))
    assert on_ray.summary["params_sha256"] == on_flower.summary["params_sha256"] == expected


@pytest.mark.parametrize(("array", "row"), [("x", 25), ("x_test", 11)])
def test_a_token_outside_the_embedding_is_named_in_one_line(array, row, run, data, tmp_path):
    arrays = dict(np.load(data["last"]["path"]))
    arrays[array][row, 0] = 41
    np.savez(tmp_path / "outside.npz", **arrays)
    outside = data["last"] | {"path": str(tmp_path / "outside.npz")}
    with pytest.raises(FedsimError, match=r"^[^\n]*token 41[^\n]*$") as error:
        run(data=outside, **reader())
    assert error.value.exit_code == 3


def attention():
    layer = nn.TransformerEncoderLayer(4, 1, 4, batch_first=True)
    return nn.Sequential(nn.Embedding(TOKENS, 4), layer, nn.Linear(4, TOKENS))


def test_a_run_says_why_pytorch_trains_a_sequence_model(run, data, caplog):
    caplog.set_level("INFO", "fedsim")
    settings = {"data": data["all"], "model": {"name": f"{__name__}:attention"}, "rounds": 1}
    assert read_kernel(run("auto", **settings)) == "sequential"
    assert "TransformerEncoderLayer" in caplog.text
    with pytest.raises(ScenarioError, match=r"client\.kernel.*TransformerEncoderLayer"):
        run(**settings)


@pytest.mark.parametrize(("began_on_pytorch", "kernel"), [(True, "vmap"), (False, "native")])
def test_a_stored_run_keeps_its_kernel(began_on_pytorch, kernel):
    x = np.arange(12).reshape(4, 3) % 4
    data = Partitioned(x, np.arange(4), np.arange(4), np.array([0, 4]), 4, None)
    work = LocalTrainingConfig(began_on_pytorch=began_on_pytorch)
    assert Trainer(EmbeddingGru(hidden=4, outputs="last"), work, data, 0).kernel_choice.kernel == kernel
