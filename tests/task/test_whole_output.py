"""A custom loss can train on all outputs of a model, and a run names the parameters that no loss reaches."""

import logging
from copy import deepcopy

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy

from fedsim.core import FedsimError, ScenarioError
from fedsim.engine.experiment.warnings import log_warnings
from tests.engine.matrix import full_except
from tests.task.helpers import IMAGES, ROWS, build, train
from tests.task.test_pytorch_losses import LABELS, assert_equals_plain_loop


class TwoHeads(nn.Module):
    def __init__(self, input_shape, as_dict: bool = False, frozen: str = ""):
        super().__init__()
        first = nn.Linear(5, 144) if len(input_shape) == 1 else nn.Conv2d(3, 4, 3)
        self.body = nn.Sequential(first, nn.ReLU(), nn.Flatten())
        self.main, self.side = nn.Linear(144, 4), nn.Linear(144, 4)
        self.as_dict = as_dict
        if frozen:
            getattr(self, frozen).requires_grad_(False)

    def forward(self, x):
        features = self.body(x)
        if self.as_dict:
            return {"logits": self.main(features), "side": self.side(features)}
        return (self.main(features), self.side(features)) if self.training else self.main(features)


def both(output, y):
    if isinstance(output, torch.Tensor):
        return cross_entropy(output, y, reduction="none")
    main, side = output.values() if isinstance(output, dict) else output
    return cross_entropy(main, y, reduction="none") + 0.4 * cross_entropy(side, y, reduction="none")


both.takes_whole_output = True
TUPLE = {"name": TwoHeads, "logits": 0}
DICT = {"name": TwoHeads, "as_dict": True}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("x", "model", "client"),
    [
        (ROWS, TUPLE, {}),
        (ROWS, TUPLE, {"lane": 2}),
        (ROWS, DICT, {"lane": 1}),
        (ROWS, DICT, {"accumulate": 2, "gradient_checkpointing": True}),
        (IMAGES, TUPLE, {}),
        (IMAGES, DICT, {}),
    ],
)
def test_both_heads_train_as_in_a_plain_loop(x, model, client):
    client = {"local_epochs": 1, "batch_size": 7, "lr": 0.1} | client
    experiment = build(x[:46], LABELS[:46], model=model, client=client, task={"loss": both})
    assert_equals_plain_loop(experiment, lambda output, y: both(output, y).mean())


@pytest.mark.slow
@pytest.mark.parametrize(
    "keys",
    full_except(
        [
            {},
            {"client__precision": "bfloat16"},
            {"client__sam_rho": 0.05},
            {"model": DICT | {"frozen": "body"}},
            {"strategy": "scaffold"},
            {"privacy": {"kind": "dp_sgd", "clip": 1.0, "noise": 0.0}},
        ],
        0,
        1,
        3,
    ),
)
def test_a_run_trains_the_second_head_and_scores_the_logits(keys, tmp_path, caplog):
    keys = {"model": TUPLE, "task": {"loss": both}, "client__lr": 0.1, "rounds": 1} | keys
    experiment = build(ROWS, LABELS, **keys)
    start = deepcopy(experiment.trainer.module)
    run = train(tmp_path, ROWS, LABELS, **keys)
    module = run.load_model().eval()
    assert not torch.allclose(module.side.bias, start.side.bias, atol=1e-4)
    test = experiment.data.test
    hits = module.main(module.body(torch.tensor(test.x))).argmax(1).numpy() == test.y
    assert run.final["test_accuracy"] == pytest.approx(hits.mean())
    assert "no gradient" not in caplog.text


@pytest.mark.parametrize(
    ("keys", "words"),
    [
        ({"model": {"name": TwoHeads}, "task": {}}, r"model\.logits.*takes_whole_output.*client\.work"),
        ({"client__kernel": "native"}, "client.kernel.*whole output"),
        ({"strategy": "fedlc"}, "task.loss.*whole output"),
    ],
)
def test_what_would_drop_an_output_is_refused(keys, words, tmp_path):
    with pytest.raises(ScenarioError, match=words):
        train(tmp_path, ROWS, LABELS, **{"model": TUPLE, "task": {"loss": both}} | keys)


def test_a_loss_cannot_also_couple_the_examples():
    def coupled(output, y):
        return both(output, y)

    coupled.takes_whole_output = coupled.couples_examples = True
    with pytest.raises(FedsimError, match="couples_examples"):
        build(ROWS, LABELS, model=TUPLE, task={"loss": coupled})


class Routed(nn.Module):
    """Only a few examples reach the layer `rare`."""

    def __init__(self):
        super().__init__()
        self.usual, self.rare = nn.Linear(5, 4), nn.Linear(5, 4)

    def forward(self, x):
        is_rare = x[:, :1] > 1.8
        return torch.where(is_rare, self.rare(x), self.usual(x)) if is_rare.any() else self.usual(x)


@pytest.mark.parametrize(
    ("keys", "is_named"),
    [
        ({"model": TUPLE}, True),
        ({"model": DICT, "strategy": "moon"}, True),
        ({"model": TUPLE | {"frozen": "side"}}, False),
        ({"model": TUPLE, "task": {"loss": both}, "personal": {"method": "fedbabu"}}, False),
        ({"model": {"name": Routed}}, False),
    ],
)
def test_parameters_without_a_gradient_are_named_once(keys, is_named, caplog):
    experiment = build(ROWS, LABELS, **keys)
    state = torch.get_rng_state()
    with caplog.at_level(logging.WARNING, "fedsim"):
        log_warnings(experiment)
    assert caplog.text.count("no gradient") == caplog.text.count(": side.weight, side.bias;") == is_named
    assert torch.equal(state, torch.get_rng_state())
    assert np.all([weight.grad is None for weight in experiment.trainer.module.parameters()])
