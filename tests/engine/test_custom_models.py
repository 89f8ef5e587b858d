"""Runs with custom modules match a plain PyTorch loop that averages state dicts, and are reproducible."""

from __future__ import annotations

import json
import re
import shutil
import sys
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from safetensors.numpy import save_file as save_arrays
from safetensors.torch import save_file
from torch import Tensor, nn
from torch.nn.functional import cross_entropy

import fedsim
from fedsim.api import read
from fedsim.clients.batches import draw_batches
from fedsim.core import ScenarioError, rng
from fedsim.engine.experiment import build_experiment as experiment_of
from fedsim.engine.run.run import resume
from fedsim.models import Model
from fedsim.models.initialization import WeightsFile
from fedsim.models.mlp import Mlp
from fedsim.models.modules import random_generators
from fedsim.models.modules.building import build_model
from fedsim.run_folder.checksums import CHECKSUMS_KEY, compute_file_checksums
from fedsim.run_folder.formats.summary import write_summary
from fedsim.study.inspection.verify import verify
from tests.engine.matrix import full_except
from tests.models.own import Layers, LowRank, Normalised

pytestmark = pytest.mark.slow

SCENARIO: dict[str, Any] = {
    "name": "own",
    "seed": 3,
    "rounds": 3,
    "data": {"dataset": "digits", "clients": 5, "partition": {"kind": "dirichlet", "alpha": 0.5}},
    "model": {"name": "linear"},
    "client": {"local_steps": 3, "batch_size": 8, "lr": 0.1},
    "participation": {"kind": "schedule", "cohorts": [[0, 1, 3], [1, 2, 4], [0, 1]]},
    "strategy": {"name": "fedavg", "weights": "examples"},
    "engine": {"kind": "serial", "nodes": 2},
    "evaluate": {"every": 3},
}
NOBODY = {"kind": "schedule", "cohorts": [[], [], []]}


def run(model: Model, folder: Path, **options: Any) -> fedsim.Run:
    return fedsim.run(replace(read(SCENARIO | options, {}), model=model), out=folder)


def saved(folder: Path) -> dict[str, Any]:
    with np.load(folder / "params.npz") as arrays:
        return dict(arrays)


def run_plain_fedavg(mode: str, rounds: int) -> dict[str, torch.Tensor]:
    """FedAvg over whole state_dicts: SGD on the same batches, dropout under the same keys, plain averages."""
    experiment = experiment_of(read(SCENARIO, {}))
    data, work, seed = experiment.data, experiment.scenario.client, 3
    module = build_model(Normalised(buffers=mode), data.input_shape, data.num_classes, seed)  # type: ignore[arg-type]
    global_state = {name: value.clone() for name, value in module.state_dict().items()}
    trains = [name for name, _ in module.named_parameters()]
    first = {name: value for name, value in global_state.items() if name not in trains}
    own: dict[int, dict[str, torch.Tensor]] = {}
    for round in range(1, rounds + 1):
        cohort, after = experiment.process.cohort(round), []
        for client in cohort:
            begin = {name: value.clone() for name, value in global_state.items()}
            if mode == "local":
                begin |= own.get(int(client), first)
            module.load_state_dict(begin)
            module.train()
            if mode == "frozen":
                module.norm.eval()  # type: ignore[operator, union-attr]
            optimizer = torch.optim.SGD(module.parameters(), lr=0.1)
            one = np.array([client])
            batches = draw_batches(work, seed, round, one, data.num_examples[one])
            for number, size in enumerate(batches.batch_sizes.get_client_batch_sizes(0), 1):
                examples = data.rows(one, batches.positions[:1, number - 1, :size])
                optimizer.zero_grad()
                with random_generators.restoring_generators():
                    random_generators.seed_global_generators(
                        rng.derive_rng_key(seed, "draws", round, int(client), number)
                    )
                    output = module(torch.from_numpy(np.array(examples.x[0])))
                cross_entropy(output, torch.from_numpy(np.array(examples.y[0]))).backward()
                optimizer.step()
            after.append({name: value.clone() for name, value in module.state_dict().items()})
            own[int(client)] = {name: value for name, value in after[-1].items() if name not in trains}
        share = data.num_examples[cohort] / data.num_examples.sum()
        for name in global_state:
            # FedAvg here weighs parameters by a_i / sum a_j as well, so that one line does for all
            mean = sum(s * each[name].double() for s, each in zip(share / share.sum(), after, strict=True))
            global_state[name] = (
                mean.to(global_state[name].dtype) if global_state[name].is_floating_point() else mean.round().long()
            )  # type: ignore[union-attr]
    return global_state


