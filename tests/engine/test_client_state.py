"""Per-client state of rules and corrections is stored like h_i: on any node, in any format, and in checkpoints."""

from __future__ import annotations

from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, ClassVar

import numpy as np
import pytest

import fedsim
from fedsim.clients.memory import Memory
from fedsim.clients.storage_formats import count_row_bytes
from fedsim.core import Cohort, Population, Rule, Task
from fedsim.core.aggregation_requests import Dot, LinearSum, Sums, Vector
from fedsim.engine.run.run import resume
from fedsim.strategies.corrections.scaffold import Scaffold
from fedsim.strategies.fedavg import FedAvg
from tests.engine.matrix import full_except
from tests.strategies.scripted import population, run_round, run_scripted

pytestmark = pytest.mark.slow

SCENARIO: dict[str, Any] = {
    "name": "named memories",
    "seed": 4,
    "rounds": 6,
    "data": {"dataset": "digits", "clients": 11, "partition": {"kind": "dirichlet", "alpha": 0.5}},
    "model": {"name": "linear"},
    "client": {"local_steps": 3, "batch_size": 8, "lr": 0.1},
    "participation": {"kind": "bernoulli", "probabilities": 0.5},
    "evaluate": {"every": 6},
    "checkpoint": {"every": 2},
}
STRATEGIES: dict[str, dict[str, Any]] = {
    "fedau-scaffold": {"name": "fedau", "correction": {"name": "scaffold"}},
    "fedstale-feddyn": {"name": "fedstale", "correction": {"name": "feddyn"}},
    "amplified": {"name": "amplified_scaffold", "period": 3, "factor": 1.5},
    "fedvarp-admm": {"name": "fedvarp", "correction": {"name": "fedadmm"}},
    "mifa-mime": {"name": "mifa", "correction": {"name": "mime-lite"}},
}


@pytest.mark.parametrize("strategy", full_except(STRATEGIES, "fedstale-feddyn", "amplified"))
def test_resumed_run_equals_uninterrupted_run(strategy: str, tmp_path: Path) -> None:
    coarse = {"dtype": "int8", "tier": "disk"} if strategy == "fedstale-feddyn" else {}
    scenario = SCENARIO | {"strategy": STRATEGIES[strategy], "memory": coarse}
    whole = fedsim.run(scenario, out=tmp_path / "whole")
    fedsim.run(scenario | {"rounds": 3}, out=tmp_path / "part")
    resumed = resume(tmp_path / "part", rounds=6)
    assert resumed.summary["params_sha256"] == whole.summary["params_sha256"]


@pytest.mark.parametrize("nodes", [1, 3])
def test_number_of_nodes_affects_only_rounding(nodes: int, tmp_path: Path) -> None:
    scenario = SCENARIO | {"strategy": STRATEGIES["fedau-scaffold"]}
    one, other = (
        fedsim.run(scenario | {"engine": {"kind": "serial", "nodes": count}}, out=tmp_path / str(count))
        for count in (4, nodes)
    )
    ends = []
    for run in (one, other):
        with np.load(run.folder / "params.npz") as params:
            ends.append(np.concatenate([params[name].ravel() for name in params.files]))
    np.testing.assert_allclose(ends[0], ends[1], atol=1e-5)


def test_two_hosts_equal_serial(two_hosts: dict[str, Any], tmp_path: Path) -> None:
    scenario = SCENARIO | {"strategy": STRATEGIES["fedstale-feddyn"], "memory": {"dtype": "int8"}}
    serial = fedsim.run(scenario, out=tmp_path / "serial")
    spread = fedsim.run(scenario | {"engine": two_hosts}, out=tmp_path / "hosts")
    assert spread.summary["params_sha256"] == serial.summary["params_sha256"]


@pytest.mark.parametrize(
    ("strategy", "dtype", "most"),
    [
        *(("scaffold", dtype, 1e-12) for dtype in ("float32", "bfloat16", "int8")),
        *(("feddyn", dtype, 1e-6) for dtype in ("bfloat16", "int8")),  # The clients add their deltas in float32.
        ({"name": "ifca", "clusters": 2, "inner": "scaffold"}, "float32", 1e-12),
    ],
)
def test_running_mean_of_control_variates_does_not_drift(
    strategy: Any, dtype: str, most: float, tmp_path: Path
) -> None:
    scenario = SCENARIO | {"strategy": strategy, "memory": {"audit": 1, "dtype": dtype}}
    drift = fedsim.run(scenario, out=tmp_path / "run").rounds.query("metric == 'control_drift'")["value"]
    assert len(drift) == 6
    assert drift.max() < most


def test_fedadmm_converges_with_rounded_state(tmp_path: Path) -> None:
    """FedADMM's model is the mean of what its clients have sent, so it must follow the rounded stored values."""
    numbers = {"dataset": "quadratic", "centers": [[0.0, 3.0, 1.0], [4.0, 1.0, 7.0]], "curvature": [1.0, 3.0]}
    scenario = {
        **{"name": "rounded", "seed": 1, "rounds": 200, "data": numbers, "model": {"name": "point", "init": [1, 1, 1]}},
        "client": {"local_steps": 5, "lr": 0.05},
        "strategy": {"name": "fedavg", "correction": {"name": "fedadmm"}},
        "memory": {"dtype": "bfloat16"},
        "engine": {"kind": "serial"},
    }
    with np.load(fedsim.run(scenario, out=tmp_path / "run").folder / "params.npz") as params:
        assert params["point"].tolist() == pytest.approx([3.0, 1.5, 5.5], abs=0.03)


