"""Ask the server's module for more than its logits."""

import numpy as np
import pytest
import torch
from torch import nn

from fedsim.engine.experiment import build_experiment
from fedsim.scenario import from_dict

X = torch.ones(4, 5)
NUMBERS = {"dataset": "synthetic", "clients": 2, "dimension": 5, "classes": 3}


def tokens():
    ids = np.random.default_rng(0).integers(1, 9, (40, 5))
    return {"input_ids": ids, "attention_mask": np.ones_like(ids)}, ids[:, 0] % 3


class Net(nn.Module):
    def __init__(self, form: str = "tensor"):
        super().__init__()
        self.body, self.head, self.form = nn.Linear(5, 7), nn.Linear(7, 3), form

    def forward(self, input_ids, attention_mask=None, form=None):
        features = self.body(input_ids.float())
        logits = self.head(features)
        forms = {"tensor": logits, "tuple": (logits, features), "mapping": {0: logits, 1: features}}
        forms["auxiliary"] = forms["tuple" if self.training else "tensor"]
        return forms[form or self.form]


def create_module(data=NUMBERS, **options):
    model = {"name": f"{__name__}:Net", **options}
    experiment = build_experiment(from_dict({"name": "outputs", "rounds": 1, "data": data, "model": model}))
    return experiment.create_server_context(0, experiment.trainer.create_initial_model()).create_module()


@pytest.mark.parametrize("form", ["tuple", "mapping"])
def test_features_that_an_argument_or_an_attribute_asks_for_are_returned(form):
    named, plain = create_module({"dataset": f"{__name__}:tokens", "clients": 2}), create_module()
    assert named(input_ids=X, form=form)[1].shape == plain(X, form=form)[1].shape == (4, 7)
    named.form = plain.form = form
    assert named(input_ids=X)[1].shape == plain(X)[1].shape == plain.train()(X)[1].shape == (4, 7)


@pytest.mark.parametrize("form", ["tuple", "auxiliary"])
def test_a_model_that_returns_more_unasked_gives_its_logits(form):
    module = create_module(form=form)
    assert module(X).shape == module.train()(X).shape == (4, 3)
