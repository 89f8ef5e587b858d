"""The runs of a study share a process, and give the results of separate runs, even if one of them fails."""

from __future__ import annotations

import gc
import os
import signal
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from weakref import WeakSet

import pytest

import fedsim
from fedsim.clients.kernels.lanes.batching import LazyLaneTrainingResults
from fedsim.clients.node import Node
from fedsim.clients.training import Trainer
from fedsim.run_folder.formats.summary import read_summary
from fedsim.scenario import from_dict
from fedsim.study.comparison.compare import compare
from fedsim.study.sweep import sweep
from fedsim.system.signals import Stopped, get_stop_signals
from tests.study_workers import kill_study_workers

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("quick_studies")]

SCENARIO: dict[str, Any] = {
    "name": "lanes",
    "rounds": 5,
    "data": {"dataset": "digits", "clients": 23, "partition": {"kind": "dirichlet", "alpha": 0.3}},
    "model": {"name": "mlp", "hidden": [9]},
    "client": {"local_steps": 2, "batch_size": 16, "lr": 0.1},
    "participation": {"kind": "bernoulli", "probabilities": 0.4},
    "evaluate": {"every": 2},
    "engine": {"kind": "serial", "nodes": 3},
}
RULES = [
    {"name": "fedavg"},
    {"name": "fedstale", "beta": 0.5},
    {"name": "mifa"},
    {"name": "scaffold"},
    {"name": "feddyn"},
]


def hashes(folder: Path) -> dict[str, Any]:
    """Return how each run of a study ended, by its folder."""
    found = {path.parent.name: read_summary(path.parent) for path in folder.glob("*/summary.json")}
    names = ("status", "rounds", "params_sha256", "schedule_hash", "final")
    return {name: {key: summary.get(key) for key in names} for name, summary in sorted(found.items())}


def test_the_runs_of_a_study_equal_separate_runs(tmp_path: Path) -> None:
    messages: list[str] = []
    scenario = from_dict(SCENARIO | {"compare": RULES})
    study = compare(scenario, seeds=1, out=tmp_path / "study", parallel=1, on_progress=messages.append)
    assert "5 runs, one after the other" in messages
    for rule, entry in zip(RULES, study.entries, strict=True):
        alone = fedsim.run(SCENARIO | {"strategy": rule}, out=tmp_path / entry.label)
        assert alone.summary["params_sha256"] == entry.outcome.summary["params_sha256"]


def test_diverged_or_stopped_run_does_not_affect_others(tmp_path: Path) -> None:
    settings = SCENARIO | {
        "strategy": {"name": "fedavg"},
        "client": SCENARIO["client"] | {"local_steps": 3, "weight_decay": 0.001},
        "sweep": {"client.lr": [0.1, 0.05, 1e20], "seed": [1, 2]},
        "stop": {"max_bytes": 120_000},
    }
    seeds: list[int] = []
    together = sweep(
        settings, out=tmp_path / "together", parallel=1, on_result=lambda one: seeds.append(one.outcome.summary["seed"])
    )
    ended = [point.outcome.status for point in together.points if point.outcome]
    assert ended == ["stopped"] * 4 + ["diverged"] * 2
    # The data of a seed are loaded once.
    assert seeds == [1, 1, 1, 2, 2, 2]


