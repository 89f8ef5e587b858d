"""Whole runs of custom models with tied, rebound, scripted or constant tensors, init files and memory limits."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from safetensors.torch import save_file
from torch import nn

import fedsim
from fedsim.cli import main
from fedsim.core import CapacityError, FedsimError, ScenarioError
from fedsim.models.initialization import WeightsFile
from fedsim.models.mlp import Mlp
from fedsim.models.modules import building
from fedsim.models.modules.weight_files import load_initial_weights

pytestmark = pytest.mark.filterwarnings("ignore:.*torch.jit.*", "ignore:.*[Ss]parse.*")

SCENARIO = """
name: case
seed: 1
rounds: 3
data: {dataset: digits, clients: 4}
model: {name: ./net.py:Net}
client: {lr: 0.1, local_steps: 4, batch_size: 16}
engine: {kind: serial}
"""
NETS = """
import torch
from torch import nn


class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.last = nn.Linear(64, 10)

    def forward(self, x):
        return self.last(x.flatten(1))


class MaxNorm(Net):
    def forward(self, x):
        self.last.weight.data = self.last.weight.data.renorm(2, 0, 100.0)
        return super().forward(x)


class TwoNames(Net):
    def __init__(self):
        super().__init__()
        self.conv = nn.Conv2d(1, 1, 3, padding=1)
        self.body = nn.Sequential(self.conv, nn.ReLU())

    def forward(self, x):
        return super().forward(x + self.body(x))


def Scripted():
    return torch.jit.script(nn.Sequential(nn.Flatten(), nn.Linear(64, 10)))


class Constants(Net):
    def __init__(self):
        super().__init__()
        self.mix = nn.MultiheadAttention(8, 2, batch_first=True)
        self.register_buffer("future", torch.full((8, 8), -torch.inf).triu(1))
        self.register_buffer("graph", torch.eye(64).to_sparse())
        self.register_buffer("keys", torch.tensor([2**62 + 1]))

    def forward(self, x):
        x = x[:, 0]
        x = x + self.mix(x, x, x, attn_mask=self.future)[0]
        return super().forward(torch.sparse.mm(self.graph, x.flatten(1).T).T)


class Transposed(Net):
    def __init__(self):
        super().__init__()
        self.down, self.up = nn.Linear(64, 64), nn.Linear(64, 64)
        self.up.weight = nn.Parameter(self.down.weight.T)

    def forward(self, x):
        return super().forward(self.up(self.down(x.flatten(1)).tanh()).tanh())


def Huge():
    return nn.Linear(10**8, 10**7)
