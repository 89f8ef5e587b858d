"""Runs of a study that train in one batch give the same results as separate runs, even if one of them fails."""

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
from fedsim.study.execution.lanes import RunBatchingPlan, compute_batch_compatibility_key, group_runs_for_batching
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


def test_batched_runs_equal_separate_runs(tmp_path: Path) -> None:
    messages: list[str] = []
    scenario = from_dict(SCENARIO | {"compare": RULES, "strategy": {"name": "fedavg", "weights": "uniform"}})
    together = compare(scenario, seeds=2, out=tmp_path / "together", parallel=1, on_progress=messages.append)
    compare(scenario, seeds=2, out=tmp_path / "alone", parallel=1, lanes=False, on_progress=messages.append)
    assert hashes(tmp_path / "together") == hashes(tmp_path / "alone")
    assert ["batch" in message for message in messages] == [True, False]
    assert [entry.label for entry in together.entries[:5]] == [rule["name"] for rule in RULES]
    for entry in together.entries[:2]:
        alone = fedsim.run(SCENARIO | {"strategy": RULES[together.entries.index(entry)]}, out=tmp_path / entry.label)
        assert alone.summary["params_sha256"] == entry.outcome.summary["params_sha256"]


def test_adaptive_learning_rates_stay_separate_per_run(tmp_path: Path) -> None:
    paced = [{"name": "fedhyper", "form": "cl", "bound": bound} for bound in (1.1, 3.0)]
    scenario = from_dict(SCENARIO | {"compare": [{"name": "fedavg", "correction": one} for one in paced]})
    for folder, lanes in (("together", True), ("alone", False)):
        compare(scenario, seeds=1, out=tmp_path / folder, parallel=1, lanes=lanes, on_progress=lambda _: None)
    ends = hashes(tmp_path / "together")
    assert ends == hashes(tmp_path / "alone")
    assert len({end["params_sha256"] for end in ends.values()}) == 2


def test_diverged_or_stopped_run_does_not_affect_others(tmp_path: Path) -> None:
    settings = SCENARIO | {
        "strategy": {"name": "fedavg"},
        "client": SCENARIO["client"] | {"local_steps": 3, "weight_decay": 0.001},
        "sweep": {"client.lr": [0.1, 0.05, 1e20], "seed": [1, 2]},
        "stop": {"max_bytes": 120_000},
    }
    together = sweep(settings, out=tmp_path / "together", parallel=1)
    ended = [point.outcome.status for point in together.points if point.outcome]
    assert ended == ["stopped"] * 4 + ["diverged"] * 2
    sweep(settings, out=tmp_path / "alone", parallel=1, lanes=False)
    assert hashes(tmp_path / "together") == hashes(tmp_path / "alone")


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
    compare(from_dict(settings), seeds=3, out=tmp_path / "alone", parallel=1, lanes=False)
    assert hashes(tmp_path / "together") == hashes(tmp_path / "alone")


