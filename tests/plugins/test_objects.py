from __future__ import annotations

import gc
import weakref
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from torch import nn

import fedsim
from fedsim.api import read
from fedsim.core import EnvironmentInfo, LinearSum, Rule, ScenarioError
from fedsim.plugins.errors import PluginError
from fedsim.run_folder.formats.summary import read_summary
from fedsim.study.execution.run_execution import PlannedRun, SequentialScenarioRunner, find_finished_run
from fedsim.system.signals import get_stop_signals

BASE = {
    "name": "objects",
    "rounds": 2,
    "client": {"local_steps": 1, "batch_size": 8, "lr": 0.1},
    "model": {"name": "linear"},
    "data": {"dataset": "digits", "clients": 4},
    "checkpoint": {"every": 2},
}


def halved(width: int) -> Any:
    """Return a rule whose class is defined inside a function, so that it cannot be imported."""

    @dataclass(frozen=True, kw_only=True)
    class Halved(Rule):
        by: float = 2.0

        def start(self, params: Any, population: Any) -> Any:
            return population

        def ask(self, state: Any, cohort: Any) -> Any:
            return {"update": LinearSum(state.weights[cohort.clients])}

        def step(self, state: Any, cohort: Any, sums: Any) -> Any:
            return state, sums["update"] / self.by if len(cohort) else None

    return Halved(by=width)


class Sticky:
    """A participation process and partition that counts its calls."""

    def __init__(self, clients: int = 4) -> None:
        self.clients, self.asked = clients, 0

    def cohort(self, round: int) -> list[int]:
        self.asked += 1
        return [self.asked % self.clients]

    def owners(self, labels: Any, clients: int, seed: int) -> Any:
        self.asked += 1
        return np.arange(len(labels)) // self.asked % clients


def test_each_run_gets_its_own_copy_of_an_object() -> None:
    process_object, partition = Sticky(), Sticky()
    changes = {"participation": process_object, "data": {**BASE["data"], "partition": {"kind": partition}}}
    worlds = [read(BASE, changes) for _ in range(2)]
    cohorts = [
        [world.participation.process(EnvironmentInfo(1, 4)).cohort(1).tolist() for world in worlds] for _ in range(2)
    ]
    first, second = (world.load_data() for world in worlds)
    assert cohorts == [[[1], [1]], [[1], [1]]]
    assert first.label_counts().tolist() == second.label_counts().tolist()
    assert (process_object.asked, partition.asked) == (0, 0)


def test_objects_are_released_when_no_scenario_uses_them() -> None:
    x, net = np.zeros((60, 3), np.float32), nn.Linear(3, 2)
    held = weakref.ref(x), weakref.ref(net)
    world = read(BASE, {"data": (x, np.arange(60) % 2), "model": net})
    world.load_data()
    del x, net, world
    read(BASE, {"model": nn.Linear(3, 2)})
    gc.collect()
    assert [one() for one in held] == [None, None]


def test_an_object_that_cannot_be_copied_is_rejected() -> None:
    process_object = Sticky()
    process_object.clients = (number for number in (4,))  # type: ignore[assignment]
    with pytest.raises(PluginError, match=r"copied .TypeError: .*generator.*its class"):
        read(BASE, {"participation": process_object}).participation.process(EnvironmentInfo(1, 4))


class Keyed:
    """Two clients by numpy's own generator, whose keys have 64 bits."""

    def __init__(self, world: Any) -> None:
        self.seed = world.seed

    def cohort(self, round: int) -> Any:
        return np.random.Generator(np.random.Philox(key=[self.seed, round])).permutation(4)[:2]


def test_custom_process_inside_a_combination_gets_a_64_bit_seed() -> None:
    scenario = read(BASE, {"participation": {"kind": "all_of", "processes": [{"kind": Keyed}]}})
    assert len(scenario.participation.process(EnvironmentInfo(1, 4)).cohort(1)) == 2


class Tossed:
    """Half of the clients, whatever the round."""

    def __init__(self, world: Any) -> None:
        self.probabilities = np.full(world.num_clients, 0.5)


