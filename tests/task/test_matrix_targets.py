"""Targets that look like maps of the image, but may be matrices of another meaning."""

import math

import numpy as np
import pytest
import torch
from torch import nn

from fedsim.clients.augment import TrainingImageAugmenter
from fedsim.clients.kernels.data_loading import create_example_source, load_client_examples
from fedsim.core import ScenarioError
from tests.task.helpers import IMAGES, ROWS, build, find_refusal, find_warnings

pytestmark = pytest.mark.slow

POSE = np.arange(16, dtype="f").reshape(4, 4) + 0.5
POSES = np.tile(POSE, (60, 1, 1))
LINEAR = {"model__name": "linear"}
TURNED = {"kind": "rotation", "angles": [90, 180]}


class Decoder(nn.Module):
    def __init__(self, input_shape, num_outputs):
        super().__init__()
        self.side = math.isqrt(num_outputs)
        self.layer = nn.Linear(math.prod(input_shape), num_outputs)

    def forward(self, x):
        return self.layer(x.flatten(1)).view(len(x), self.side, self.side)


@pytest.mark.parametrize("y", [IMAGES[:, 0], IMAGES[:, 0] > 0])
def test_a_model_sized_by_num_outputs_gets_the_reading_that_fits(y):
    assert build(IMAGES, y, model__name=Decoder).trainer.layout.size == 193 * 64
    assert build(IMAGES, y).trainer.layout.size == 4


def read_targets(experiment):
    source = create_example_source(experiment.data, torch.device("cpu"))
    augmenter = TrainingImageAugmenter(experiment.scenario.client.augment, 0, 1)
    return np.r_[load_client_examples(source, 0, np.arange(8), 1, 0, augmenter)[1], experiment.data.test.y]


@pytest.mark.parametrize("validation", [None, 0.2])
def test_a_key_keeps_a_matrix_in_place(validation):
    keys = LINEAR | {"client__augment": ["flip"], "data__partition": TURNED, "validation": validation}
    assert not (read_targets(build(IMAGES, POSES, task__move_targets=True, **keys)) == POSE).all()
    experiment = build(IMAGES, POSES, task__move_targets=False, **keys)
    assert (read_targets(experiment) == POSE).all()
    assert not dict(experiment.task_choice.find_warnings())


def test_the_key_also_holds_for_custom_client_data():
    class Poses:
        num_clients, num_classes, input_shape, target_shape, nbytes = 1, 0, (3, 8, 8), (4, 4), 0
        num_examples, test = np.array([60]), (IMAGES, POSES)

        def rows(self, clients, positions):
            return IMAGES[positions], POSES[positions]

        def label_counts(self, clients=None):
            return np.zeros((1, 0), int)

    keys = LINEAR | {"data": {"dataset": lambda: Poses()}, "client__augment": ["flip"]}
    assert (read_targets(build(IMAGES, POSES, task__move_targets=False, **keys)) == POSE).all()


def test_a_run_says_whether_it_moves_the_targets():
    flips = LINEAR | {"client__augment": ["flip"]}
    assert "task.move_targets" in find_refusal(IMAGES, POSES, **flips)
    assert not find_warnings(IMAGES, POSES, task__move_targets=True, **flips)
    assert "client.augment" in build(IMAGES, IMAGES[:, 0], **flips).task_choice.describe()
    with pytest.raises(ScenarioError, match=r"task\.move_targets"):
        build(IMAGES, ROWS[:60], task__move_targets=True, **flips)


def test_a_matrix_that_cannot_be_cropped_stays_in_place():
    crops = LINEAR | {"client__augment": ["crop", "flip"]}
    experiment = build(IMAGES, POSES, task__move_targets=False, **crops)
    assert (read_targets(experiment) == POSE).all()
    assert "task.move_targets" in find_refusal(IMAGES, POSES, **crops)
    with pytest.raises(ScenarioError, match=r"client\.augment"):
        build(IMAGES, POSES, task__move_targets=True, **crops)