def test_client_error_fails_only_its_own_run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    lanes = Trainer.train_lanes

    def failing_train_lanes(
        self: Trainer, params: Any, clients: Any, round: int, *rest: Any, **named: Any
    ) -> Iterator[Any]:
        for result in lanes(self, params, clients, round, *rest, **named):
            if round == 3 and self._seed == 1 and 4 in result.clients:
                raise ValueError("the disk is empty")
            yield result

    of = LazyLaneTrainingResults.iterate_lanes

    def failing_iterate_lanes(self: LazyLaneTrainingResults, numbers: range) -> Iterator[Any]:
        for number, result in zip(numbers, of(self, numbers), strict=True):
            kernel: Any = self._lanes[number].kernel
            if kernel.seed == 1 and 4 in result.clients:  # The clients are then retried one at a time.
                raise ValueError("the disk is empty")
            yield result

    monkeypatch.setattr(Trainer, "train_lanes", failing_train_lanes)
    monkeypatch.setattr(LazyLaneTrainingResults, "iterate_lanes", failing_iterate_lanes)
    participation = {"kind": "full"}
    settings = SCENARIO | {"participation": participation, "compare": RULES[:2]}
    together = compare(from_dict(settings), seeds=3, out=tmp_path / "together", parallel=1)
    ended = {(entry.label, entry.seed): entry.outcome.status for entry in together.entries}
    assert ended == {(label, seed): "failed" if seed == 1 else "completed" for label, seed in ended}
    assert "the disk is empty" in together.failed[0].outcome.error


def test_an_interrupted_study_resumes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    from fedsim.engine.round import loop

    record = loop.RoundLoop.record_round
    count = 0

    def recorded(self: Any, round: int, *rest: Any, **named: Any) -> None:
        nonlocal count
        record(self, round, *rest, **named)
        count += 1
        if count == 8:
            os.kill(os.getpid(), signal.SIGINT)

    monkeypatch.setattr(loop.RoundLoop, "record_round", recorded)
    scenario = from_dict(SCENARIO | {"compare": RULES[:2]})
    with pytest.raises(Stopped):
        compare(scenario, seeds=2, out=tmp_path / "together", parallel=1, signals=get_stop_signals())
    saved = hashes(tmp_path / "together")
    assert sorted((one["status"], one["rounds"]) for one in saved.values()) == [("completed", 5), ("interrupted", 3)]
    compare(scenario, seeds=2, out=tmp_path / "together", parallel=1)
    compare(scenario, seeds=2, out=tmp_path / "alone", parallel=1)
    assert hashes(tmp_path / "together") == hashes(tmp_path / "alone")


def test_finished_runs_leave_the_memory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    living, counts, begin = WeakSet[Trainer](), list[int](), Node.begin_task

    def counted(node: Node, task: Any) -> Any:
        living.add(node.trainer)
        counts.append(len(living))
        return begin(node, task)

    monkeypatch.setattr(Node, "begin_task", counted)
    monkeypatch.setattr("fedsim.system.garbage_collection.MAX_UNCOLLECTED_BYTES", 0)
    gc.disable()
    try:
        compare(from_dict(SCENARIO | {"compare": [{"name": "mifa"}]}), seeds=3, out=tmp_path / "study", parallel=1)
    finally:
        gc.enable()
    assert max(counts) == 1


@pytest.mark.parametrize(("steps", "pattern"), [(2, "4 runs, one after"), (20_000, "2 processes")])
def test_only_heavy_studies_use_several_processes(
    steps: int, pattern: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def enough(message: str) -> None:
        raise LookupError(message)

    monkeypatch.setattr("fedsim.study.execution.workers.count_usable_cores", lambda: 2)
    scenario = from_dict(SCENARIO | {"compare": RULES[:2], "client": {"local_steps": steps}})
    with pytest.raises(LookupError, match=pattern):
        compare(scenario, seeds=2, out=tmp_path / "study", on_progress=enough)


@pytest.mark.full
def test_the_same_command_completes_the_runs_of_killed_workers(tmp_path: Path) -> None:
    killed = False

    def kill(point: Any) -> None:
        nonlocal killed
        if not killed:
            killed = True
            kill_study_workers()

    settings = SCENARIO | {"strategy": {"name": "mifa"}, "sweep": {"client.lr": [0.1, 0.05], "seed": [1, 2]}}
    sweep(settings, out=tmp_path / "together", parallel=2, on_result=kill)
    together = sweep(settings, out=tmp_path / "together", parallel=2)
    assert [point.outcome.status for point in together.points if point.outcome] == ["completed"] * 4
    sweep(settings, out=tmp_path / "alone", parallel=1)
    assert hashes(tmp_path / "together") == hashes(tmp_path / "alone")
