"""A run that is interrupted by a signal and then resumed gives the same results as an uninterrupted run."""

from __future__ import annotations

import signal
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from fedsim.api import read
from fedsim.backends.grid import HostLostError
from fedsim.backends.serial import SerialGrid
from fedsim.engine.round.server_loop import ServerLoop
from fedsim.engine.run.run import execute_run, resume
from fedsim.strategies.stock import StockFlowerStrategy
from fedsim.system.signals import Stopped, StopSignals

pytestmark = pytest.mark.faults

SCENARIO: dict[str, Any] = {
    "name": "toy",
    "rounds": 4,
    "data": {"dataset": "quadratic", "centers": [[0.0], [2.0], [4.0]]},
    "model": {"name": "point", "init": [1.0]},
    "client": {"local_steps": 2, "lr": 0.1, "momentum": 0.5},
    "participation": {"kind": "bernoulli", "probabilities": 0.7},
    "evaluate": {"every": 4},
    "stop": {"metric": "test_loss", "target": 1.8},  # first met in the last round
    "engine": {"kind": "serial", "nodes": 3},
}
STRATEGIES: dict[str, dict[str, Any]] = {
    "rule": {"name": "fedstale", "server_optimizer": {"kind": "adam"}, "server_lr": 0.1},
    "stock": {"name": "stock", "flower": "FedAdam"},
    "gossip": {"name": "gossip", "preset": "corrected"},
}


@pytest.mark.parametrize(
    ("strategy", "phase", "round"), [*((one, "step", 3) for one in STRATEGIES), ("rule", "record", 4)]
)
def test_resume_after_interrupt_gives_identical_results(strategy: str, phase: str, round: int, tmp_path: Path) -> None:
    probe = {"probe": {"every": 2, "draws": 2}} if strategy == "rule" else {}
    scenario = read(SCENARIO | probe | {"strategy": STRATEGIES[strategy]}, {})

    def at(*reached: Any) -> None:
        if reached == (phase, round):
            signal.raise_signal(signal.SIGINT)

    with pytest.raises(Stopped):
        execute_run(scenario, out=tmp_path / "cut", on_phase=at)
    straight, resumed = execute_run(scenario, out=tmp_path / "straight"), resume(tmp_path / "cut")
    for key in ("status", "reason", "params_sha256", "final", "probe"):
        assert resumed.summary[key] == straight.summary[key], key


def test_checkpoint_without_flower_strategy_state_is_ignored(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    scenario = read(SCENARIO | {"strategy": STRATEGIES["stock"]}, {})

    def at(*reached: Any) -> None:
        if reached == ("step", 3):
            signal.raise_signal(signal.SIGINT)

    with monkeypatch.context() as earlier:
        earlier.setattr(StockFlowerStrategy, "resumable", True)  # Earlier releases wrote such checkpoints.
        with pytest.raises(Stopped):
            execute_run(scenario, out=tmp_path / "cut", on_phase=at)
    assert list((tmp_path / "cut").glob("checkpoints/*"))
    straight, resumed = execute_run(scenario, out=tmp_path / "straight"), resume(tmp_path / "cut")
    assert resumed.summary["params_sha256"] == straight.summary["params_sha256"]


def test_host_lost_after_last_round_still_gives_final_models(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    scenario, each, asked = read(SCENARIO | {"strategy": STRATEGIES["gossip"]}, {}), SerialGrid.call_nodes, []

    def lost_once(grid: SerialGrid, method: str, arguments: Any) -> Any:
        asked.append(method)
        if method == "read_models" and asked.count(method) == 2:
            raise HostLostError("gone")
        return each(grid, method, arguments)

    monkeypatch.setattr(SerialGrid, "call_nodes", lost_once)
    straight, run = (execute_run(scenario, out=tmp_path / name) for name in ("straight", "run"))
    assert asked.count("read_models") == 3
    assert run.summary["params_sha256"] == straight.summary["params_sha256"]


def test_evaluation_is_reported_after_interrupted_wait() -> None:
    under_way, report = Mock(), Mock()
    under_way.result.side_effect = [Stopped(signal.SIGINT), "evaluation"]
    loop = Mock(_evaluations=[(4, under_way, {})], report_evaluation=report, signals=StopSignals())
    with pytest.raises(Stopped):
        ServerLoop.report_background_evaluations(loop, wait=True)
    ServerLoop.report_background_evaluations(loop, wait=True)
    report.assert_called_once_with(4, "evaluation", {})
    assert not loop._evaluations
