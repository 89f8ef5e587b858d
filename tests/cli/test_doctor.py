"""`fedsim doctor` on this machine's CPU. See also `tests/gpu` and `tests/cluster`."""

import os
import platform
import re
import signal
import socket
import time
from functools import partial
from pathlib import Path

import numpy as np
import pytest

from fedsim.cli import main
from fedsim.study.inspection.doctor import examination, processes, sites, trials
from fedsim.study.inspection.doctor.machine import Machine
from fedsim.study.inspection.doctor.report import Outcome, Report
from fedsim.study.inspection.doctor.trials import Trained


@pytest.mark.slow
def test_an_installation_without_the_library_passes_with_a_warning(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("FEDSIM_NATIVE", "0")
    monkeypatch.setattr(sites.LocalSite, "list_engines", lambda *_: [{"kind": "serial"}])
    assert main(["doctor", "--device", "cpu"]) == 0
    report = capsys.readouterr().out
    assert re.findall(r"^  ok +(\w+)", report, re.MULTILINE) == [*trials.TRIALS, "serial"]
    assert re.findall(r"^  warn +(\w+)", report, re.MULTILINE) == ["library"]
    assert f"numpy {np.__version__}" in " ".join(report.split())
    assert re.search(r"speed .* [\d.,]+ ms, and [\d.,]+ ms in a plain", report)
    assert not [*tmp_path.iterdir()]


def leak(device):
    raise OSError(f"{os.environ['LAB_TOKEN']} {Path.home()}/data {platform.node()} https://me:hunter2@10.1.2.3/")


@pytest.mark.slow
def test_errors_and_a_missing_gpu_are_reported_without_secrets(monkeypatch, capsys):
    monkeypatch.setenv("LAB_TOKEN", "first-token,second-token")
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "")
    monkeypatch.setattr(trials, "train_references", dict)
    monkeypatch.setattr(sites, "train_on_device", leak)
    monkeypatch.setattr(sites.LocalSite, "list_engines", lambda *_: [])
    assert main(["doctor", "--device", "cuda"]) == 1
    report = capsys.readouterr().out
    assert re.findall(r"^  FAIL +(\w+)", report, re.MULTILINE) == ["training", "cuda"]
    assert "OSError: <secret>,<secret> ~/data <host> https://<secret>@<address>/" in report
    assert "CUDA_VISIBLE_DEVICES" in report


@pytest.mark.slow
def test_an_unreachable_cluster_fails_and_is_not_named(capsys):
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        assert main(["doctor", "--address", f"localhost:{closed.getsockname()[1]}"]) == 1
    report = capsys.readouterr().out
    assert re.search("versions.*FAIL +connection", report, re.DOTALL)
    assert "localhost" not in report


def test_a_gpu_that_only_ray_knows_fails_and_a_head_needs_no_fedsim(monkeypatch):
    site = sites.ClusterSite("auto", {"head": {"Resources": {}}, "worker": {"Resources": {"CPU": 1, "GPU": 1}}})
    worker = Machine({}, {}, (), None)
    monkeypatch.setattr(site, "describe_machines", lambda: {"head": "no module named fedsim", "worker": worker})
    monkeypatch.setattr(examination, "check_versions", lambda: None)
    lines = []
    assert examination._survey_cluster(Report(lines.append), site, "auto") == {"worker": worker}
    assert re.findall(r"(warn|FAIL) +(\w+)", "\n".join(lines)) == [("warn", "start"), ("FAIL", "GPUs")]


def test_a_malformed_address_is_rejected(capsys):
    assert main(["doctor", "--address", "head"]) == 2
    assert capsys.readouterr().err.startswith("--address: ")


@pytest.mark.slow
def test_a_crash_or_a_hang_becomes_a_result(monkeypatch):
    crash = partial(signal.raise_signal, signal.SIGKILL)
    assert signal.strsignal(signal.SIGKILL) in processes.attempt_in_process(crash)
    monkeypatch.setattr(processes, "TIMEOUT_S", 0.1)
    assert "0.1 s" in processes.attempt_in_process(partial(time.sleep, 600))


def trained(value=0.0, loss=1.0, kernel="dense"):
    return Trained(np.array([1, value], np.float32), loss, f"{kernel}, trains (for a reason)")


@pytest.mark.parametrize(
    "result", [trained(np.nan), trained(2e-4), trained(loss=1.001), trained(kernel="sequential"), "an error"]
)
def test_a_wrong_result_fails_although_it_repeats(result):
    assert trials.judge_trial(result, result, trained())[0] == Outcome.FAILED


def test_an_engine_may_round_differently_only_on_devices_of_several_kinds():
    assert trials.judge_engine(trained(1e-8), [trained()])[0] == Outcome.FAILED
    assert trials.judge_engine(trained(1e-8), [trained(), trained(2e-8)])[0] == Outcome.OK
    assert trials.judge_engine(trained(1e-3), [trained(), trained(2e-8)])[0] == Outcome.FAILED