"""


@pytest.fixture(autouse=True)
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("s.yaml").write_text(SCENARIO)
    Path("net.py").write_text(NETS)


def train(net: str, out: str, *settings: str) -> dict[str, Any]:
    options = [word for setting in (f"model.name=./net.py:{net}", *settings) for word in ("--set", setting)]
    assert main(["run", "s.yaml", "--out", out, "--quiet", *options]) == 0
    with np.load(f"{out}/params.npz") as params:
        return dict(params)


@pytest.mark.slow
def test_a_max_norm_limit_that_never_binds_changes_nothing() -> None:
    limited, plain = train("MaxNorm", "a"), train("Net", "b", "client.lane=1")
    assert np.array_equal(limited["last.weight"], plain["last.weight"])


@pytest.mark.parametrize(
    "net", ["TwoNames", pytest.param("Scripted", marks=pytest.mark.needs("torchscript")), "Constants", "Transposed"]
)
@pytest.mark.slow
def test_the_default_lane_gives_the_model_of_lane_one(net: str) -> None:
    default, alone = train(net, "a"), train(net, "b", "client.lane=1")
    for name, value in alone.items():
        np.testing.assert_allclose(default[name], value, atol=1e-5, err_msg=name)
    if net == "Constants":
        assert default["keys"].tolist() == [2**62 + 1]
    if net == "Transposed":
        assert np.array_equal(default["up.weight"], default["down.weight"].T)


@pytest.mark.full
@pytest.mark.needs("torchscript")
def test_fisher_merging_does_not_depend_on_how_the_module_is_written() -> None:
    settings = "strategy.name=fisher", "rounds=1", "client.lane=1"
    expected = train("Net", "plain", *settings)["last.weight"]
    np.testing.assert_allclose(train("MaxNorm", "a", *settings)["last.weight"], expected, atol=1e-5)
    np.testing.assert_allclose(train("Scripted", "b", *settings)["1.weight"], expected, atol=1e-5)


def test_a_module_instance_whose_copy_would_lose_shared_memory_is_rejected() -> None:
    module = nn.Sequential(nn.Flatten(), nn.Linear(64, 64), nn.Linear(64, 64), nn.Linear(64, 10))
    module[2].weight = nn.Parameter(module[1].get_parameter("weight").T)
    with pytest.raises(FedsimError, match=r"1\.weight and 2\.weight"):
        fedsim.run("s.yaml", out="a", model=module)


def loaded(module: nn.Module, tensors: dict[str, torch.Tensor]) -> nn.Module:
    save_file(tensors, "w.safetensors")
    load_initial_weights(module, WeightsFile(file="w.safetensors").read("."))
    return module


@pytest.mark.parametrize("in_file", ["", "module.", "_orig_mod.", "module._orig_mod.", "body._orig_mod."])
@pytest.mark.parametrize("in_model", ["", "module.", "_orig_mod."])
def test_init_files_may_have_the_prefixes_of_wrappers(in_file: str, in_model: str) -> None:
    layer, source = nn.Linear(3, 2), nn.Linear(3, 2)
    module = nn.ModuleDict({"body": layer})
    module = nn.ModuleDict({in_model[:-1]: module}) if in_model else module
    prefix = in_file if in_file.startswith("body") else f"{in_file}body."
    loaded(module, {prefix + name: value for name, value in source.state_dict().items()})
    assert torch.equal(layer.weight, source.weight)


def test_a_layer_that_is_really_called_module_keeps_its_own_weights() -> None:
    def make() -> nn.Module:
        outer = nn.Linear(3, 2)
        outer.module = nn.Linear(3, 2)
        return outer

    saved = make().state_dict()
    state = loaded(make(), {f"module.{name}": value for name, value in saved.items()}).state_dict()
    assert all(torch.equal(state[name], value) for name, value in saved.items())


def test_a_prefixed_file_that_lacks_a_tensor_names_only_that_tensor() -> None:
    with pytest.raises(ScenarioError, match=r"^model\.init\.file: \S+ lacks bias$"):
        loaded(nn.Linear(3, 2), {"module.weight": torch.zeros(2, 3)})


def test_a_model_larger_than_the_limit_is_rejected_before_it_is_allocated(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(building, "find_memory_limit", lambda: (10**6, "the limit"))
    building.build_model(Mlp(hidden=(100,)), (64,), 10)
    with pytest.raises(CapacityError, match=r"^model: "):
        building.build_model(Mlp(hidden=(1000,)), (64,), 10)


def test_a_custom_model_that_cannot_be_allocated_exits_with_code_4() -> None:
    assert main(["run", "s.yaml", "--out", "a", "--quiet", "--set", "model.name=./net.py:Huge"]) == 4


# The smaller model passes the check of its size, and an allocation fails later.
@pytest.mark.slow
@pytest.mark.parametrize("hidden", [30_000_000, pytest.param(6_000_000, marks=pytest.mark.full)])
@pytest.mark.full
def test_a_model_too_large_for_ulimit_exits_with_code_4(hidden: int) -> None:
    Path("s.yaml").write_text(SCENARIO.replace("./net.py:Net", f"mlp, hidden: [{hidden}]"))
    command = ["bash", "-c", 'ulimit -v 8000000; exec "$0" -m fedsim run s.yaml --out a', sys.executable]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert (done.returncode, "ulimit -v" in done.stderr, "Traceback" in done.stderr) == (4, True, False), done.stderr
