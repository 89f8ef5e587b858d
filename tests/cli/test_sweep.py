"""`fedsim sweep`: a grid of runs in worker processes, of which some fail, die or are interrupted."""

from __future__ import annotations

import os
import signal
import threading
from pathlib import Path
from typing import Any

import pandas as pd
import pytest

import fedsim
from benchmarks.victims import until
from fedsim.analysis.run_result import RunResult
from fedsim.cli import main
from fedsim.core import ScenarioError
from fedsim.run_folder.formats.summary import read_summary
from fedsim.scenario import from_dict
from fedsim.study.sweep import Sweep, SweepRun, sweep
from fedsim.system.signals import Stopped, get_stop_signals
from tests.study_workers import kill_study_workers, study_workers

pytestmark = pytest.mark.slow

NOISY: dict[str, Any] = {
    "name": "noisy",
    "rounds": 6,
    "data": {"dataset": "quadratic", "centers": [[0.0], [2.0], [6.0]], "noise": 1.0},
    "model": {"name": "point", "init": [4.0]},
    "client": {"local_steps": 1, "lr": 0.5},
    "participation": {"kind": "bernoulli", "probabilities": 0.5},
}
SCENARIO = """\
name: noisy
rounds: 6
data: {dataset: quadratic, centers: [[0.0], [2.0], [6.0]], noise: 1.0}
model: {name: point, init: [4.0]}
client: {local_steps: 1, lr: 0.5}
participation: {kind: bernoulli, probabilities: 0.5}
sweep: {strategy.name: [fedavg, mifa], strategy.server_lr: [0.5, 1e30], seed: [1, 2]}
"""


@pytest.fixture(scope="module")
def file(tmp_path_factory: pytest.TempPathFactory) -> Path:
    path = tmp_path_factory.mktemp("sweep") / "s.yaml"
    path.write_text(SCENARIO)
    return path


@pytest.fixture(scope="module")
def swept(file: Path) -> tuple[Path, int]:
    out = file.parent / "all"
    return out, main(["sweep", str(file), "--out", str(out), "--parallel", "2", "--quiet"])


def test_all_combinations_run_and_the_exit_code_is_the_worst(swept: tuple[Path, int]) -> None:
    out, code = swept
    table = pd.read_csv(out / "sweep.csv")
    assert code == 6
    axes = table[["strategy.name", "strategy.server_lr", "seed"]].values.tolist()
    assert axes == [[name, rate, seed] for name in ("fedavg", "mifa") for rate in (0.5, 1e30) for seed in (1, 2)]
    assert table["status"].tolist() == ["completed", "completed", "diverged", "diverged"] * 2
    assert table["error"].notna().tolist() == [False, False, True, True] * 2


def test_sweep_run_equals_the_same_run_on_its_own(swept: tuple[Path, int], tmp_path: Path) -> None:
    table = pd.read_csv(swept[0] / "sweep.csv")
    alone = fedsim.run({**NOISY, "seed": 2}, out=tmp_path / "alone", strategy={"name": "mifa", "server_lr": 0.5})
    assert table.loc[5, "params_sha256"] == alone.summary["params_sha256"]
    assert table.loc[5, "test_loss"] == alone.final["test_loss"]
    assert (swept[0] / table.loc[5, "folder"] / "rounds.csv").exists()