class Steady(Tossed):
    period = 1

    def cohort(self, round: int) -> list[int]:
        return [round % 4]


class Silent(Tossed):
    cohort = Steady.cohort


class Striped(Tossed):
    period = 2
    cohort = Steady.cohort

    def expected(self, round: int) -> list[float]:
        return [round % 2, 1 - round % 2, 0.5, 0.5]


@pytest.mark.parametrize(
    ("process", "known"), [(Steady, [0.3125] * 4), (Striped, [0.375, 0.25, 0.3125, 0.3125]), (Silent, None)]
)
def test_modulated_custom_process_reports_probabilities_if_periodic(process: type, known: list[float] | None) -> None:
    stairs = {"kind": "staircase", "period": 6, "low": 0.25}
    scenario = read(BASE, {"participation": {"kind": process, "modulate": stairs}})
    found = scenario.participation.process(EnvironmentInfo(1, 4)).probabilities
    assert (None if found is None else found.tolist()) == known


@pytest.mark.slow
def test_object_without_source_must_be_passed_again_to_resume(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    rule = halved(2)
    first = fedsim.run(BASE, strategy=rule, out="r")
    assert first.summary["unhashed"] == ["strategy.name: halved.<locals>.Halved"]
    with pytest.raises(ScenarioError, match="Halved"):
        fedsim.resume("r", rounds=3)
    with pytest.raises(ScenarioError, match=r"strategy.by: was 2.0, now 3.0"):
        fedsim.resume("r", rounds=3, strategy=halved(3))
    longer = fedsim.resume("r", rounds=3, strategy=rule)
    whole = fedsim.run({**BASE, "rounds": 3}, strategy=rule, out="whole")
    assert longer.summary["params_sha256"] == whole.summary["params_sha256"]


@dataclass(frozen=True)
class Size:
    width: int = 4
    depth: int = 1


def sized(size: Size, last: Size | None = None) -> nn.Module:
    return nn.Linear(size.width, 1)


def test_dataclass_options_can_be_given_as_objects() -> None:
    given = read(BASE, {"model": {"size": Size(width=8), "name": sized, "last": Size()}})
    plain = read(BASE, {"model": {"name": sized, "size": {"width": 8}, "last": {}}})
    assert given == plain == read(BASE, {"model": sized, "model__size": Size(width=8), "model__last": {"width": 4}})
    assert read(given, {"model__size__depth": 2}).model.size == Size(8, 2)


def test_numpy_scalars_are_accepted_as_rule_options(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    given = fedsim.run(BASE, strategy=halved(np.float64(2)), out="r")
    plain = fedsim.run(BASE, strategy=halved(2), out="s")
    assert given.summary["params_sha256"] == plain.summary["params_sha256"]


@pytest.mark.slow
def test_arrays_are_hashed_by_content_and_lambdas_are_unhashed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    draw = np.random.default_rng(1)
    arrays = {"x": draw.normal(size=(80, 3)).astype(np.float32), "y": np.arange(80) % 2}

    def run(out: str, **given: Any) -> Any:
        return fedsim.run({**BASE, "data": {"dataset": arrays, "clients": 4}}, out=out, **given).summary

    first = run("a", model=lambda num_classes: nn.Sequential(nn.Flatten(), nn.Linear(3, num_classes)))
    assert [line.split(":")[0] for line in first["unhashed"]] == ["model.name"]
    one, other = run("b"), run("c", data={"dataset": {**arrays, "x": arrays["x"] + 1}, "clients": 4})
    assert "unhashed" not in one
    assert one["scenario_hash"] != other["scenario_hash"]
    again = fedsim.resume("b", rounds=3, data={"dataset": arrays, "clients": 4})
    assert again.summary["rounds"] == 3
    with pytest.raises(ScenarioError, match="source"):
        fedsim.resume("c", rounds=3, data={"dataset": arrays, "clients": 4})


@pytest.mark.slow
def test_resume_distinguishes_objects_with_the_same_name(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    numbers = np.random.default_rng(1).normal(size=(80, 4)).astype(np.float32)
    scenario = {**BASE, "model": {"name": "linear-regression"}, "data": {"dataset": (numbers[:, 1:], numbers[:, 0])}}
    scenario["data"]["clients"] = 4
    given: dict[str, Any] = {
        "loss": lambda output, y: (output.reshape(y.shape) - y).abs(),
        "metrics": [lambda output, y: (output.reshape(y.shape) - y) ** 2],
    }
    whole = fedsim.run({**scenario, "rounds": 4}, out="whole", **given)
    fedsim.run(scenario, out="r", **given)
    longer = fedsim.resume("r", rounds=4, data=scenario["data"], **given)
    assert longer.final == whole.final
    assert longer.summary["params_sha256"] == whole.summary["params_sha256"]


@pytest.mark.slow
def test_module_instance_is_accepted_and_not_modified(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    module = nn.Sequential(nn.Flatten(), nn.Linear(64, 10))
    nn.init.zeros_(module[1].weight)
    first = fedsim.run(BASE, model=module, out="r")
    assert first.summary["unhashed"]
    assert not module[1].weight.any()
    longer, whole = fedsim.resume("r", rounds=3, model=module), fedsim.run({**BASE, "rounds": 3}, model=module, out="w")
    assert longer.summary["params_sha256"] == whole.summary["params_sha256"] != first.summary["params_sha256"]


@pytest.mark.slow
def test_finished_run_is_reused_only_for_the_same_unchanged_objects(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def wide(hidden: int) -> Any:
        return lambda: nn.Sequential(nn.Flatten(), nn.Linear(64, hidden), nn.Linear(hidden, 10))

    def is_reused(model: Any) -> bool:
        return (
            find_finished_run(tmp_path / "r", PlannedRun.from_scenario("one", read(BASE, {"model": model}))) is not None
        )

    def train(model: Any) -> Any:
        return batch.run(read(BASE, {"model": model}), tmp_path / "r").summary["params_sha256"]

    narrow, module = wide(2), nn.Sequential(nn.Flatten(), nn.Linear(64, 10))
    with SequentialScenarioRunner(get_stop_signals()) as batch:
        first = train(narrow)
        assert is_reused(narrow)
        assert not is_reused(wide(3))
        assert train(wide(3)) != first, "it is trained anew where another one was"
        before = train(module)
        assert is_reused(module)
        nn.init.zeros_(module[1].weight)
        assert not is_reused(module)
        assert train(module) != before
    assert is_reused(module)
    monkeypatch.setattr("fedsim.scenario.plugins._objects_by_run", {})  # as in another process
    assert not is_reused(module)


def test_bare_arrays_keep_the_partition_of_the_scenario() -> None:
    x, y = np.zeros((60, 3), np.float32), np.arange(60) % 2
    partitioned = {**BASE, "data": {"dataset": "digits", "clients": 4, "partition": {"kind": "shards"}}}
    pair = (x, y)
    alone, whole = (read(partitioned, {"data": given}) for given in (pair, {**partitioned["data"], "dataset": pair}))
    assert alone.data == whole.data
    assert read(partitioned, {"data": [(x, y), (x, y)]}).data.clients is None


@pytest.mark.slow
@pytest.mark.usefixtures("quick_studies")
def test_compare_and_sweep_accept_objects(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    found = fedsim.compare(BASE, ["fedavg:server_lr=0.5", halved(2)], seeds=1, out="c")
    assert [entry.outcome.status for entry in found.entries] == ["completed"] * 2
    halves = {read_summary(entry.outcome.folder)["params_sha256"] for entry in found.entries}
    assert len(halves) == 1, "half a step of the server is half an update"
    swept = fedsim.sweep({**BASE, "sweep": {"strategy.by": [1.0, 2.0]}}, strategy=halved(2), out="s")
    assert [point.outcome.status for point in swept.points if point.outcome] == ["completed"] * 2
    assert read_summary(swept.points[1].folder)["params_sha256"] in halves