@pytest.mark.parametrize("mode", ["average", "local", "frozen"])
def test_a_run_equals_a_plain_loop_that_averages_state_dicts(mode: str, tmp_path: Path) -> None:
    run(Normalised(buffers=mode), tmp_path / "run")  # type: ignore[arg-type]
    found, wanted = saved(tmp_path / "run"), run_plain_fedavg(mode, 3)
    assert {name: value.shape for name, value in found.items()} == {n: tuple(v.shape) for n, v in wanted.items()}
    for name, value in found.items():
        np.testing.assert_allclose(value, wanted[name].numpy(), rtol=2e-5, atol=2e-6, err_msg=name)
    if mode == "average":
        assert abs(found["norm.running_mean"]).max() > 0.01
        assert int(found["norm.num_batches_tracked"].item()) in (3 * 2, 3 * 3)


def test_stored_updates_do_not_affect_buffers(tmp_path: Path) -> None:
    for name in ("fedavg", "fedvarp", "fedstale"):
        options = {"probabilities": "estimated"} if name == "fedstale" else {}
        run(Normalised(), tmp_path / name, strategy={"name": name, **options}, rounds=1)
    means = [saved(tmp_path / name)["norm.running_mean"] for name in ("fedavg", "fedvarp", "fedstale")]
    assert np.array_equal(means[0], means[1])
    assert np.array_equal(means[0], means[2])


def test_only_averaged_buffers_count_as_traffic(tmp_path: Path) -> None:
    buffers, parameters = 12 * 4 * 2 + 8, 4 * (64 * 12 + 12 + 24 + 12 * 10 + 10)
    for mode, each in (("average", parameters + buffers), ("local", parameters), ("frozen", parameters)):
        rows = run(Normalised(buffers=mode), tmp_path / mode, rounds=1).rounds  # type: ignore[arg-type]
        values = dict(zip(rows.metric, rows.value, strict=True))
        assert (values["bytes_down"], values["bytes_up"]) == (3 * each, 3 * each)


def test_same_seed_repeats_and_other_seed_differs(tmp_path: Path) -> None:
    before = torch.get_rng_state()
    first, again = (run(Normalised(), tmp_path / name).summary["params_sha256"] for name in ("one", "two"))
    other = run(Normalised(), tmp_path / "three", seed=4).summary["params_sha256"]
    assert first == again != other
    assert torch.equal(torch.get_rng_state(), before)


@pytest.mark.parametrize("lane", ["auto", 1])
def test_only_trainable_adapter_is_updated_and_sent(lane: Any, tmp_path: Path) -> None:
    found = run(LowRank(), tmp_path / "run", client={**SCENARIO["client"], "lane": lane})
    base = build_model(LowRank(), (64,), 10, 3).state_dict()["base.weight"].numpy()
    assert np.array_equal(saved(tmp_path / "run")["base.weight"], base)
    rows = found.rounds[found.rounds["round"] == 1]
    assert dict(zip(rows.metric, rows.value, strict=True))["bytes_down"] == 3 * 4 * (2 * 64 + 10 * 2)
    assert saved(tmp_path / "run")["up.weight"].any()


class Tied(nn.Module):
    """A module with frozen layers, tied weights, batch norm buffers and a scalar parameter."""

    def __init__(self) -> None:
        super().__init__()
        self.base = nn.Linear(64, 16).requires_grad_(False)
        self.norm = nn.BatchNorm1d(16)
        self.one, self.two, self.last = nn.Linear(16, 16), nn.Linear(16, 16), nn.Linear(16, 10)
        self.two.weight = self.one.weight
        self.scale = nn.Parameter(torch.tensor(1.0))

    def forward(self, x: Tensor) -> Tensor:
        h = self.norm(self.base(x.flatten(1)).relu())
        out: Tensor = self.last(self.two(self.one(h).relu()).relu()) * self.scale
        return out


def test_trained_module_can_be_loaded_from_params_npz(tmp_path: Path) -> None:
    trained = fedsim.run(SCENARIO, model=Tied, out=tmp_path / "run")
    module = Tied()
    module.load_state_dict({name: torch.from_numpy(value) for name, value in saved(trained.folder).items()})
    test = experiment_of(read(SCENARIO, {})).data.test
    assert test is not None
    with torch.no_grad():
        answers = module.eval()(torch.from_numpy(np.array(test.x))).argmax(1).numpy()
    assert (answers == test.y).mean() == pytest.approx(trained.final["test_accuracy"], abs=1e-6)
    save_arrays(saved(trained.folder), tmp_path / "w.safetensors")
    init = {"file": str(tmp_path / "w.safetensors")}
    again = fedsim.run(SCENARIO, model={"name": Tied, "init": init}, out=tmp_path / "again", participation=NOBODY)
    assert trained.final["test_accuracy"] == again.final["test_accuracy"]
    for name, value in saved(again.folder).items():
        assert value.tobytes() == saved(trained.folder)[name].tobytes(), name


