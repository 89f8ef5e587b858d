"""A study trains no trial twice and shows no warning twice, and no message points to a deleted file."""

import json
import logging
import re
import signal
from pathlib import Path

import numpy as np
import pytest

import fedsim
from benchmarks.victims import until
from fedsim.cli import main
from fedsim.core import ClientHooks
from fedsim.study.execution import copied_runs, run_warnings
from fedsim.study.execution.run_warnings import RunWarning, count_warnings, report_warning
from fedsim.system.signals import Stopped
from fedsim.tabular.skipped_rows import warn_once
from tests.engine.matrix import full_except

FIND_CANDIDATES = copied_runs._find_candidates
BASE = {
    "name": "s",
    "rounds": 2,
    "data": {"dataset": "digits", "clients": 4},
    "model": "linear",
    "client": {"local_steps": 1},
    "engine": {"kind": "serial", "nodes": 1},
}


@pytest.fixture(autouse=True)
def _work_in_an_empty_folder(tmp_path, monkeypatch, quick_studies):
    monkeypatch.chdir(tmp_path)


@pytest.mark.slow
def test_a_further_seed_or_method_reuses_the_trials_even_if_they_diverged(monkeypatch):
    monkeypatch.setattr(copied_runs, "_find_candidates", FIND_CANDIDATES)
    toy = {"data": {"dataset": "quadratic", "centers": [[0.0], [1.0]]}, "model": {"name": "point", "init": [9.0]}}
    tune = {"budget": 3, "grid": {"client.lr": [0.1, 1e30]}}
    trained, trials = [], []
    for methods, seeds in ((["fedavg"], 1), (["fedavg"], 2), (["fedavg", "fedau"], 2)):
        study = fedsim.compare(BASE | toy, methods, seeds, tune=tune, parallel=1)
        trials.append([point.results for point in study.tuning.rank_trials("fedavg")])
        trained.append(sum("copied_from" not in json.loads(file.read_text()) for file in Path().rglob("summary.json")))
    assert trained == [3 + 1, 3 + 2, 2 * (3 + 2)]
    assert np.isnan(trials[0]).any()
    np.testing.assert_equal(trials[1:], trials[:2])


def load_doubtful_data():
    logging.getLogger("fedsim.data").warning("the data are doubtful")
    return np.ones((200, 3), "float32"), np.arange(200) % 2


@pytest.mark.slow
@pytest.mark.parametrize("parallel", full_except([1, 2], 1))
def test_a_warning_counts_the_runs_and_trials_that_it_concerns(parallel, caplog, capfd):
    data = {"dataset": "digits", "clients": 40, "partition": {"kind": "dirichlet", "alpha": 0.1}}
    scenario = BASE | {"data": data | {"test_per_client": 0.1}, "evaluate": {"clients": "all"}}
    scenario["compare"] = ["fedavg", "fedau", {"name": "unscored", "evaluate.clients": None}]
    fedsim.compare(
        scenario, seeds=2, tune={"grid": {"client.lr": [0.1]}, "trials": {"validation": 0.05}}, parallel=parallel
    )
    (warning,) = [text for text in caplog.messages if "no test example" in text]
    assert "in 6 runs" in warning
    assert "no test example" not in capfd.readouterr().err


@pytest.mark.slow
def test_runs_that_share_their_data_share_its_warnings(caplog):
    data = {"dataset": f"{__name__}:load_doubtful_data", "clients": 2}
    fedsim.compare(BASE | {"data": data}, ["fedavg", "fedau"], 1, parallel=1)
    (warning,) = [text for text in caplog.messages if "doubtful" in text]
    assert "in 2 runs" in warning


def test_counting_loses_no_warning(caplog, tmp_path):
    def interrupt():
        with count_warnings():
            for run, text in [(None, "study"), (None, "study"), ("a", "line 3"), ("a", "line 7"), ("b", "line 3")]:
                report_warning(RunWarning(run, text))
            for run, text in [("a", "1.csv"), ("b", "2.csv")]:
                report_warning(RunWarning(run, text))
            with run_warnings.attribute_warnings("a"):
                warn_once(tmp_path, "skipped rows")
            assert caplog.messages == ["study"]
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        interrupt()
    counted = [re.match(r"(.*) \(in (\d)", text).groups() for text in caplog.messages[1:-1]]
    assert counted == [("line 3", "2"), ("line 7", "2"), ("1.csv", "1"), ("2.csv", "1")]
    assert caplog.messages[-1].endswith("skipped rows")


def test_a_long_study_does_not_keep_a_warning_until_its_end(caplog, monkeypatch):
    monkeypatch.setattr(run_warnings, "MAX_DELAY_S", 0)
    with count_warnings():
        report_warning(RunWarning("a", "in round 1"))
        assert until(lambda: caplog.messages)
        report_warning(RunWarning("b", "in round 2"))
    (warning,) = caplog.messages
    assert "so far" in warning


class Faulty(ClientHooks):
    def after_training(self, lane, trained):
        return {"last": trained.reports["missing"]}


class Interrupting(ClientHooks):
    def after_training(self, lane, trained):
        raise Stopped(signal.SIGINT)


@pytest.mark.slow
@pytest.mark.parametrize("command", ["check", "plan", "profile"])
@pytest.mark.parametrize(("hook", "cause"), [("Faulty", "KeyError"), ("Interrupting", "interrupted")])
def test_no_message_points_into_a_temporary_run(command, hook, cause, capsys, monkeypatch, tmp_path):
    Path("deleted").mkdir()
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path / "deleted"))
    Path("s.yaml").write_text(json.dumps(BASE | {"client": {"hooks": [f"{__name__}:{hook}"]}}))
    assert main([command, f"{__name__}:{hook}" if command == "check" else "s.yaml"]) != 0
    text = "".join(capsys.readouterr())
    assert cause in text
    assert "deleted" not in text
