"""The features of a frozen backbone are computed once where that is safe, and results do not depend on the cache."""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn import functional

import fedsim
from fedsim.api import read
from fedsim.clients import feature_cache
from fedsim.clients.training import Trainer
from fedsim.core import ClientHooks
from fedsim.engine.experiment import build_experiment
from fedsim.models.modules.frozen_backbone import find_frozen_backbone
from tests.engine.scattering import scattering_clients
from tests.models.pretrained import save_model, write_table

pytestmark = pytest.mark.slow

CACHED = "cached features"
TRIAL = torch.rand((4, 1, 8, 8), generator=torch.Generator().manual_seed(0))


def create_backbone(*extra):
    layers = nn.Conv2d(1, 4, 3), *extra, nn.ReLU(), nn.Conv2d(4, 6, 3), nn.AvgPool2d(2), nn.Flatten()
    return nn.Sequential(*layers).requires_grad_(False)


class Plain(nn.Module):
    def __init__(self):
        super().__init__()
        self.backbone, self.head = create_backbone(), nn.Linear(24, 3)

    def forward(self, x):
        return self.head(self.backbone(x))


class Functional(nn.Module):
    """The head has two layers, dropout and batch normalization."""

    def __init__(self):
        super().__init__()
        self.last, self.hidden, self.norm = nn.Linear(5, 3), nn.Linear(36, 5, bias=False), nn.BatchNorm1d(5)
        self.conv = nn.Conv2d(1, 4, 3).requires_grad_(False)

    def forward(self, x):
        x = functional.max_pool2d(functional.relu(self.conv(x)), 2)
        x = functional.dropout(x.view(x.size(0), -1), 0.3, self.training)
        return self.last(self.norm(self.hidden(x)).relu_())


class LastBlock(nn.Module):
    def __init__(self):
        super().__init__()
        self.backbone = nn.Sequential(nn.Conv2d(1, 8, 3), nn.Conv2d(8, 2, 3)).requires_grad_(False)
        self.block, self.head = nn.Conv2d(2, 2, 3, padding=1), nn.Linear(32, 3)

    def forward(self, x):
        x = self.backbone(x)
        return self.head((x + self.block(x)).flatten(1))


class Untraceable(Plain):
    def forward(self, x):
        return super().forward(x / 255 if x.max() > 100 else x)


class TrainsNorm(Plain):
    def __init__(self):
        super().__init__()
        self.backbone = create_backbone(nn.BatchNorm2d(4))
        self.backbone[1].running_var.fill_(0.7)


class FixesNorm(TrainsNorm):
    def forward(self, x):
        self.backbone.eval()
        return super().forward(x).log_softmax(1)


class Drops(Plain):
    def __init__(self):
        super().__init__()
        self.backbone = create_backbone(nn.Dropout())


class MixesExamples(Plain):
    def forward(self, x):
        return super().forward(x - x.mean(0))


class ScalesByBatch(Plain):
    def forward(self, x):
        return super().forward(x / x.max())


class Prompted(Plain):
    def __init__(self):
        super().__init__()
        self.prompt = nn.Parameter(torch.zeros(8, 8))

    def forward(self, x):
        return super().forward(x + self.prompt)


class ClipGradient(torch.autograd.Function):
    @staticmethod
    def forward(_, x):
        return x.clone()

    @staticmethod
    def backward(_, gradient):
        return gradient.clamp(-100, 100)


class OwnBackward(Plain):
    def forward(self, x):
        return ClipGradient.apply(super().forward(x))


class ReadsWeights(Plain):
    def forward(self, x):
        return super().forward(x) / sum(weight.norm() for weight in self.head.parameters())


class FlipLabels(ClientHooks):
    def adjust_batch(self, step, x, y):
        return x, 2 - y


class Images(torch.utils.data.Dataset):
    def __init__(self, noisy):
        self.noisy, self.targets = noisy, np.arange(40) % 3

    def __len__(self):
        return 40

    def __getitem__(self, index):
        x = TRIAL[index % 4] * index
        return x + torch.rand(1) if index in self.noisy else x, self.targets[index]


@pytest.fixture
def scenario(tmp_path):
    x, y = np.random.default_rng(0).random((70, 1, 8, 8), np.float32), np.arange(70) % 3
    np.savez(tmp_path / "data.npz", x=x[:56], y=y[:56], x_test=x[56:], y_test=y[56:])
    return {
        "name": "frozen",
        "rounds": 3,
        "data": {"dataset": "npz", "path": str(tmp_path / "data.npz"), "clients": 4, "partition": {"kind": "iid"}},
        "client": {"local_epochs": 2, "batch_size": 5, "lr": 0.05, "momentum": 0.5},
        "participation": {"kind": "uniform", "size": 3},
        "strategy": {"name": "fedavg"},
        "evaluate": {"every": 1, "clients": "all"},
        "engine": {"kind": "serial"},
    }


def build(scenario, model, **changes):
    return build_experiment(read(scenario, {"model": model, **changes}))


def train(trainer, clients=(0, 1, 2, 3), start=None):
    start = trainer.create_initial_model() if start is None else start
    return trainer.train(start, np.array(clients), 1).deltas.copy()


def without_cache(experiment):
    scenario = experiment.scenario
    work = replace(scenario.client, lane=1)
    return Trainer(scenario.model, work, experiment.data, scenario.seed)