@pytest.mark.usefixtures("quick_studies")
def test_table_of_many_keys_fits_100_columns(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    grid = (
        "sweep: {participation.probabilities: [0.01, 1.0], strategy.server_lr: [0.5], client.local_steps: [1], "
        "strategy.name: [fedavg], model.name: [point]}"
    )
    path = tmp_path / "s.yaml"
    path.write_text(SCENARIO.partition("sweep:")[0] + grid)
    assert main(["sweep", str(path), "--out", str(tmp_path / "all"), "--parallel", "1", "--quiet"]) == 0
    table = capsys.readouterr().out.partition("\nruns\n")[2].partition("\n\n")[0]
    assert table.split()[:5] == ["probabilities", "server_lr", "local_steps", "strategy.name", "model.name"]
    assert "never contributed" in table
    assert max(map(len, table.splitlines())) <= 100


def test_swept_rounds_and_completed_rounds_have_separate_columns() -> None:
    ended = RunResult(Path("a"), "stopped", {"rounds": 13})
    table = Sweep(Path(), (SweepRun({"rounds": 100}, from_dict(NOISY), Path("a"), ended),)).table
    assert table[["rounds", "rounds_done"]].values.tolist() == [[100, 13]]


@pytest.mark.usefixtures("quick_studies")
def test_repeated_sweep_retries_only_failed_runs_and_averages_seeds(
    swept: tuple[Path, int], file: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    before = pd.read_csv(swept[0] / "sweep.csv")
    assert main(["sweep", str(file), "--out", str(swept[0])]) == 6
    printed = capsys.readouterr()
    assert printed.out.count("completed (finished before)") == 4
    after = pd.read_csv(swept[0] / "sweep.csv")
    done = before["status"] == "completed"
    assert after["run"][done].tolist() == before["run"][done].tolist()
    assert printed.err.count("strategy.server_lr=1e+30, seed=") == 4
    lines = printed.out.splitlines()
    assert "mean ± 95 % over 2 seeds" in lines
    row = next(line.split() for line in lines if line.split()[:2] == ["fedavg", "0.5"])
    assert row[2] == "2/2"
    assert float(row[3]) == pytest.approx(before["test_loss"][:2].mean(), rel=1e-3)


@pytest.mark.usefixtures("quick_studies")
def test_sweep_with_new_values_reuses_matching_runs(swept: tuple[Path, int], file: Path) -> None:
    reported: list[SweepRun] = []
    scenario = {**NOISY, "sweep": {"strategy.name": ["mifa", "fedau"], "strategy.server_lr": [0.5], "seed": [1]}}
    sweep(scenario, out=swept[0], on_result=reported.append)
    assert {p.settings_text.split(",")[0]: p.outcome.was_reused for p in reported if p.outcome} == {
        "strategy.name=mifa": True,
        "strategy.name=fedau": False,
    }


@pytest.mark.slow
def test_killed_worker_fails_only_its_own_run(tmp_path: Path) -> None:
    def kill(point: SweepRun) -> None:
        if point.values["rounds"] == 3:
            kill_study_workers()

    scenario = {**NOISY, "sweep": {"rounds": [3, 10_000_000, 4]}}
    found = sweep(scenario, out=tmp_path / "all", parallel=2, on_result=kill)
    assert [point.outcome.status for point in found.points if point.outcome] == ["completed", "failed", "completed"]
    assert found.failed[0].outcome
    assert "killed by SIGKILL" in str(found.failed[0].outcome.error)
    assert found.exit_code == 1
    assert not study_workers()


@pytest.mark.full
def test_interrupt_stops_the_workers_and_writes_the_table(tmp_path: Path) -> None:
    def interrupt(point: SweepRun) -> None:
        os.kill(os.getpid(), signal.SIGINT)

    scenario = {**NOISY, "sweep": {"rounds": [3, 10_000_000]}}
    with pytest.raises(Stopped) as stopped:
        sweep(scenario, out=tmp_path / "all", parallel=2, on_result=interrupt)
    assert stopped.value.exit_code == 130
    assert not study_workers()
    assert pd.read_csv(tmp_path / "all" / "sweep.csv")["status"].tolist() == ["completed", "not run"]


@pytest.mark.parametrize("kind", ["processes", pytest.param("ray", marks=[pytest.mark.ray, pytest.mark.full])])
def test_interrupt_saves_runs_that_have_their_own_hosts(kind: str, tmp_path: Path) -> None:
    def interrupt() -> None:
        until(lambda: any(rows.read_text().count("\n") > 3 for rows in tmp_path.glob("all/*/rounds.csv")))
        os.kill(os.getpid(), signal.SIGINT)

    scenario = {**NOISY, "engine": {"kind": kind}, "sweep": {"rounds": [10_000_000]}}
    waiting = threading.Thread(target=interrupt)
    waiting.start()
    with pytest.raises(Stopped):
        sweep(scenario, out=tmp_path / "all", parallel=1)
    waiting.join()
    assert not study_workers()
    assert len(pd.read_csv(tmp_path / "all" / "sweep.csv")) == 1
    (saved,) = (read_summary(path.parent) for path in tmp_path.glob("all/*/summary.json"))
    assert (saved["status"], saved["rounds"] >= 3) == ("interrupted", True)


@pytest.mark.usefixtures("quick_studies")
def test_deferred_signal_lets_the_sweep_finish_first(tmp_path: Path) -> None:
    def interrupt(point: SweepRun) -> None:
        if point.values["rounds"] == 3:
            os.kill(os.getpid(), signal.SIGINT)

    scenario = {**NOISY, "sweep": {"rounds": [3, 4]}}
    with pytest.raises(Stopped), get_stop_signals().defer_signals():  # as a Ray session does while it starts and ends
        sweep(scenario, out=tmp_path / "all", parallel=1, on_result=interrupt)
    assert pd.read_csv(tmp_path / "all" / "sweep.csv")["status"].tolist() == ["completed", "completed"]


def test_every_wrong_combination_is_rejected_before_anything_runs(tmp_path: Path) -> None:
    scenario = {**NOISY, "sweep": {"strategy.name": ["fedavg", "fedvrap"], "client.lr": [0.1, -1]}}
    with pytest.raises(ScenarioError) as refused:
        sweep(scenario, out=tmp_path / "all")
    assert "did you mean 'fedvarp'?" in str(refused.value)
    assert "client.lr" in str(refused.value)
    assert not (tmp_path / "all").exists()


def test_scenario_without_a_sweep_section_is_rejected(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    path = tmp_path / "s.yaml"
    path.write_text(SCENARIO.rsplit("sweep:", 1)[0])
    assert main(["sweep", str(path), "--out", str(tmp_path / "all")]) == 2
    assert "`sweep:`" in capsys.readouterr().err