def test_interrupt_saves_all_batched_runs_for_resume(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    from fedsim.engine.round import loop

    record = loop.RoundLoop.record_round
    count = 0

    def recorded(self: Any, round: int, *rest: Any, **named: Any) -> None:
        nonlocal count
        record(self, round, *rest, **named)
        count += 1
        if count == 10:
            os.kill(os.getpid(), signal.SIGINT)

    monkeypatch.setattr(loop.RoundLoop, "record_round", recorded)
    scenario = from_dict(SCENARIO | {"compare": RULES[:2]})
    with pytest.raises(Stopped):
        compare(scenario, seeds=2, out=tmp_path / "together", parallel=1, signals=get_stop_signals())
    saved = hashes(tmp_path / "together")
    assert {one["status"] for one in saved.values()} == {"interrupted"}
    assert sorted(one["rounds"] for one in saved.values()) == [2, 2, 3, 3]
    compare(scenario, seeds=2, out=tmp_path / "together", parallel=1)
    compare(scenario, seeds=2, out=tmp_path / "alone", parallel=1, lanes=False)
    assert hashes(tmp_path / "together") == hashes(tmp_path / "alone")


def test_runs_are_grouped_by_compatible_settings() -> None:
    scenarios = [
        from_dict(SCENARIO | {"seed": seed, "strategy": rule, "client": SCENARIO["client"] | {"lr": lr}})
        for seed in (2, 1)
        for rule in RULES[:2]
        for lr in (0.1, 0.2)
    ]
    other = from_dict(SCENARIO | {"model": {"name": "linear"}})
    assert group_runs_for_batching([*scenarios, other], 1).groups == ((4, 5, 6, 7, 0, 1, 2, 3), (8,))
    assert group_runs_for_batching(scenarios, 2).groups == ((0, 1, 2, 3), (4, 5, 6, 7))
    assert max(len(group) for group in group_runs_for_batching(scenarios, 1, max_group_size=3).groups) == 3
    assert group_runs_for_batching(scenarios, 1, lanes=False) == RunBatchingPlan(
        tuple((place,) for place in range(8)), 1
    )
    assert compute_batch_compatibility_key(from_dict(SCENARIO | {"client": {"lane": 1}})) is None


@pytest.mark.parametrize(
    ("kinds", "parallel", "sizes"),
    [
        ((12, 3), 2, [6, 6, 2, 1]),
        ((16, 1), 8, [2] * 8 + [1]),
        ((4,) * 6, 2, [4] * 6),
        ((132,), 2, [33] * 4),
    ],
)
def test_groups_are_balanced_over_processes(kinds: tuple[int, ...], parallel: int, sizes: list[int]) -> None:
    scenarios = [from_dict(SCENARIO | {"client": {"local_steps": steps + 1}}) for steps in range(len(kinds))]
    found = group_runs_for_batching(
        [one for one, count in zip(scenarios, kinds, strict=True) for _ in range(count)], parallel
    )
    assert (found.num_processes, [len(group) for group in found.groups]) == (parallel, sizes)


def test_a_run_that_cannot_be_batched_starts_first() -> None:
    scenarios = [from_dict(SCENARIO)] * 10 + [from_dict(SCENARIO | {"client": {"local_steps": 1, "lane": 1}})]
    first, *batches = group_runs_for_batching(scenarios, 2).groups
    assert (first, len(batches), sum(batches, ())) == ((10,), 6, tuple(range(10)))


def test_runs_beyond_memory_budget_wait_for_earlier_runs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    living, counts, begin = WeakSet[Trainer](), list[int](), Node.begin_task

    def counted(node: Node, task: Any) -> Any:
        living.add(node.trainer)
        counts.append(len(living))
        return begin(node, task)

    scenario = from_dict(SCENARIO | {"compare": [{"name": "mifa"}], "model": {"name": "mlp", "hidden": [300]}})
    compare(scenario, seeds=3, out=tmp_path / "at once", parallel=1)
    monkeypatch.setattr(Node, "begin_task", counted)
    monkeypatch.setattr("fedsim.study.execution.lanes.MEMORY_BUDGET_BYTES", 12 << 20)  # a run holds some 8 MB
    gc.disable()
    try:
        compare(scenario, seeds=3, out=tmp_path / "in turn", parallel=1)
    finally:
        gc.enable()
    assert max(counts) == 2
    assert hashes(tmp_path / "in turn") == hashes(tmp_path / "at once")


@pytest.mark.parametrize(("steps", "pattern"), [(2, "4 runs .*batch"), (20_000, "2 processes")])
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
def test_runs_of_killed_worker_are_completed(tmp_path: Path) -> None:
    killed = False

    def kill(point: Any) -> None:
        nonlocal killed
        if not killed:
            killed = True
            kill_study_workers()

    settings = SCENARIO | {"strategy": {"name": "mifa"}, "sweep": {"client.lr": [0.1, 0.05], "seed": [1, 2]}}
    together = sweep(settings, out=tmp_path / "together", parallel=2, on_result=kill)
    assert [point.outcome.status for point in together.points if point.outcome] == ["completed"] * 4
    sweep(settings, out=tmp_path / "alone", parallel=1, lanes=False)
    assert hashes(tmp_path / "together") == hashes(tmp_path / "alone")
