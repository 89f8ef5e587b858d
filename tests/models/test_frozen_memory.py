"""A frozen base is held once per machine, and evaluation batches and lanes are sized by what they need."""

import gc
import os
import tempfile
import weakref
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
import torch
from torch import nn

import fedsim
from fedsim.backends.host import Host
from fedsim.clients.evaluation_batch_size import choose_batch_size, measure_memory_per_example
from fedsim.core import ScenarioError
from fedsim.engine.experiment import build_experiment
from fedsim.models.modules import shared_frozen_weights
from fedsim.models.modules.shared_frozen_weights import share_frozen_parameters
from fedsim.scenario import load
from fedsim.system.shared_files import list_shared_files

CODE = """
import os
import torch
from torch import nn
import fedsim


class Net(nn.Module):
    def __init__(self, max_norm: float | None = None):
        super().__init__()
        table = torch.linspace(-1, 1, 1 << 22).view(-1, 64).bfloat16()
        self.base = nn.Embedding.from_pretrained(table, max_norm=max_norm)
        self.head = nn.Linear(64, 10)

    def forward(self, x):
        return self.head(x.flatten(1) * self.base((x.flatten(1).sum(1) * 100).long().abs()).float())


class Wide(nn.Module):
    def __init__(self, width: int = 1 << 17):
        super().__init__()
        self.base = nn.Parameter(torch.ones(width), requires_grad=False)
        self.head = nn.Linear(1, 10)

    def forward(self, x):
        return self.head((x.flatten(1)[:, :1] * self.base).mean(1, keepdim=True))


class Locate:
    def train(self, module, batches, start, round, rng, state):
        found = float(module.base.weight[0, 0])
        maps = [line.split() for line in open("/proc/self/maps") if "fedsim-frozen" in line]
        address = module.base.weight.data_ptr()
        inode = next(int(m[4]) for m in maps if int(m[0].split("-")[0], 16) <= address < int(m[0].split("-")[1], 16))
        return fedsim.LocalTrainingResult(module, {"found": found, "inode": inode})


class Overwrite:
    def train(self, module, batches, start, round, rng, state):
        module.base.weight.data[0, 0] = 7
        return fedsim.LocalTrainingResult(module)
"""
SCENARIO = """
name: case
rounds: 2
data: {dataset: digits, clients: 4, test_per_client: 0.2}
model: {name: ./net.py:Net}
client: {local_steps: 2, batch_size: 8}
engine: {kind: serial}
"""


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("net.py").write_text(CODE)
    Path("s.yaml").write_text(SCENARIO)


def base(*values):
    return nn.ParameterList(nn.Parameter(torch.full((1 << 20,), value), requires_grad=False) for value in values)


def test_only_equal_tensors_are_shared():
    first, similar, other = base(1.0, 2.0, 3.0), base(1.0, 2.0, 4.0), base(5.0, 6.0, 3.0)
    assert [[*share_frozen_parameters(one)] for one in (first, similar, other)] == [
        ["0", "1", "2"],
        ["0", "1"],
        ["0", "1", "2"],
    ]
    assert [a.data_ptr() == b.data_ptr() for a, b in zip(first, similar, strict=True)] == [True, True, False]
    assert [float(one[-1]) for module in (first, similar, other) for one in module] == [1, 2, 3, 1, 2, 4, 5, 6, 3]


@pytest.mark.needs("linux")
def test_shared_memory_and_stale_markers_are_released(tmp_path, monkeypatch):
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    markers = tmp_path / f"fedsim-frozen-{os.getuid()}"
    markers.mkdir()
    (markers / f"0123.{os.getpid()}.0").touch()  # This descriptor is not a segment.
    module = base(8.0, 9.0)
    share_frozen_parameters(module)
    (marker,) = markers.iterdir()
    file = Path(f"/proc/self/fd/{marker.name.rpartition('.')[2]}")
    assert "fedsim-frozen" in os.readlink(file)
    del module
    gc.collect()
    assert not [*markers.iterdir()]
    assert not file.exists() or "fedsim-frozen" not in os.readlink(file)


def test_without_memfd_another_process_finds_the_base_in_a_file(tmp_path, monkeypatch):
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    monkeypatch.delattr(os, "memfd_create", raising=False)
    modules = [base(10.0, 11.0), base(10.0, 11.0)]
    for index in range(2):
        monkeypatch.setattr(shared_frozen_weights, "_segments", weakref.WeakSet())
        share_frozen_parameters(modules[index])
        (file,) = list_shared_files()
        assert [os.fstat(one._file).st_ino for one in shared_frozen_weights._segments] == [file.stat().st_ino]
    del modules[0]
    gc.collect()
    assert not file.exists()
    assert [float(weight[-1]) for weight in modules[0]] == [10, 11]


