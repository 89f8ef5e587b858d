"""`resume`, `verify`, `compare` and `sweep` detect changes in the content of input files."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import yaml

import fedsim
from fedsim.cli import main
from fedsim.core import EnvironmentInfo, ScenarioError
from fedsim.core.errors import InputsChangedError
from fedsim.engine.experiment import build_experiment
from fedsim.engine.run.run import execute_run, resume
from fedsim.metrics import Notice
from fedsim.metrics.sinks.base import Sink
from fedsim.participation.processes.full import Full
from fedsim.participation.schedules.file import write_schedule
from fedsim.scenario import from_dict, hash_input_files
from fedsim.study.comparison.compare import compare
from fedsim.study.sweep import sweep
from fedsim.system.signals import Stopped
from tests.engine.matrix import full_except

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("quick_studies")]

SMALL: dict[str, Any] = {
    "name": "own data",
    "seed": 1,
    "rounds": 4,
    "data": {"dataset": "npz", "path": "d.npz", "clients": 4},
    "model": {"name": "linear"},
    # One test passes this run off as one of release 0.1, which had only this kernel.
    "client": {"local_steps": 1, "lr": 0.1, "kernel": "torch"},
    "checkpoint": {"every": 2},
}
TRACED = {**SMALL, "participation": {"kind": "trace", "file": "t.csv", "round_s": 1}}


def write_inputs(folder: Path, version: int) -> None:
    """Write both input files in one of two versions."""
    x = np.random.default_rng(0).normal(size=(60, 3))
    y = (x[:, 0] > 0).astype(int)
    np.savez(folder / "d.npz", x=x, y=1 - y if version else y)
    rows = "".join(f"{client},{version},6\n" for client in range(4))
    (folder / "t.csv").write_text("client,start_s,end_s\n" + rows)


class NoticeSink(Sink):
    """Keeps the notices of a run."""

    def __init__(self) -> None:
        self.notices: list[Notice] = []

    def write(self, events: Any) -> None:
        self.notices += [event for event in events if isinstance(event, Notice)]


@pytest.fixture
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A folder with input files and a scenario, in which commands run."""
    write_inputs(tmp_path, 0)
    (tmp_path / "s.yaml").write_text(yaml.safe_dump(SMALL))
    (tmp_path / "traced.yaml").write_text(yaml.safe_dump(TRACED))
    monkeypatch.chdir(tmp_path)
    return tmp_path


def digest(scenario: Any, index: int = 0) -> str:
    return str(scenario.summary["inputs"][index]["sha256"])


def test_summary_lists_input_files(folder: Path) -> None:
    run = fedsim.run("traced.yaml", out="run")
    listed = run.summary["inputs"]
    assert [(one["key"], one["path"]) for one in listed] == [
        ("data.path", str(folder / "d.npz")),
        ("participation.file", str(folder / "t.csv")),
    ]
    assert f"# input data.path: {folder}/d.npz: sha256 {digest(run)}" in (run.folder / "scenario.yaml").read_text()


@pytest.mark.parametrize("more", [[], ["--rounds", "8"]])
def test_resume_rejects_changed_data_file(folder: Path, more: list[str], capsys: pytest.CaptureFixture[str]) -> None:
    run = fedsim.run("s.yaml", out="run")
    before = (run.folder / "summary.json").read_bytes()
    write_inputs(folder, 1)
    now = hash_input_files(from_dict(SMALL))[0].sha256
    assert main(["resume", "run", *more]) == 2
    error = capsys.readouterr().err
    assert error.startswith(f"run: data.path: {folder}/d.npz: sha256 was {digest(run)[:8]}, is {now[:8]}; ")
    assert (run.folder / "summary.json").read_bytes() == before


def test_resume_names_all_changed_input_files(folder: Path) -> None:
    execute_until_interrupted("traced.yaml")
    write_inputs(folder, 1)
    with pytest.raises(InputsChangedError, match=r"d\.npz: sha256 was \w{8}, is \w{8}.*\n.*t\.csv: sha256 was"):
        resume("run")


