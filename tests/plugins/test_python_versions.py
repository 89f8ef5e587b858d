"""Plugins work with Python 3.14's lazy annotations and its way to start processes, as they do on earlier versions."""

import sys
from types import ModuleType

import pytest

import fedsim
from fedsim.core import ScenarioError
from fedsim.plugins.type_hints import ARE_LAZY
from tests.commands import fedsim as run_command
from tests.plugins.test_every_hook import BASE

POSTPONED = "from __future__ import annotations"
UNDEFINED_NAMES = """
from dataclasses import dataclass
from typing import TYPE_CHECKING
from torch import nn
from fedsim.core import ClientHooks
from fedsim.strategies.fedavg import FedAvg

if TYPE_CHECKING:
    from elsewhere import Number, Step, Tensor

@dataclass(frozen=True, kw_only=True)
class Mine(FedAvg):
    scale: Number | None = 2.0
    count: Later = 1

    def step(self, state: Mine, cohort: Step, sums: dict[str, Tensor]) -> Tensor:
        return super().step(state, cohort, sums)

    def create_client_hooks(self) -> tuple[Scale]:
        return (Scale(factor=self.scale),)

@dataclass(frozen=True, kw_only=True)
class Scale(ClientHooks):
    factor: Number = 0.25

    def adjust_gradient(self, step: Step, gradient: Tensor) -> Tensor:
        return self.factor * gradient

class Net(nn.Module):
    def __init__(self, width: Number = 3) -> None:
        super().__init__()
        self.layer = nn.Linear(4, width)

    def forward(self, x: Tensor) -> Tensor:
        return self.layer(x)

Later = int
"""
LAZY = UNDEFINED_NAMES if ARE_LAZY else POSTPONED + UNDEFINED_NAMES


def train(out, find, count=1, **keys):
    plugins = {"strategy": {"name": find("Mine"), "scale": 3.0, "count": count}, "model": {"name": find("Net")}}
    return fedsim.run(BASE | plugins | keys, out=out).summary["params_sha256"]


def write(path, code):
    path.write_text(code)
    return lambda name: f"{path}:{name}"


def test_annotations_may_have_undefined_names(tmp_path):
    lazy = write(tmp_path / "lazy.py", LAZY)
    postponed = write(tmp_path / "postponed.py", POSTPONED + UNDEFINED_NAMES)
    assert train(tmp_path / "a", lazy) == train(tmp_path / "b", postponed)
    with pytest.raises(ScenarioError, match=r"strategy\.count"):
        train(tmp_path / "c", lazy, count="many")


@pytest.mark.slow
def test_a_notebooks_classes_with_undefined_names_reach_the_hosts(tmp_path, two_hosts, monkeypatch):
    notebook = ModuleType("__main__")
    monkeypatch.setitem(sys.modules, "__main__", notebook)
    exec(LAZY, vars(notebook))
    serial = train(tmp_path / "a", vars(notebook).get, engine={"kind": "serial", "nodes": 2})
    assert train(tmp_path / "b", vars(notebook).get, engine=two_hosts | {"nodes": 2}) == serial


WORKERS = """
import torch
from torch.utils.data import DataLoader, Dataset
from fedsim.core import ClientHooks

class Ones(Dataset):
    def __len__(self):
        return 1

    def __getitem__(self, index):
        return 1.0

class Load(ClientHooks):
    def adjust_gradient(self, step, gradient):
        (batch,) = DataLoader(Ones(), num_workers=1, collate_fn=sum)
        return batch * gradient
"""


@pytest.mark.slow
@pytest.mark.needs("linux")
def test_a_plugin_can_start_processes_that_run_its_code(tmp_path):
    hook = write(tmp_path / "workers.py", WORKERS)("Load")
    (tmp_path / "s.yaml").write_text(str(BASE))
    done = run_command("run", "s.yaml", "--set", f"client.hooks=['{hook}']", cwd=tmp_path)
    assert done.returncode == 0, done.stderr