@pytest.mark.parametrize("model", [Plain, Functional, LastBlock, Untraceable, FixesNorm])
def test_training_on_features_equals_the_plain_loop(scenario, model):
    experiment = build(scenario, model)
    assert CACHED in experiment.trainer.describe()
    # Loading a model puts all layers into training mode.
    experiment.trainer.to_state_dict(experiment.trainer.create_initial_model())
    np.testing.assert_allclose(train(experiment.trainer), train(without_cache(experiment)), atol=2e-5)


@pytest.mark.parametrize("model", [TrainsNorm, Drops, MixesExamples, Prompted, OwnBackward, ReadsWeights])
def test_a_model_that_needs_its_inputs_is_not_split(model):
    assert find_frozen_backbone(model(), TRIAL) is None


def test_examples_that_look_alike_do_not_hide_a_function_of_the_batch():
    assert find_frozen_backbone(ScalesByBatch(), TRIAL / TRIAL.amax((1, 2, 3), keepdim=True)) is None


@pytest.mark.parametrize(
    "changes",
    [
        {"client.augment": ["flip"]},
        {"client.hooks": [FlipLabels]},
        {"attack": {"kind": "label_flip", "clients": [0]}},
        {"client.lane": 1},
        {"client.local_epochs": None, "client.local_steps": 1, "client.batch_size": 1},
        {"model.lora": {"rank": 1, "targets": ["head"]}},
    ],
    ids=lambda changes: next(iter(changes)),
)
def test_settings_that_turn_the_cache_off(scenario, changes):
    assert CACHED not in build(scenario, Plain, **changes).trainer.describe()


def test_results_depend_neither_on_the_order_nor_on_the_budget(scenario, monkeypatch):
    together = train(build(scenario, Plain).trainer)
    monkeypatch.setattr(feature_cache, "BASE_BYTES", 0)
    small = build(scenario, Plain).trainer
    for client in 3, 1, 0, 3, 2, 1:
        assert np.array_equal(train(small, [client])[0], together[client])
    cache = small.features.cache
    assert 0 < cache.nbytes <= cache.budget < 4 * 14 * small.features.bytes_per_example


def test_changed_buffers_of_the_backbone_take_effect(scenario):
    experiment = build(scenario, FixesNorm)
    start = experiment.trainer.create_initial_model()
    loss = experiment.evaluator.evaluate(start)["loss"]
    train(experiment.trainer)
    start[experiment.trainer.layout.size :] += 0.5
    expected = train(without_cache(experiment), start=start)
    np.testing.assert_allclose(train(experiment.trainer, start=start), expected, atol=2e-5)
    assert abs(experiment.evaluator.evaluate(start)["loss"] - loss) > 1e-4


@pytest.mark.parametrize(("noisy", "is_cached"), [((), True), ((17,), True), (range(40), False)])
def test_a_lazy_dataset_keeps_its_random_transforms(scenario, noisy, is_cached):
    def load():
        return Images(noisy), Images(())

    data = {"dataset": load, "lazy": True, "clients": 4, "partition": {"kind": "iid"}}
    experiment = build(scenario, Plain, data=data, **{"client.lr": 0.001})
    assert (CACHED in experiment.trainer.describe()) == is_cached
    np.testing.assert_allclose(train(experiment.trainer), train(without_cache(experiment)), atol=1e-6)


@pytest.mark.parametrize("model", [Plain, FixesNorm])
def test_a_run_computes_features_once(scenario, model, tmp_path, monkeypatch):
    calls, after_round = [], []
    convolve = nn.Conv2d.forward
    monkeypatch.setattr(nn.Conv2d, "forward", lambda *arguments: calls.append(1) or convolve(*arguments))
    options = {"model": model, "participation.size": 4}
    run = fedsim.run(scenario, out=tmp_path / "a", callbacks=lambda *_: after_round.append(len(calls)), **options)
    assert CACHED in run.summary["engine"]["training"]
    assert after_round[0] < after_round[1] == after_round[-1]
    monkeypatch.setattr(feature_cache, "find_frozen_backbone", lambda *_: None)
    assert run.final == pytest.approx(fedsim.run(scenario, out=tmp_path / "b", **options).final, abs=1e-5)


@pytest.mark.full
def test_hosts_and_a_resumed_run_give_the_same_bits(scenario, quick_hosts, tmp_path):
    engine = {"kind": "processes", "hosts": 2, "nodes": 4}
    serial = fedsim.run(scenario, model=Functional, out=tmp_path / "serial", engine__nodes=4).summary
    with scattering_clients():
        fedsim.run(scenario, model=Functional, out=tmp_path / "hosts", engine=engine, rounds=2)
    resumed = fedsim.resume(tmp_path / "hosts", rounds=3).summary
    assert (resumed["final"], resumed["params_sha256"]) == (serial["final"], serial["params_sha256"])


@pytest.mark.full
@pytest.mark.parametrize("kind", ["vit", "resnet", "bert", "gpt2", "llama"])
def test_the_head_of_a_hugging_face_model_trains_on_features(scenario, kind, tmp_path):
    model = {"name": "huggingface", "path": save_model(kind, tmp_path / kind), "head": "image_classification"}
    if kind not in ("vit", "resnet"):
        write_table(tmp_path / "texts.jsonl", 60, 0)
        columns = {"dataset": "table", "path": str(tmp_path / "texts.jsonl"), "text": "review", "label": "stars"}
        scenario["data"] |= columns
        model["head"] = "sequence_classification"
    experiment = build(scenario, model | {"train": "head", "buffers": "frozen"})
    assert CACHED in experiment.trainer.describe()
    # Llama is in bfloat16.
    tolerance = 2e-3 if kind == "llama" else 2e-5
    np.testing.assert_allclose(train(experiment.trainer), train(without_cache(experiment)), atol=tolerance)