@pytest.mark.slow
def test_the_driver_and_a_host_hold_one_base_in_its_own_type():
    experiment = build_experiment(load("s.yaml"))
    host = Host(experiment.build_host_plan(), experiment.data, [0])
    modules = [one._loaded.module for one in (experiment.trainer, host.trainer)]
    modules += [one._module for one in (experiment.evaluator, host.nodes[0]._evaluator())]
    assert len({one.base.weight.data_ptr() for one in modules}) == 1
    assert modules[0].base.weight.dtype == torch.bfloat16


@pytest.mark.slow
def test_sharing_does_not_change_the_result(monkeypatch):
    shared = fedsim.run("s.yaml", out="a")
    monkeypatch.setattr(shared_frozen_weights, "MIN_SHARED_MODEL_BYTES", 1 << 40)
    alone = fedsim.run("s.yaml", out="b")
    assert shared.final["test_loss"] == alone.final["test_loss"]
    assert (shared.folder / "params.npz").read_bytes() == (alone.folder / "params.npz").read_bytes()


@pytest.mark.slow
@pytest.mark.needs("linux")
def test_hosts_map_the_drivers_base_and_custom_work_cannot_change_it(quick_hosts):
    experiment = build_experiment(load("s.yaml"))
    held = [os.fstat(one._file).st_ino for one in shared_frozen_weights._segments]
    engine = {"kind": "processes", "hosts": 2}
    with pytest.raises(ScenarioError, match=r"base\.weight"):
        fedsim.run("s.yaml", client__work="./net.py:Overwrite", engine=engine, out="refused")
    run = fedsim.run("s.yaml", client__work="./net.py:Locate", engine=engine)
    values = run.rounds.groupby("metric").value
    assert set(values.get_group("client.found")) == {-1.0}
    assert set(values.get_group("client.inode")) <= set(held)
    assert experiment.evaluator._module.base.weight[0, 0] == -1


@pytest.mark.slow
def test_a_forward_pass_that_writes_into_the_base_is_rejected_and_leaves_no_trace():
    expected = fedsim.run("s.yaml", out="a").final["test_loss"]
    with pytest.raises(ScenarioError, match=r"base\.weight"):
        fedsim.run("s.yaml", model__max_norm=0.1)
    assert fedsim.run("s.yaml", out="b").final["test_loss"] == expected


@pytest.mark.parametrize(
    ("module", "x", "rows"),
    [
        (nn.Sequential(nn.Conv2d(3, 64, 3, padding=1), nn.Flatten()), torch.ones(2, 3, 32, 32), 512),
        (nn.Sequential(nn.Flatten(), nn.Linear(3 * 224 * 224, 4)), torch.ones(2, 3, 224, 224), 37),
        (nn.Sequential(nn.Embedding(9, 2), nn.Linear(2, 50257)), torch.zeros(2, 16, dtype=torch.int64), 6),
    ],
    ids=["small images", "large inputs", "large outputs"],
)
def test_the_default_batch_counts_inputs_and_outputs(module, x, rows):
    assert choose_batch_size(measure_memory_per_example(module.eval(), x)) == rows


def test_tensors_that_do_not_grow_with_the_batch_are_not_counted():
    layer = nn.utils.parametrizations.weight_norm(nn.Linear(500, 400))
    assert measure_memory_per_example(layer, torch.ones(2, 500)) == 3 * 4 * 500


def test_a_frozen_backbone_limits_batches_and_lanes():
    experiment = build_experiment(load("s.yaml", ["model.name=./net.py:Wide"]))
    assert (experiment.evaluator.batch_size, experiment.trainer.kernel_choice.lane_size) == (42, 1)
    host = Host(experiment.build_host_plan(), experiment.data, [0])
    assert host.trainer.kernel_choice == experiment.trainer.kernel_choice
    assert host.nodes[0]._evaluator().batch_size == experiment.evaluator.batch_size


def test_the_batch_size_is_used_and_changes_only_rounding():
    scenario = load("s.yaml", ["model.name=linear", "evaluate.clients=all", "client.kernel=torch"])
    usual, small = (
        build_experiment(scenario),
        build_experiment(replace(scenario, evaluate=replace(scenario.evaluate, batch_size=7))),
    )
    params, rows = usual.trainer.create_initial_model(), []
    small.evaluator._module.register_forward_pre_hook(lambda _, given: rows.append(len(given[0])))
    assert small.evaluator.evaluate(params) == pytest.approx(usual.evaluator.evaluate(params), rel=1e-6)
    np.testing.assert_array_equal(
        small.client_evaluation.evaluator.evaluate(params), usual.client_evaluation.evaluator.evaluate(params)
    )
    assert max(rows) == 7
