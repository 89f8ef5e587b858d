"""Random-walk participation: transition probabilities, stationary distribution, visit counts and whole runs."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest

import fedsim
from fedsim.backends.worker_pool_grid import WorkerPoolGrid
from fedsim.core import EnvironmentInfo, ScenarioError
from fedsim.engine.run.run import resume
from fedsim.graphs.topology import Complete, EdgeList, Regular
from fedsim.participation.client_selection import ClientSelection
from fedsim.participation.modulations.interleaved import Interleaved
from fedsim.participation.modulations.staircase import Staircase
from fedsim.participation.processes.walk import STEPS_PER_BLOCK, RandomWalkTransitions, Walk
from fedsim.scenario import from_dict
from fedsim.server import multi_round_execution
from fedsim.study.inspection.verify import verify

CHORD = ((0, 1), (1, 2), (2, 3), (3, 4), (4, 0), (0, 2))
GRAPH = EdgeList(pairs=CHORD).draw(EnvironmentInfo(0, 5), 0)
X = np.array([3, 1, 2, 1, 1]) / 8


def dense(steps: RandomWalkTransitions, rows: np.ndarray) -> np.ndarray:
    """Convert per-neighbor transition probabilities to a dense matrix (clients, clients)."""
    matrix = np.zeros((5, 5))
    np.add.at(matrix, (np.arange(5)[:, None], steps.neighbors), rows)
    return matrix


def kernel(steps: RandomWalkTransitions, x: np.ndarray) -> np.ndarray:
    return dense(steps, steps.compute_move_probabilities(np.broadcast_to(x, (5, 5)), np.arange(5)))


def test_transitions_match_metropolis_walk_with_self_repellence() -> None:
    steps = RandomWalkTransitions(GRAPH, 1.0)
    np.testing.assert_allclose(dense(steps, steps.base_probabilities)[0], [0, 1 / 3, 1 / 3, 0, 1 / 3], atol=1e-15)
    np.testing.assert_allclose(kernel(steps, X)[0], [0, 0.4, 0.2, 0, 0.4], atol=1e-15)
    np.testing.assert_allclose(dense(steps, steps.base_probabilities)[3], [0, 0, 1 / 3, 1 / 6, 1 / 2], atol=1e-15)


@pytest.mark.parametrize("alpha", [0.0, 1.0, 5.0])
def test_transitions_satisfy_detailed_balance(alpha: float) -> None:
    steps = RandomWalkTransitions(GRAPH, alpha)
    r = (X * 5) ** -alpha
    pi = r * (dense(steps, steps.base_probabilities) @ r)
    flow = (pi / pi.sum())[:, None] * kernel(steps, X)
    np.testing.assert_allclose(flow, flow.T, atol=1e-15)


def test_large_alpha_does_not_overflow() -> None:
    rows = RandomWalkTransitions(GRAPH, 1e5).compute_move_probabilities(
        np.broadcast_to(X * 1e-200, (5, 5)), np.arange(5)
    )
    np.testing.assert_allclose(rows.sum(axis=1), 1.0)
    np.testing.assert_allclose(rows[0], [0.5, 0, 0.5, 0], atol=1e-15)


def spread(alpha: float, runs: int, rounds: int) -> float:
    """Return the number of rounds times the total variance of the visit frequencies over many walks, with gamma 1."""
    steps, rng = RandomWalkTransitions(GRAPH, alpha), np.random.default_rng(int(alpha))
    x, at, everyone = np.full((runs, 5), 0.2), rng.integers(5, size=runs), np.arange(runs)
    for n in range(1, rounds + 1):
        at = steps.move_walkers(x, at, rng.random(runs))
        x *= 1 - 1 / (n + 1)
        x[everyone, at] += 1 / (n + 1)
    return float(rounds * np.trace(np.cov(x.T)))


def theory(alpha: float) -> float:
    steps = RandomWalkTransitions(GRAPH, alpha)
    values = np.sort(np.linalg.eigvalsh(dense(steps, steps.base_probabilities)))[:-1]
    return float(((1 + values) / (1 - values) / (2 * alpha * (1 + values) + 1)).sum() / 5)


@pytest.mark.parametrize(("alpha", "expected"), [(0, 1.040), (1, 0.305), (5, 0.083), (10, 0.044)])
def test_theoretical_visit_variance_matches_reference_values(alpha: float, expected: float) -> None:
    assert theory(alpha) == pytest.approx(expected, abs=5e-4)


@pytest.mark.slow
@pytest.mark.full
@pytest.mark.parametrize("alpha", [0, 1, 5, 10])
def test_visit_variance_matches_theory(alpha: float) -> None:
    assert spread(alpha, 3000, 3000) == pytest.approx(theory(alpha), rel=0.05)


def test_walk_matches_reference_recursion() -> None:
    process = Walk(topology=EdgeList(pairs=CHORD), alpha=2.0, gamma=1.0).process(EnvironmentInfo(3, 5))
    x, (at,) = np.full(5, 0.2), process.get_visit_rates_and_walker_positions(0)[1]
    for round in range(1, 200):
        (visited,) = process.cohort(round)
        row = kernel(RandomWalkTransitions(GRAPH, 2.0), x)[at]
        assert row[visited] > 0
        x, at = x + (np.eye(5)[visited] - x) / (round + 1), visited
        np.testing.assert_allclose(process.get_visit_rates_and_walker_positions(round)[0], x, atol=1e-13)


@pytest.mark.slow
@pytest.mark.parametrize("tokens", [pytest.param(1, marks=pytest.mark.full), 3])
def test_walk_cohorts_do_not_depend_on_query_order(tokens: int) -> None:
    config = Walk(topology=Regular(degree=4), tokens=tokens)
    rounds = [1, STEPS_PER_BLOCK, STEPS_PER_BLOCK + 1, 2 * STEPS_PER_BLOCK + 3, 7]
    forwards = config.process(EnvironmentInfo(5, 20))
    whole = {round: forwards.cohort(round).tolist() for round in range(1, 2 * STEPS_PER_BLOCK + 4)}
    assert all(1 <= len(cohort) <= tokens for cohort in whole.values())
    shuffled = config.process(EnvironmentInfo(5, 20))
    assert [shuffled.cohort(round).tolist() for round in rounds] == [whole[round] for round in rounds]
    assert config.process(EnvironmentInfo(5, 20)).cohort(STEPS_PER_BLOCK + 1).tolist() == whole[STEPS_PER_BLOCK + 1]


def test_complete_graph_is_visited_evenly_and_single_client_works() -> None:
    process = Walk(topology=Complete(), alpha=20.0, gamma=1.0).process(EnvironmentInfo(1, 8))
    visits = np.bincount([process.cohort(round)[0] for round in range(1, 801)], minlength=8)
    assert np.abs(visits - 100).max() <= 3
    assert Walk().process(EnvironmentInfo(1, 1)).cohort(5).tolist() == [0]


SCENARIO: dict[str, Any] = {
    "name": "walk",
    "seed": 2,
    "rounds": 40,
    "data": {"dataset": "digits", "clients": 5},
    "model": {"name": "linear"},
    "client": {"local_steps": 1, "batch_size": 8, "lr": 0.5, "schedule": {"kind": "power", "exponent": 0.9}},
    "participation": {"kind": "walk", "topology": {"kind": "edges", "pairs": [list(pair) for pair in CHORD]}},
    "strategy": {"name": "fedavg", "normalise": "participants"},
    "evaluate": {"every": 40},
}


@pytest.mark.slow
@pytest.mark.usefixtures("quick_hosts")
def test_workers_and_resume_give_identical_results(tmp_path: Path) -> None:
    whole = fedsim.run(SCENARIO | {"engine": {"kind": "serial"}}, out=tmp_path / "whole")
    fedsim.run(SCENARIO | {"rounds": 17, "engine": {"kind": "serial"}}, out=tmp_path / "part")
    resumed = resume(tmp_path / "part", rounds=40)
    spread_out = fedsim.run(SCENARIO | {"engine": {"kind": "processes", "hosts": 2}}, out=tmp_path / "hosts")
    assert whole.rounds.query("metric == 'cohort_size'")["value"].eq(1).all()
    for other in (resumed, spread_out):
        for key in ("params_sha256", "schedule_hash"):
            assert other.summary[key] == whole.summary[key]


@pytest.mark.slow
@pytest.mark.usefixtures("quick_hosts")
def test_blocks_of_rounds_on_workers_match_serial_run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Workers run the 40 rounds in two blocks, with the same metrics and checkpoints as a serial run."""
    messages: list[str] = []
    monkeypatch.setattr(multi_round_execution, "TARGET_BLOCK_S", 1e9)
    original = WorkerPoolGrid.call_nodes

    def call_nodes(self: Any, method: str, arguments: Any) -> Any:
        messages.append(method)
        return original(self, method, arguments)

    monkeypatch.setattr(WorkerPoolGrid, "call_nodes", call_nodes)
    alone = fedsim.run(SCENARIO | {"engine": {"kind": "serial"}}, out=tmp_path / "alone")
    saved = {"engine": {"kind": "processes", "hosts": 2}, "checkpoint": {"every": 10}}
    blocks = fedsim.run(SCENARIO | saved, out=tmp_path / "blocks")
    assert messages.count("run_function") == 2
    assert blocks.summary["params_sha256"] == alone.summary["params_sha256"]
    tables = [run.rounds.query("metric in ('train_loss', 'update_norm', 'bytes_up')") for run in (alone, blocks)]
    assert tables[0]["value"].tolist() == tables[1]["value"].tolist()
    assert verify(blocks.folder).differences == ()


