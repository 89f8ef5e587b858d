"""A comparison loads PyTorch only in its workers, and still reports errors before any run starts."""

from __future__ import annotations

import signal
import subprocess
import sys
from pathlib import Path

import pytest

from fedsim.cli import main
from fedsim.study.execution import forking, workers

SCENARIO = """\
name: workers
rounds: 2
data: {dataset: digits, clients: 4}
model: {name: linear}
client: {local_steps: 1}
compare:
  - {name: fedavg}
"""


@pytest.mark.slow
def test_main_process_loads_neither_torch_nor_flower(tmp_path: Path) -> None:
    (tmp_path / "s.yaml").write_text(SCENARIO)
    script = """
import sys
from fedsim.cli import main
code = main(["compare", "s.yaml", "--seeds", "2", "--parallel", "2", "--out", "all", "--quiet"])
sys.stderr.write(f"{code} {sorted({'torch', 'flwr'} & sys.modules.keys())}")
"""
    done = subprocess.run([sys.executable, "-c", script], cwd=tmp_path, capture_output=True, text=True)
    assert done.stderr == "0 []"
    assert len([*tmp_path.glob("all/*/params.npz")]) == 2


@pytest.mark.slow
def test_data_dependent_error_is_the_same_with_and_without_workers(
    tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "s.yaml").write_text(SCENARIO + "  - {name: deep, model: {name: cnn, channels: [2, 2, 2, 2]}}\n")
    errors = []
    for parallel in "12":
        out = tmp_path / parallel
        assert main(["compare", str(tmp_path / "s.yaml"), "--parallel", parallel, "--out", str(out)]) == 2
        assert not [*out.glob("*/scenario.yaml")]
        errors.append(capfd.readouterr().err)
    assert "s.yaml:8:" in errors[0]
    assert errors[0] == errors[1]


@pytest.mark.slow
def test_a_search_starts_its_workers_once_and_ends_them(tmp_path, monkeypatch, quick_studies):
    started, start = [], workers._StudyWorker._start_process

    def record(worker):
        start(worker)
        started.append(worker._process)

    monkeypatch.setattr(workers._StudyWorker, "_start_process", record)
    (tmp_path / "s.yaml").write_text(SCENARIO + "tune: {budget: 6}\n")
    assert main(["compare", str(tmp_path / "s.yaml"), "--seeds", "1", "--parallel", "2", "--out", f"{tmp_path}/o"]) == 0
    assert len([*tmp_path.glob("o/tuning/*/params.npz")]) == 6
    # The workers of the trials also train the compared run.
    assert [process.is_running() for process in started] == [False] * 2


@pytest.mark.parametrize(
    ("seeds", "parallel", "cores", "early"),
    [
        (None, None, 2, True),
        ("20", None, 2, True),
        ("20", 1, 2, False),
        ("20", None, 1, False),
        ("3", None, 2, False),
        ("x", 2, 2, False),
    ],
)
def test_fork_server_starts_early_unless_the_study_is_known_to_be_small(
    seeds: str, parallel: int | None, cores: int, early: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    started: list[bool] = []
    monkeypatch.setattr(forking, "_servers", {})
    monkeypatch.setattr(forking, "start_fork_server", lambda: started.append(True))
    monkeypatch.setattr(forking, "count_usable_cores", lambda: cores)
    with forking.prestart_fork_server(seeds, parallel):
        assert bool(started) == early


@pytest.mark.slow
@pytest.mark.needs("linux")
def test_fork_server_blocks_signals_and_exits_on_a_rejected_scenario(tmp_path: Path) -> None:
    script = """
import os
from contextlib import suppress
from fedsim.study.execution import forking
with suppress(ValueError), forking.prestart_fork_server("20", 2):
    pid = forking.start_fork_server().pid
    print(*(line.split()[1] for line in open(f"/proc/{pid}/status") if line.startswith("SigBlk")))
    raise ValueError
print(os.path.exists(f"/proc/{pid}"))
"""
    done = subprocess.run([sys.executable, "-c", script], cwd=tmp_path, capture_output=True, text=True, check=True)
    mask, alive = done.stdout.split()
    assert all(int(mask, 16) >> (number - 1) & 1 for number in (signal.SIGHUP, signal.SIGINT, signal.SIGTERM))
    assert alive == "False"


@pytest.mark.slow
@pytest.mark.usefixtures("quick_studies")
@pytest.mark.full
def test_validation_worker_exits_on_sigterm(tmp_path: Path) -> None:
    net = f"""
import multiprocessing, signal, torch
def net(input_shape, num_classes):
    if multiprocessing.current_process().name == "fedsim-trial":
        with open({str(tmp_path / "trial.txt")!r}, "a") as log:
            print("before", file=log, flush=True)
            signal.raise_signal(signal.SIGTERM)
            print("after", file=log)
    return torch.nn.Sequential(torch.nn.Flatten(), torch.nn.Linear(64, num_classes))
"""
    (tmp_path / "net.py").write_text(net)
    (tmp_path / "s.yaml").write_text(SCENARIO.replace("{name: linear}", "{name: ./net.py:net}"))
    options = ["--seeds", "2", "--parallel", "2", "--out", str(tmp_path / "all"), "--quiet"]
    assert main(["compare", str(tmp_path / "s.yaml"), *options]) == 0  # The main process then validates the runs.
    assert (tmp_path / "trial.txt").read_text() == "before\n"
