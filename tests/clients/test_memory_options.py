"""`client.accumulate`, `client.precision` and `client.gradient_checkpointing`."""

import numpy as np
import pytest
import torch
from numpy.testing import assert_allclose
from torch import nn

from fedsim.clients.training import Trainer
from fedsim.core import LocalTrainingConfig, ScenarioError
from fedsim.engine.experiment import build_experiment
from fedsim.scenario import from_dict

CLIENTS = np.arange(2)


class Blocks(nn.Module):
    def __init__(self, norm: bool = False, dropout: float = 0.0):
        super().__init__()

        def block():
            middle = nn.BatchNorm1d(64) if norm else nn.Identity()
            return nn.Sequential(nn.Linear(64, 64), middle, nn.Tanh(), nn.Dropout(dropout), nn.Linear(64, 64))

        self.blocks, self.head, self.unused = nn.ModuleList([block(), block()]), nn.Linear(64, 10), nn.Linear(1, 1)

    def forward(self, x):
        x = x.flatten(1)
        for block in self.blocks:
            x = x + block(x)
        return self.head(x)


class Tokens(nn.Module):
    def __init__(self):
        super().__init__()
        self.embedding, self.head = nn.Embedding(7, 4), nn.Linear(4, 7)

    def forward(self, x):
        return self.head(self.embedding(x))


def masked_tokens():
    rng = np.random.default_rng(0)
    x = rng.integers(7, size=(40, 6))
    y = (x + 1) % 7
    return {"x": x, "y": np.where(rng.random((40, 6)) < rng.random((40, 1)), -100, y), "x_test": x, "y_test": y}


def trainer_of(model, data=None, **client) -> Trainer:
    data = data or {"dataset": "digits", "clients": 30}
    return build_experiment(
        from_dict({"name": "memory", "rounds": 1, "data": data, "model": model, "client": client})
    ).trainer


def train(trainer):
    results = [
        lane.select_clients(np.arange(len(lane.clients)))
        for lane in trainer.train_lanes(trainer.create_initial_model(), CLIENTS, 1)
    ]
    assert len(results) == 1
    return results[0]


def custom(name, **options):
    return {"name": f"{__file__}:{name}", **options}


@pytest.mark.parametrize(
    ("model", "data"),
    [
        ({"name": "mlp"}, None),
        (custom("Blocks"), None),
        (custom("Tokens"), {"dataset": f"{__file__}:masked_tokens", "clients": 2}),
    ],
    ids=["built-in", "custom", "masked targets"],
)
def test_accumulated_batches_equal_one_large_batch(model, data):
    common = {"local_epochs": 1, "weight_decay": 0.1, "momentum": 0.5}
    whole = train(trainer_of(model, data, batch_size=15, lane=1, **common))
    trainer, sizes = trainer_of(model, data, batch_size=5, accumulate=3, **common), set()
    trainer.module.register_forward_pre_hook(lambda _, given: sizes.add(len(given[0])))
    parts = train(trainer)
    assert max(sizes) == 5
    assert (parts.steps.tolist(), parts.examples.tolist()) == (whole.steps.tolist(), whole.examples.tolist())
    assert_allclose(parts.deltas, whole.deltas, atol=3e-7)
    assert_allclose(parts.losses, whole.losses, rtol=1e-6)


def test_steps_count_accumulated_batches_once():
    assert LocalTrainingConfig(batch_size=4, accumulate=2).count_steps(np.array([8, 9])).tolist() == [1, 2]


def test_bfloat16_equals_a_plain_autocast_loop():
    options = {"local_steps": 2, "batch_size": 64, "lr": 0.5}  # One batch holds all examples of a client.
    scenario = {"name": "memory", "rounds": 1, "data": {"dataset": "digits", "clients": 30}, "model": custom("Blocks")}
    experiment = build_experiment(from_dict(scenario | {"client": options | {"precision": "bfloat16"}}))
    trainer, module = experiment.trainer, Blocks()
    start = trainer.create_initial_model()
    nn.utils.vector_to_parameters(torch.tensor(start), module.parameters())
    x, y = trainer._read_examples(0, np.arange(trainer._counts[0]))
    for _ in range(2):
        with torch.autocast("cpu", dtype=torch.bfloat16):
            output = module(x)
        module.zero_grad()
        nn.functional.cross_entropy(output.float(), y).backward()
        with torch.no_grad():
            for weight in module.parameters():
                weight -= 0.5 * (0 if weight.grad is None else weight.grad)
    expected = nn.utils.parameters_to_vector(module.parameters()).detach().numpy() - start
    assert_allclose(train(trainer).deltas[0], expected, atol=1e-6)
    assert np.abs(train(trainer_of(custom("Blocks"), **options, lane=1)).deltas[0] - expected).max() > 1e-4


def count_saved_bytes(trainer):
    saved, parameters = {}, {value.data_ptr() for value in trainer.module.parameters()}

    def pack(tensor):
        saved[tensor.data_ptr()] = tensor
        return tensor

    with torch.autograd.graph.saved_tensors_hooks(pack, lambda tensor: tensor):
        trainer.module(torch.ones(32, 64))
    return sum(tensor.nbytes for address, tensor in saved.items() if address not in parameters)


@pytest.mark.slow
def test_checkpointing_saves_activations_and_changes_no_result():
    model = custom("Blocks", norm=True, dropout=0.2)
    plain, lean = trainer_of(model, local_steps=3), trainer_of(model, local_steps=3, gradient_checkpointing=True)
    expected, found = train(plain), train(lean)
    assert np.array_equal(found.deltas, expected.deltas)
    assert np.array_equal(found.buffers, expected.buffers)
    assert count_saved_bytes(lean) < count_saved_bytes(plain) / 3


def test_checkpointing_needs_blocks():
    with pytest.raises(ScenarioError, match=r"client\.gradient_checkpointing"):
        trainer_of(
            custom("Tokens"), {"dataset": f"{__file__}:masked_tokens", "clients": 2}, gradient_checkpointing=True
        )


@pytest.mark.parametrize(
    ("key", "value"), [("precision", "bfloat16"), ("accumulate", 2), ("gradient_checkpointing", True)]
)
def test_the_options_are_rejected_where_they_have_no_effect(key, value):
    with pytest.raises(ScenarioError, match=rf"client\.{key}"):
        trainer_of({"name": "mlp"}, work="zeroth_order", **{key: value})
    with pytest.raises(ScenarioError, match=rf"client\.{key}"):
        trainer_of({"name": "point", "init": [0.0]}, {"dataset": "quadratic", "centers": [[0.0]]}, **{key: value})
