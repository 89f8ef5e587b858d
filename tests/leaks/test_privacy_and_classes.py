"""A private run says what its labels decide and stores no fingerprints, and a warm start keeps its classes."""

import numpy as np
import pandas as pd
import pytest

import fedsim
from fedsim.core import ScenarioError
from tests.scores.conftest import describe

A = np.random.default_rng(0).normal(size=400)
ROWS = {"path": "rows.csv", "label": "y", "client": "site"}


@pytest.fixture(autouse=True)
def rows(in_empty_folder):
    frame = pd.DataFrame({"a": A, "site": np.arange(400) % 4, "y": np.where(A > 0.5, "ill", "well")})
    frame.to_csv("rows.csv", index=False)


def test_a_private_run_lists_the_tie_and_writes_no_fingerprints():
    pd.DataFrame({"device": range(4), "start": 0, "end": [3600, 7200, 10800, 14400]}).to_csv("log.csv", index=False)
    trace = {"kind": "trace", "file": "log.csv", "round_s": 3600, "assign": "random", "tie": 1, "rare_classes": ["ill"]}
    scenario = describe(ROWS, rounds=2, participation=trace)
    private = fedsim.run(scenario, privacy={"kind": "dp_sgd", "clip": 1.0, "noise": 5.0, "delta": 1e-5})
    assert "participation.tie" in private.summary["privacy"]["not_covered"]
    assert not (private.folder / "examples.npz").exists()
    assert (fedsim.run(scenario).folder / "examples.npz").exists()


def test_a_warm_start_keeps_the_positive_class_or_is_refused():
    fedsim.run(describe(ROWS, task={"positive": "ill"}), out="ill")
    fedsim.run(describe(ROWS), out="unset")
    warm = describe(ROWS, rounds=1, client={"lr": 1e-6})
    assert fedsim.run(warm, model__init="ill").final["test_accuracy"] > 0.9
    for source, positive in ("ill", "well"), ("unset", "ill"):
        with pytest.raises(ScenarioError, match=r"task\.positive"):
            fedsim.run(warm, model__init=source, task__positive=positive)
