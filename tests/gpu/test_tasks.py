"""Segmentation and survival give the CPU's results on a GPU."""

import pytest
import torch

from tests.gpu.scenarios import run
from tests.task.helpers import IMAGES, ROWS, make_scenario
from tests.task.test_survival import TARGETS

pytestmark = [pytest.mark.gpu, pytest.mark.full]


@pytest.mark.parametrize(
    ("x", "y", "loss"),
    [
        (IMAGES, IMAGES.argmax(1), "cross_entropy"),
        (IMAGES, IMAGES.argmax(1), "dice"),
        (IMAGES, IMAGES > 0, "bce"),
        (ROWS, TARGETS, "cox"),
        (ROWS, ROWS.argmax(1), {"kind": "cross_entropy", "class_weights": "balanced", "label_smoothing": 0.1}),
        (IMAGES, IMAGES.argmax(1), {"kind": "torch.nn:CrossEntropyLoss", "weight": [1, 2, 5]}),
        (ROWS, ROWS.argmax(1), {"kind": "torch.nn:MultiMarginLoss", "weight": [1, 2, 3, 4, 5]}),
        (ROWS, ROWS > 0, {"kind": "bce", "pos_weight": [1, 2, 3, 4, 5]}),
    ],
)
def test_a_gpu_run_equals_the_cpu_run(x, y, loss):
    scenario = make_scenario(
        x, y, rounds=1, task__loss=loss, client__lr=0.1, client__augment=["crop", "flip"] * (x.ndim > 2)
    )
    assert run(scenario, "cuda")["final"] == pytest.approx(run(scenario, "cpu")["final"], abs=5e-3)


class Weighted:
    def __init__(self, weight):
        self.weight = weight

    def __call__(self, output, y):
        return torch.nn.functional.cross_entropy(output, y, self.weight, reduction="none")


@pytest.mark.parametrize("loss", [Weighted, torch.nn.CrossEntropyLoss])
def test_a_model_and_a_loss_may_already_be_on_the_gpu(loss):
    net = torch.nn.Linear(5, 5)
    weight = torch.arange(1.0, 6.0)
    scenario = make_scenario(ROWS, ROWS.argmax(1), rounds=1, client__lr=0.1)
    expected = run(scenario, model=net, task__loss=loss(weight))
    found = run(scenario, model=net.cuda(), task__loss=loss(weight.cuda()))
    assert found["params_sha256"] == expected["params_sha256"]
    assert net.weight.is_cuda
