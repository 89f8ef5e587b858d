"""`task.ignore_index` must leave something to learn."""

import numpy as np
import pytest

import fedsim
from fedsim.core import ScenarioError


def run(values, shape, tmp_path):
    random = np.random.default_rng(0)
    np.savez(tmp_path / "d.npz", x=random.random((60, 1, 4, 4), "f"), y=random.choice(values, (60, *shape)))
    data = {"dataset": "npz", "path": str(tmp_path / "d.npz"), "clients": 2}
    scenario = {"name": "ignored", "rounds": 1, "data": data, "model": {"name": "linear"}}
    fedsim.run(scenario, task={"ignore_index": 255}, out=tmp_path / "out")


def test_masks_of_one_class_are_rejected(tmp_path):
    with pytest.raises(ScenarioError, match=r"task\.ignore_index"):
        run((0, 255), (4, 4), tmp_path)
    run((0, 1, 255), (4, 4), tmp_path)


def test_labels_of_one_class_are_rejected(tmp_path):
    with pytest.raises(ScenarioError, match=r"task\.ignore_index"):
        run((0, 255), (), tmp_path)
