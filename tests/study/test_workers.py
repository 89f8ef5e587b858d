"""A comparison loads PyTorch only in its workers, and still reports errors before any run starts."""

from __future__ import annotations

import signal
import subprocess
import sys
from pathlib import Path

import pytest

from fedsim.cli import main
from fedsim.study import forking

WORLD = """\
name: dealt
rounds: 2
data: {dataset: digits, clients: 4}
model: {name: linear}
client: {local_steps: 1}
compare:
  - {name: fedavg}
"""


@pytest.mark.slow
def test_the_process_that_deals_out_runs_loads_neither_torch_nor_flower(tmp_path: Path) -> None:
    (tmp_path / "s.yaml").write_text(WORLD)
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
def test_what_only_the_data_can_tell_is_reported_as_without_workers(
    tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "s.yaml").write_text(WORLD + "  - {name: deep, model: {name: cnn, channels: [2, 2, 2, 2]}}\n")
    told = []
    for parallel in "12":
        out = tmp_path / parallel
        assert main(["compare", str(tmp_path / "s.yaml"), "--parallel", parallel, "--out", str(out)]) == 2
        assert not [*out.glob("*/scenario.yaml")]
        told.append(capfd.readouterr().err)
    assert "s.yaml:8:" in told[0]
    assert told[0] == told[1]


@pytest.mark.parametrize(
    ("seeds", "parallel", "cores", "early"),
    [("20", None, 2, True), ("20", 1, 2, False), ("20", None, 1, False), ("3", None, 2, False), ("x", 2, 2, False)],
)
def test_the_parent_starts_before_the_scenario_is_read_for_many_seeds_alone(
    seeds: str, parallel: int | None, cores: int, early: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    started: list[bool] = []
    monkeypatch.setattr(forking, "_servers", {})
    monkeypatch.setattr(forking, "start", lambda: started.append(True))
    monkeypatch.setattr(forking, "count_usable_cores", lambda: cores)
    with forking.prestart_fork_server(seeds, parallel):
        assert bool(started) == early


@pytest.mark.slow
def test_the_parent_hears_no_signal_of_the_terminal_and_ends_with_a_scenario_that_is_rejected(tmp_path: Path) -> None:
    script = """
import os
from contextlib import suppress
from fedsim.study import forking
with suppress(ValueError), forking.ahead("20", 2):
    pid = forking.start().pid
    print(*(line.split()[1] for line in open(f"/proc/{pid}/status") if line.startswith("SigBlk")))
    raise ValueError
print(os.path.exists(f"/proc/{pid}"))
"""
    done = subprocess.run([sys.executable, "-c", script], cwd=tmp_path, capture_output=True, text=True, check=True)
    mask, alive = done.stdout.split()
    assert all(int(mask, 16) >> (number - 1) & 1 for number in (signal.SIGHUP, signal.SIGINT, signal.SIGTERM))
    assert alive == "False"


@pytest.mark.slow
def test_the_process_that_puts_runs_together_on_trial_ends_by_sigterm(tmp_path: Path) -> None:
    net = f"""
import multiprocessing, signal, torch
def net(input_shape, num_classes):
    if multiprocessing.current_process().name == "fedsim-trial":
        with open({str(tmp_path / "trial.txt")!r}, "a") as told:
            print("before", file=told, flush=True)
            signal.raise_signal(signal.SIGTERM)
            print("after", file=told)
    return torch.nn.Sequential(torch.nn.Flatten(), torch.nn.Linear(64, num_classes))
"""
    (tmp_path / "net.py").write_text(net)
    (tmp_path / "s.yaml").write_text(WORLD.replace("{name: linear}", "{name: ./net.py:net}"))
    options = ["--seeds", "2", "--parallel", "2", "--out", str(tmp_path / "all"), "--quiet"]
    assert main(["compare", str(tmp_path / "s.yaml"), *options]) == 0  # they are put together here in its place
    assert (tmp_path / "trial.txt").read_text() == "before\n"