def execute_until_interrupted(file: str) -> None:
    def at(phase: str, round: int) -> None:
        if round == 4:
            raise KeyboardInterrupt

    with pytest.raises(Stopped, match="fedsim resume run "):
        execute_run(fedsim.api.read(file, {}), out="run", on_phase=at)


def test_changed_trace_that_became_invalid_is_reported_as_changed(folder: Path) -> None:
    fedsim.run("traced.yaml", out="run")
    (folder / "t.csv").write_text("client,start_s,end_s\n99,0,6\n")
    with pytest.raises(InputsChangedError, match=r"t\.csv: sha256 was"):
        resume("run")


def test_resume_accepts_touched_or_moved_files(folder: Path) -> None:
    execute_until_interrupted("traced.yaml")
    (folder / "new").mkdir()
    (folder / "d.npz").rename(folder / "new" / "data.npz")
    (folder / "t.csv").write_bytes((folder / "t.csv").read_bytes())
    saved = folder / "run" / "scenario.yaml"
    saved.write_text(saved.read_text().replace("path: d.npz", "path: new/data.npz"))
    whole = fedsim.run(from_dict({**TRACED, "data": {**SMALL["data"], "path": "new/data.npz"}}), out="whole")
    assert resume("run").summary["params_sha256"] == whole.summary["params_sha256"]


def test_verify_names_the_file_that_changed(folder: Path, capsys: pytest.CaptureFixture[str]) -> None:
    fedsim.run("s.yaml", out="run")
    write_inputs(folder, 1)
    assert main(["verify", "run"]) == 1
    assert f"data.path: {folder}/d.npz: sha256 was " in capsys.readouterr().out


@pytest.mark.parametrize("file", full_except(["s.yaml", "traced.yaml"], "traced.yaml"))
def test_compare_retrains_after_input_changes(folder: Path, file: str, capsys: pytest.CaptureFixture[str]) -> None:
    before = fedsim.compare(file, ["fedavg"], seeds=2, out="many")
    write_inputs(folder, 1)
    assert main(["compare", file, "--strategies", "fedavg,mifa", "--seeds", "2", "--out", "many"]) == 0
    output = capsys.readouterr()
    assert "finished before" not in output.out
    assert f": data.path: {folder}/d.npz: sha256 was" in output.err
    after = fedsim.compare(file, ["fedavg", "mifa"], seeds=2, out="many")
    assert all(entry.outcome.was_reused for entry in after.entries)
    assert len({digest(entry.outcome) for entry in after.entries}) == 1
    assert {digest(entry.outcome) for entry in before.entries}.isdisjoint(
        digest(entry.outcome) for entry in after.entries
    )
    write_inputs(folder, 0)
    assert all(entry.outcome.was_reused for entry in fedsim.compare(file, ["fedavg"], seeds=2, out="many").entries)


@pytest.mark.slow
def test_sweep_retrains_after_input_changes(folder: Path) -> None:
    swept = {**SMALL, "sweep": {"seed": [1, 2]}}
    assert not sweep(swept, out="many").rerun_reasons
    write_inputs(folder, 1)
    again = sweep(swept, out="many")
    assert not any(point.outcome.was_reused for point in again.points if point.outcome)
    assert [line.split("sha256")[0] for line in again.rerun_reasons] == [f"data.path: {folder}/d.npz: "]
    assert all(point.outcome.was_reused for point in sweep(swept, out="many").points if point.outcome)


def test_default_study_folder_does_not_depend_on_input_content(folder: Path) -> None:
    first = fedsim.compare("s.yaml", ["fedavg"], seeds=1)
    write_inputs(folder, 1)
    second = fedsim.compare("s.yaml", ["fedavg"], seeds=1)
    assert (second.folder, len(second.rerun_reasons)) == (first.folder, 1)


