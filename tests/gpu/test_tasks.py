"""Segmentation and survival give the CPU's results on a GPU."""

import pytest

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