def test_verify_accepts_old_run_without_frozen_tensors(tmp_path: Path) -> None:
    trained = fedsim.run(SCENARIO, model=Tied, out=tmp_path / "run", rounds=1)
    arrays = {name: value for name, value in saved(trained.folder).items() if not name.startswith("base")}
    np.savez(trained.folder / "params.npz", **arrays)
    write_summary(
        trained.folder / "summary.json", {**trained.summary, CHECKSUMS_KEY: compute_file_checksums(trained.folder)}
    )
    assert not verify(trained.folder).differences
    np.savez(trained.folder / "params.npz", **arrays | {"scale": arrays["scale"] + 1})
    write_summary(
        trained.folder / "summary.json", {**trained.summary, CHECKSUMS_KEY: compute_file_checksums(trained.folder)}
    )
    assert verify(trained.folder).differences == ("params.npz: scale differs",)


def test_initial_weights_are_loaded_from_file(tmp_path: Path) -> None:
    experiment = experiment_of(read(SCENARIO, {}))
    module = build_model(Normalised(), experiment.data.input_shape, 10, 99)
    with torch.no_grad():
        module.norm.running_mean += 0.5  # type: ignore[operator, union-attr]
    save_file(module.state_dict(), tmp_path / "w.safetensors")
    model = Normalised(init=WeightsFile(file=str(tmp_path / "w.safetensors")))
    made = experiment_of(replace(read(SCENARIO, {}), model=model)).trainer
    named = made.to_state_dict(made.create_initial_model())
    for name, value in module.state_dict().items():
        assert np.array_equal(named[name].reshape(value.shape), value.numpy())
    save_file(
        {
            "norm.bias": torch.zeros(3),
            "more": torch.zeros(1),
            **{k: v for k, v in module.state_dict().items() if k.startswith("last")},
        },
        tmp_path / "w.safetensors",
    )
    with pytest.raises(ScenarioError) as caught:
        experiment_of(replace(read(SCENARIO, {}), model=model))
    text = str(caught.value)
    assert "first.weight" in text
    assert re.search(r"\bmore\b", text)
    assert re.search(r"norm\.bias.*\(3,\).*\(12,\)", text)


def test_builtin_model_starts_from_file_or_module_init(tmp_path: Path) -> None:
    data = experiment_of(read(SCENARIO, {})).data
    module = build_model(Mlp(init="module"), data.input_shape, 10, 3)
    (tmp_path / "w.safetensors").write_bytes(b"nothing")
    scenario = {**SCENARIO, "model": {"name": "mlp", "init": {"file": "w.safetensors"}}}
    (tmp_path / "s.yaml").write_text(json.dumps(scenario))
    with pytest.raises(ScenarioError, match=r"model.init.file.*safetensors"):
        experiment_of(read(tmp_path / "s.yaml", {}))
    save_file(module.state_dict(), tmp_path / "w.safetensors")
    from_file = fedsim.run(tmp_path / "s.yaml", out=tmp_path / "file")
    own = run(Mlp(init="module"), tmp_path / "own")
    assert from_file.summary["params_sha256"] == own.summary["params_sha256"]
    assert from_file.summary["scenario_hash"] != own.summary["scenario_hash"]


def test_gossip_keeps_buffers_and_initializes_clients_separately(tmp_path: Path) -> None:
    strategy = {"name": "gossip", "correction": "variance"}
    shas = {}
    for mode in ("average", "local"):
        found = run(Normalised(buffers=mode), tmp_path / mode, strategy=strategy)  # type: ignore[arg-type]
        shas[mode] = found.summary["params_sha256"]
        arrays = saved(tmp_path / mode)
        assert arrays["nodes"].shape[1] == sum(value.size for name, value in arrays.items() if name != "nodes")
    assert shas["average"] != shas["local"]
    made = experiment_of(replace(read(SCENARIO, {}), model=Normalised())).trainer
    assert not np.array_equal(made.create_initial_model(0), made.create_initial_model(1))
    assert np.array_equal(made.create_initial_model(1), made.create_initial_model(1))


def test_builtin_flower_strategy_averages_buffers(tmp_path: Path) -> None:
    stock = {
        "strategy": {"name": "stock", "flower": "FedAvg"},
        "engine": {"kind": "serial", "nodes": 5},
    }
    run(Normalised(), tmp_path / "stock", **stock)
    run(Normalised(), tmp_path / "own", engine={"kind": "serial", "nodes": 5})
    one, other = saved(tmp_path / "stock"), saved(tmp_path / "own")
    for name in one:
        np.testing.assert_allclose(one[name], other[name], rtol=1e-4, atol=1e-5)


