"""Programs and stored runs of release 0.4 whose targets look like maps, or whose names a later release took."""

import math
from dataclasses import dataclass

import numpy as np
import pytest
import torch
from torch import nn

import fedsim
from fedsim.clients.augment import TrainingImageAugmenter
from fedsim.clients.kernels.data_loading import create_example_source, load_client_examples
from fedsim.core import ClientSetup, ScenarioError
from fedsim.core.config.saved_scenarios import loading_saved_scenario
from fedsim.participation.selector import Selector
from fedsim.scenario import from_dict
from fedsim.scenario.numerical_fixes import describe_numerical_fixes
from tests.task.helpers import IMAGES, ROWS, build, find_warnings, make_scenario, train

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


class Channels(nn.Module):
    def __init__(self, input_shape, num_outputs):
        super().__init__()
        self.layer = nn.Conv2d(input_shape[0], num_outputs, 1)

    def forward(self, x):
        return self.layer(x).mean(1)


@pytest.mark.parametrize("y", [IMAGES[:, 0], IMAGES[:, 0] > 0])
def test_a_model_sized_by_num_outputs_gets_the_reading_that_fits(y):
    assert build(IMAGES, y, model__name=Decoder).trainer.layout.size == 193 * 64
    assert build(IMAGES, y).trainer.layout.size == 4


def test_a_stored_run_keeps_its_outputs_if_both_readings_fit():
    assert build(IMAGES, IMAGES[:, 0], model__name=Channels).trainer.layout.size == 4
    with loading_saved_scenario(first_format=3):
        assert build(IMAGES, IMAGES[:, 0], model__name=Channels).trainer.layout.size == 4 * 64


def read_targets(experiment):
    source = create_example_source(experiment.data, torch.device("cpu"))
    augmenter = TrainingImageAugmenter(experiment.scenario.client.augment, 0, 1)
    return np.r_[load_client_examples(source, 0, np.arange(8), 1, 0, augmenter)[1], experiment.data.test.y]


@pytest.mark.parametrize("validation", [None, 0.2])
def test_a_key_keeps_a_matrix_in_place(validation):
    keys = LINEAR | {"client__augment": ["flip"], "data__partition": TURNED, "validation": validation}
    assert not (read_targets(build(IMAGES, POSES, **keys)) == POSE).all()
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
    assert "task.move_targets" in find_warnings(IMAGES, POSES, **flips)["client.augment"]
    assert not find_warnings(IMAGES, POSES, task__move_targets=True, **flips)
    assert "client.augment" in build(IMAGES, IMAGES[:, 0], **flips).task_choice.describe()
    with pytest.raises(ScenarioError, match=r"task\.move_targets"):
        build(IMAGES, ROWS[:60], task__move_targets=True, **flips)


def test_a_matrix_that_cannot_be_cropped_stays_in_place():
    crops = LINEAR | {"client__augment": ["crop", "flip"]}
    experiment = build(IMAGES, POSES, **crops)
    assert (read_targets(experiment) == POSE).all()
    assert "client.augment" in dict(experiment.task_choice.find_warnings())
    with pytest.raises(ScenarioError, match=r"client\.augment"):
        build(IMAGES, POSES, task__move_targets=True, **crops)


def test_a_stored_run_keeps_its_targets_in_place_and_is_flagged():
    keys = LINEAR | {"client__augment": ["flip"], "data__partition": TURNED}
    with loading_saved_scenario(first_format=3):
        assert (read_targets(build(IMAGES, POSES, **keys)) == POSE).all()
    scenario = from_dict(make_scenario(IMAGES, POSES, **keys))
    assert describe_numerical_fixes(scenario, 3)
    assert not describe_numerical_fixes(scenario, 4)


@dataclass(frozen=True, kw_only=True)
class OwnCheck(Selector):
    def check_setup(self, setup):
        raise ScenarioError("too small")

    def select(self, state, round):
        return round.available[: self.size]


@dataclass(frozen=True, kw_only=True)
class HookCheck(OwnCheck):
    def check_setup(self, setup: ClientSetup):
        raise ScenarioError("too small")


def test_a_selector_keeps_its_own_check_setup(tmp_path):
    def run(selector):
        return train(
            tmp_path, ROWS, ROWS.argmax(1), participation={"kind": "full", "select": {"how": selector, "size": 1}}
        )

    assert run(OwnCheck).status == "completed"
    with pytest.raises(ScenarioError, match="too small"):
        run(HookCheck)


def scaled_loss(output, y, couples_examples: float = 1.0):
    return couples_examples * nn.functional.cross_entropy(output, y, reduction="none")


@dataclass
class FlaggedLoss:
    couples_examples: bool = True

    def __call__(self, output, y):
        return scaled_loss(output, y, 2.0 * self.couples_examples)


def test_a_loss_keeps_its_own_couples_examples(tmp_path):
    # A loss that couples examples would reject `accumulate`.
    losses = {"kind": scaled_loss, "couples_examples": 2}, FlaggedLoss, scaled_loss
    runs = [
        train(tmp_path / str(k), ROWS, ROWS.argmax(1), task__loss=loss, client__accumulate=2)
        for k, loss in enumerate(losses)
    ]
    doubled, flagged, plain = (run.summary["params_sha256"] for run in runs)
    assert doubled == flagged != plain
    assert "couples_examples: 2" in (runs[0].folder / "scenario.yaml").read_text()


def test_an_unknown_label_of_a_comparison_has_no_series(tmp_path, quick_studies):
    scenario = make_scenario(ROWS, ROWS.argmax(1), rounds=1)
    comparison = fedsim.compare(scenario, ["fedavg", "mifa"], seeds=1, out=tmp_path)
    assert len(comparison.series("test_loss", comparison.baseline)) == 1
    assert comparison.series("test_loss", "other") == []
