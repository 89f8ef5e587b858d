"""What a repeated study makes of the runs that it finds."""

from pathlib import Path

import pytest

import fedsim
from fedsim.cli import main
from tests.metrics.test_run_record import SCENARIO

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("quick_studies")]
LOADER = """
import logging
import numpy as np

def load():
    logging.getLogger("fedsim.data").warning("two rows were skipped")
    x = np.random.default_rng(0).normal(size=(40, 3)).astype(np.float32)
    return {"x": x, "y": (x[:, 0] > 0) + 0, "x_test": x + 0.1, "y_test": (x[:, 0] > 0) + 0}
"""


@pytest.fixture(autouse=True)
def studies_train_their_own_runs():
    """Let studies copy runs, as they do outside the tests."""


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def compare(scenario=SCENARIO, out="runs/study"):
    return [entry.outcome for entry in fedsim.compare(scenario, ["fedavg"], 2, parallel=1, out=out).entries]


def test_a_deleted_run_is_trained_again_beside_its_folder():
    kept, deleted = compare()
    assert main(["delete", deleted.summary["run"], "--yes"]) == 0
    again = compare()
    assert [outcome.was_reused for outcome in again] == [True, False]
    assert {*fedsim.load("runs/study").run} == {kept.summary["run"], again[1].summary["run"]}
    assert fedsim.open_run(deleted.folder).id == deleted.summary["run"]
    assert [(outcome.was_reused, outcome.folder) for outcome in compare()] == [(True, one.folder) for one in again]


def test_warnings_about_the_data_return_when_runs_are_reused_or_copied(caplog):
    Path("data.py").write_text(LOADER)
    scenario = {"name": "a", "rounds": 1, "data": {"dataset": "./data.py:load", "clients": 2}, "model": "linear"}
    for out, is_reused in (("runs/study", False), ("runs/study", True), ("runs/copy", True)):
        caplog.clear()
        assert [outcome.was_reused for outcome in compare(scenario, out)] == [is_reused] * 2, out
        assert sum("two rows were skipped (in 2 runs" in message for message in caplog.messages) == 1
