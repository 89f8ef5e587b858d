"""Segmentation and survival with FedStale, on other hosts, resumed, and as the manual shows them."""

from pathlib import Path

import numpy as np
import pytest

import fedsim
from tests.docs.test_guides import NAMED_FILE, ROOT
from tests.task.helpers import IMAGES, ROWS, train
from tests.task.test_survival import TARGETS

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    ("x", "y", "task", "metric"),
    [
        (IMAGES, IMAGES.argmax(1), {"loss": "dice", "metrics": ["dice", {"kind": "iou", "per_image": True}]}, "dice"),
        (ROWS, TARGETS, {"loss": "cox"}, "c_index"),
    ],
)
def test_results_are_equal_after_resuming_and_on_other_hosts(x, y, task, metric, two_hosts, tmp_path):
    np.savez(tmp_path / "data.npz", x=x, y=y)
    keys = {
        "data": {"dataset": "npz", "path": str(tmp_path / "data.npz"), "clients": 3, "test_per_client": 0.3},
        "model__name": "tests.task.helpers:Pixels" if x.ndim > 2 else "linear",
        "task": task,
        "strategy": {"name": "fedstale"},
        "participation": {"kind": "bernoulli", "probabilities": [0.9, 0.6, 0.3]},
        "evaluate": {"clients": "all", "batch_size": 5},
        "checkpoint": {"every": 2},
        "client__lr": 0.5,
        "client__augment": ["flip"] * (x.ndim > 2),
    }
    whole = train(tmp_path / "whole", x, y, rounds=5, **keys)
    assert whole.summary["judged"]["clients"] == 3
    assert whole.final[f"client_{metric}_worst_decile"] > 0.7
    train(tmp_path, x, y, rounds=2, **keys)
    for other in (
        fedsim.resume(tmp_path / "run", rounds=5),
        train(tmp_path / "hosts", x, y, rounds=5, engine=two_hosts, **keys),
    ):
        assert other.summary["params_sha256"] == whole.summary["params_sha256"]
        assert other.final == whole.final
    rebatched = train(tmp_path / "rebatched", x, y, rounds=5, **keys, evaluate__batch_size=64).final
    assert rebatched == whole.final | {"test_loss": pytest.approx(whole.final["test_loss"])}


@pytest.mark.full
def test_the_examples_of_the_manual_learn(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    for name, text in NAMED_FILE.findall((ROOT / "docs/how-to/segmentation-and-survival.md").read_text()):
        Path(name).write_text(text)
    assert fedsim.run("segmentation.yaml", out="unet-run").final["test_dice"] > 0.85
    assert fedsim.run("survival.yaml").final["test_c_index"] > 0.7
    assert fedsim.run("findings.yaml").final["test_f1"] > 0.9
