"""Runs and studies of release 0.11 keep their rows and their scaling."""

import json
import shutil
from pathlib import Path

import pytest

import fedsim

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("quick_studies")]


def describe_data(folder):
    record = json.loads((folder / "preprocessing.json").read_text())
    return fedsim.open_run(folder).clients.examples.tolist(), record["mean"], record["features"]


@pytest.mark.parametrize("name", ["unknown-labels", "held-out-users"])
def test_a_continued_study_keeps_its_data_and_a_new_one_does_not(name, unpack):
    unpack("0.11")
    stored = Path("runs", name)
    seed = fedsim.open_run(stored).summary["seed"]
    shutil.copytree(stored, Path("study", f"seed-{seed}-0123abcd"))

    def train(out):
        points = fedsim.sweep(f"{name}.yaml", sweep={"client.lr": [0.0123]}, out=out, parallel=1).points
        assert not points[0].outcome.was_reused
        return describe_data(points[0].outcome.folder)

    assert train("study") == describe_data(stored) != train("new")


def test_a_resumed_run_says_that_held_out_clients_shaped_its_scaling(unpack, caplog):
    unpack("0.11")
    fedsim.resume("runs/held-out-users", rounds=9)
    assert "held-out clients" in caplog.text