def test_custom_mlp_equals_builtin_mlp(tmp_path: Path) -> None:
    own, shipped = run(Layers(), tmp_path / "own"), run(Mlp(init="module"), tmp_path / "shipped")
    assert own.summary["params_sha256"] == shipped.summary["params_sha256"]


@pytest.mark.parametrize("mode", full_except(["average", "local"], "local"))
def test_two_hosts_equal_serial_with_batch_norm_and_dropout(
    mode: str, tmp_path: Path, two_hosts: dict[str, Any]
) -> None:
    found = [
        run(Normalised(buffers=mode), tmp_path / kind, **options)
        for kind, options in (("serial", {}), ("hosts", {"engine": two_hosts | {"nodes": 2}}))
    ]  # type: ignore[arg-type]
    assert found[0].summary["params_sha256"] == found[1].summary["params_sha256"]
    assert found[0].summary["final"] == found[1].summary["final"]


NET = """
import torch
from torch import nn


class Net(nn.Module):
    def __init__(self, input_shape, num_classes, hidden: int = 8, dropout: float = 0.2):
        super().__init__()
        self.first = nn.Linear(torch.Size(input_shape).numel(), hidden)
        self.norm = nn.BatchNorm1d(hidden)
        self.drop = nn.Dropout(dropout)
        self.out = nn.Linear(hidden, num_classes)

    def forward(self, x):
        return self.out(self.drop(self.norm(self.first(x.flatten(1))).relu()))
"""


@pytest.mark.parametrize("mode", full_except(["average", "local"], "local"))
def test_resumed_custom_model_equals_uninterrupted_run(mode: str, tmp_path: Path) -> None:
    (tmp_path / "net.py").write_text(NET)
    model = {"name": "./net.py:Net", "hidden": 12, "buffers": mode}
    text = json.dumps({**SCENARIO, "model": model, "rounds": 6, "checkpoint": {"every": 2}})
    (tmp_path / "s.yaml").write_text(text)
    whole = fedsim.run(tmp_path / "s.yaml", out=tmp_path / "whole")
    fedsim.run(tmp_path / "s.yaml", out=tmp_path / "parts", rounds=4)
    parts = resume(tmp_path / "parts", rounds=6)
    assert parts.summary["params_sha256"] == whole.summary["params_sha256"]
    assert parts.summary["final"] == whole.summary["final"]


ROOT = Path(__file__).parents[2]


@pytest.mark.slow
@pytest.mark.parametrize("name", full_except(["my_model", "lora_tiny"], "lora_tiny"))
def test_an_example_runs_from_its_own_folder(name: str, tmp_path: Path) -> None:
    folder = shutil.copytree(ROOT / "examples" / name, tmp_path / name)
    found = fedsim.run(folder / "scenario.yaml", out=tmp_path / "run")
    assert found.final["test_accuracy"] > 0.5


def test_manual_example_trains_and_reloads_model(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    page = (ROOT / "docs" / "how-to/custom-model.md").read_text()
    for file, language in (("net.py", "python"), ("scenario.yaml", "yaml")):
        (text,) = re.findall(rf"^```{language}\n(.*?)^```", page, re.DOTALL | re.MULTILINE)
        (tmp_path / file).write_text(text)
    assert fedsim.run(tmp_path / "scenario.yaml", out=tmp_path / "run", rounds=8).final["test_accuracy"] > 0.3
    section = (ROOT / "docs/how-to/predict.md").read_text().partition("## Load the trained model")[2]
    text = re.findall(r"^```py\n(.*?)^```", section, re.DOTALL | re.MULTILINE)[0]
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.delitem(sys.modules, "net", raising=False)
    found: dict[str, Any] = {}
    exec(text.replace("runs/my-model", str(tmp_path / "run")), found)
    assert found["module"].norm.num_batches_tracked > 0


def test_wrong_output_shape_is_reported_with_source_line(tmp_path: Path) -> None:
    (tmp_path / "net.py").write_text(NET.replace("self.out(self.drop", "(self.drop"))
    with pytest.raises(ScenarioError, match=r"net.py:14\b.*\(2, 8\)"):
        fedsim.run({**SCENARIO, "model": {"name": str(tmp_path / "net.py:Net")}}, out=tmp_path / "run")


def test_misspelled_model_name_gets_suggestion() -> None:
    with pytest.raises(ScenarioError, match=r"model\.name: .*'mlp'\?"):
        fedsim.run(SCENARIO, model="mlpp")