def test_int8_rounding_is_unbiased_and_reproducible() -> None:
    row = np.random.default_rng(0).standard_normal(500).astype(np.float32)
    rows, clients = np.tile(row, (400, 1)), np.arange(400)
    memory, other = (Memory(500, "int8", seed=3, name="control") for _ in range(2))
    memory.begin_round(1)
    memory.write(clients, rows)
    memory.commit()
    _, kept = memory.read(clients)
    step = float(np.abs(row).max()) / 127
    assert float(np.abs(kept - rows).max()) <= step * 1.001
    assert float(np.abs(kept.mean(axis=0) - row).max()) < 5 * step / np.sqrt(400 * 12) * 2
    other.begin_round(1)
    assert other.round_to_storage_format(clients[7:9], rows[7:9]).tobytes() == kept[7:9].tobytes()
    other.begin_round(2)
    assert other.round_to_storage_format(clients[7:9], rows[7:9]).tobytes() != kept[7:9].tobytes()
    assert count_row_bytes(500, "int8") == 504


@dataclass(frozen=True)
class ReceivedSums:
    """The sums that the rule below received in its last step."""

    all: Vector
    products: Vector
    steps: float
    population: Population


@dataclass(frozen=True, kw_only=True)
class RequestsEverything(Rule):
    """Requests a sum over all stored updates, and three dot products."""

    linear: ClassVar[bool] = False
    stores_updates: ClassVar[bool] = True

    def start(self, params: Any, population: Population) -> ReceivedSums:
        return ReceivedSums(np.zeros(len(params)), np.zeros(3), 0.0, population)

    def ask(self, state: ReceivedSums, cohort: Cohort) -> dict[str, LinearSum | Dot]:
        ones, everybody = np.ones(len(cohort)), np.arange(1.0, state.population.num_clients + 1)
        return {
            "update": LinearSum(ones),
            "all": LinearSum(10.0 * everybody, everybody, over="all memories"),
            "delta delta": Dot(ones),
            "delta h": Dot(2 * ones, "delta", "h"),
            "h h": Dot(ones, "h", "h"),
        }

    def step(self, state: ReceivedSums, cohort: Cohort, sums: Sums) -> tuple[ReceivedSums, Vector]:
        products = np.concatenate([sums[name] for name in ("delta delta", "delta h", "h h")])
        steps = cohort.statistics.get("steps", 0.0)
        return replace(state, all=sums["all"], products=products, steps=steps), sums["update"]


def delta(round: int, client: int) -> list[float]:
    return [float(round), float(client + 1)]


@pytest.mark.parametrize("nodes", [1, 2, 3])
def test_sums_over_all_memories_and_dot_products_match_hand_calculation(nodes: int) -> None:
    cohorts = [[0, 1], [1, 3], []]
    seen = []
    _, strategy, grid = run_scripted(RequestsEverything(), population(4), [[]], delta, size=2, nodes=nodes)
    for number, clients in enumerate(cohorts, start=2):
        strategy.participation = lambda round, clients=clients: np.array(clients, np.int64)
        run_round(strategy, grid, number)
        assert strategy.state is not None
        seen.append(strategy.state.rule)
    # round 2: clients 0 and 1 for the first time, weights 10 (i + 1); no other client has a stored update
    assert seen[0].all.tolist() == [10 * 2 + 20 * 2, 10 * 1 + 20 * 2]
    assert seen[0].products.tolist() == [2**2 + 1 + 2**2 + 4, 0.0, 0.0]
    # round 3: 1 and 3 deliver, 0 has its stored update from round 2
    assert seen[1].all.tolist() == [1 * 2 + 20 * 3 + 40 * 3, 1 * 1 + 20 * 2 + 40 * 4]
    assert seen[1].products.tolist() == [9 + 4 + 9 + 16, 2 * (6 + 4), 4 + 4]
    # round 4: no participants, so only stored updates count
    assert seen[2].all.tolist() == [1 * 2 + 2 * 3 + 4 * 3, 1 * 1 + 2 * 2 + 4 * 4]
    assert [one.steps for one in seen] == [4.0, 4.0, 0.0]


def test_missing_memory_counts_as_zero_in_dot_products() -> None:
    @dataclass(frozen=True, kw_only=True)
    class WithoutMemories(RequestsEverything):
        stores_updates: ClassVar[bool] = False

        def ask(self, state: ReceivedSums, cohort: Cohort) -> dict[str, LinearSum | Dot]:
            return {name: asked for name, asked in super().ask(state, cohort).items() if name != "all"}

        def step(self, state: ReceivedSums, cohort: Cohort, sums: Sums) -> tuple[ReceivedSums, Vector]:
            return super().step(state, cohort, {**sums, "all": np.zeros(2)})

    for nodes in (1, 2):
        _, strategy, _ = run_scripted(WithoutMemories(), population(4), [[0, 1], [1, 2, 3]], delta, size=2, nodes=nodes)
        assert strategy.state is not None
        assert strategy.state.rule.products.tolist() == [3 * 2**2 + 2**2 + 3**2 + 4**2, 0.0, 0.0]


def test_repeated_task_updates_stored_vectors_once() -> None:
    rule = FedAvg(correction=Scaffold())
    _, strategy, grid = run_scripted(rule, population(2), [[0, 1]], delta, size=2, nodes=1)
    node = grid.nodes[0]
    order = strategy.build_client_instructions(strategy.state, Cohort(2, np.arange(2)))  # type: ignore[arg-type]  # there is a state
    asked = {"gain": LinearSum(np.ones(2), -np.ones(2), stored=True, of="control")}
    task = Task(2, np.zeros(2, np.float32), np.arange(2), asked, instructions=order)
    one, again = (node.train(task).sums["gain"].tobytes() for _ in range(2))
    assert one == again
    assert node.train(replace(task, round=5)).sums["gain"].tobytes() != one