@pytest.mark.parametrize(
    ("changes", "text"),
    [
        ({"topology": {"kind": "fresh_regular"}}, "participation.topology.kind: .*fresh_regular"),
        ({"topology": {"kind": "regular", "degree": 9}}, "participation.topology.degree: must be less than"),
        ({"topology": {"kind": "edges", "pairs": [[0, 1]]}}, "participation.topology: .* 4 parts"),
        ({"topology": {"kind": "edges"}}, "participation.topology: give the edges"),
        ({"tokens": 6}, r"participation.tokens: must not exceed the number of clients \(5\)"),
        ({"gamma": 0.5}, "participation.gamma"),
    ],
)
def test_invalid_walk_options_are_rejected(changes: dict[str, Any], text: str) -> None:
    with pytest.raises(ScenarioError, match=text):
        from_dict(SCENARIO | {"participation": {"kind": "walk", **changes}})


def test_a_rule_that_needs_probabilities_is_rejected() -> None:
    with pytest.raises(ScenarioError, match=r"strategy\.probabilities: .* kind walk"):
        from_dict(
            SCENARIO | {"strategy": {"name": "fedavg", "normalise": "inverse_probability", "probabilities": "known"}}
        )


def test_walk_supports_selection_and_modulation() -> None:
    whole = Walk(tokens=3).process(EnvironmentInfo(1, 12))
    one = Walk(tokens=3, select=ClientSelection(size=1)).process(EnvironmentInfo(1, 12))
    away = Walk(modulate=Staircase(period=4, low=0.1)).process(EnvironmentInfo(1, 12))
    assert all(
        set(one.cohort(round)) < set(whole.cohort(round)) for round in range(1, 30) if whole.cohort(round).size > 1
    )
    assert [one.cohort(round).size for round in range(1, 30)] == [1] * 29
    assert {away.cohort(round).size for round in range(1, 80)} == {0, 1}
    with pytest.raises(ScenarioError, match=r"participation.modulate.kind: interleaved .*p_i"):
        Walk(modulate=Interleaved()).process(EnvironmentInfo(1, 12))
