"""Tiny data, models and runs for the tests of tasks."""

from functools import reduce

import numpy as np
import pytest
from torch import nn

import fedsim
from fedsim.core import ScenarioError
from fedsim.engine.experiment import build_experiment
from fedsim.scenario import from_dict
from fedsim.task import LearningTask
from fedsim.task.scoring import Scorer

IMAGES = np.random.default_rng(0).normal(size=(60, 3, 8, 8)).astype("f")
ROWS = np.random.default_rng(1).normal(size=(200, 5)).astype("f")


class Pixels(nn.Module):
    def __init__(self, input_shape, num_classes, channels: int = 0, last: bool = False):
        super().__init__()
        self.layer = (nn.Conv2d if len(input_shape) == 3 else nn.Conv3d)(input_shape[0], channels or num_classes, 1)
        self.last = last

    def forward(self, x):
        return self.layer(x).movedim(1, -1 if self.last else 1)


def make_scenario(x, y, **keys):
    """A double underscore in a key stands for a dot."""
    scenario = {
        "name": "trial",
        "rounds": 3,
        "engine": {"kind": "serial"},
        "data": {"dataset": (x, y), "clients": 2},
        "model": {"name": Pixels if x.ndim > 3 else "linear"},
        "client": {"local_steps": 10, "batch_size": 8, "lr": 2.0},
    }
    for key, value in keys.items():
        section, _, name = key.partition("__")
        scenario[section] = scenario.get(section, {}) | {name: value} if name else value
    return scenario


def build(x, y, **keys):
    return build_experiment(from_dict(make_scenario(x, y, **keys)))


def train(out, x, y, **keys):
    return fedsim.run(make_scenario(x, y, **keys), out=out / "run", overwrite=True)


def find_warnings(x, y, **keys):
    return dict(build(x, y, **keys).task_choice.find_warnings())


def find_refusal(x, y, **keys):
    with pytest.raises(ScenarioError) as caught:
        build(x, y, **keys)
    return str(caught.value)


def adapt(loss, targets):
    return LearningTask(loss=loss).fill_defaults(targets).loss


def score(metric, loss, targets, output, y):
    """Return a metric's value, which must be the same for all batch sizes."""
    scorer, values = Scorer(adapt(loss, targets), targets), set()
    for size in (1, 4, len(y)):
        parts = [scorer.measure([metric], *batch)[0] for batch in zip(output.split(size), y.split(size), strict=True)]
        values.add(metric.value(reduce(metric.add, parts)))
    (value,) = values
    return value