def test_input_change_during_study_fails_later_runs(folder: Path) -> None:
    found = compare(fedsim.api.read("s.yaml", {}), seeds=2, out="many", on_result=lambda entry: write_inputs(folder, 1))
    assert [entry.outcome.exit_code for entry in found.entries] == [0, 2]
    assert "d.npz: sha256 was" in found.entries[1].outcome.error
    assert "since this run was planned" in found.entries[1].outcome.error


def test_a_file_that_changes_between_planning_and_reading_is_rejected(folder: Path) -> None:
    scenario = from_dict(SMALL)
    planned = hash_input_files(scenario)
    write_inputs(folder, 1)
    with pytest.raises(ScenarioError, match=r"data\.path: .*d\.npz: sha256 .*planned"):
        build_experiment(scenario, None, planned)


def test_a_file_that_changes_while_it_is_read_is_rejected(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    scenario = from_dict(SMALL)
    load = type(scenario.data).load

    def slowly(*given: Any) -> Any:
        loaded = load(*given)
        write_inputs(folder, 1)
        return loaded

    monkeypatch.setattr(type(scenario.data), "load", slowly)
    with pytest.raises(ScenarioError, match=r"data\.path: .*d\.npz: sha256 .*read"):
        build_experiment(scenario)


def test_input_change_during_run_is_reported_but_has_no_effect(folder: Path) -> None:
    undisturbed = fedsim.run("traced.yaml", out="undisturbed")
    sink = NoticeSink()

    def at(phase: str, round: int) -> None:
        if round == 2:
            write_inputs(folder, 1)

    run = execute_run(fedsim.api.read("traced.yaml", {}), out="run", on_phase=at, sinks=[sink])
    assert run.summary["params_sha256"] == undisturbed.summary["params_sha256"]
    assert run.summary["inputs"] == undisturbed.summary["inputs"]
    assert [notice.text.split(": sha256")[0] for notice in sink.notices if notice.kind != "unreliable-variance"] == [
        f"data.path: {folder}/d.npz",
        f"participation.file: {folder}/t.csv",
    ]


def scheduled(folder: Path, change: Callable[[], None]) -> fedsim.Run:
    write_schedule(folder / "s.npz", Full().process(EnvironmentInfo(0, 4)), 4)

    def at(phase: str, round: int) -> None:
        if (phase, round) == ("choose", 3):
            change()

    scenario = from_dict({**SMALL, "participation": {"kind": "schedule", "file": "s.npz"}})
    return execute_run(scenario, out="run", on_phase=at)


def test_overwriting_schedule_file_stops_run(folder: Path) -> None:
    def change() -> None:
        with (folder / "s.npz").open("r+b") as file:
            file.write(bytes(100))

    with pytest.raises(InputsChangedError, match=r"participation\.file: .*s\.npz: "):
        scheduled(folder, change)


def test_replacing_schedule_file_does_not_stop_run(folder: Path) -> None:
    def change() -> None:
        (folder / "other.npz").write_bytes(b"another")
        (folder / "other.npz").rename(folder / "s.npz")

    assert scheduled(folder, change).status == "completed"


def test_changed_edge_list_is_reread_in_same_process(folder: Path) -> None:
    gossip = {
        **SMALL,
        "data": {"dataset": "quadratic", "centers": [[0.0], [2.0], [6.0]]},
        "model": {"name": "point", "init": [4.0]},
        "strategy": {"name": "gossip", "topology": {"kind": "edges", "path": "g.txt"}},
    }
    (folder / "g.txt").write_text("0 1\n1 2\n")
    line = fedsim.run(gossip, out="line")
    (folder / "g.txt").write_text("0 1\n1 2\n2 0\n")
    ring = fedsim.run(gossip, out="ring")
    assert ring.summary["scenario_hash"] != line.summary["scenario_hash"]
    assert ring.summary["params_sha256"] != line.summary["params_sha256"]
