"""Injected faults depend only on (seed, round, client), exclude each other and have the configured rates."""

import csv
from pathlib import Path

import numpy as np
import pytest

import fedsim
from fedsim.participation.faults import FAULTS, Faults

CLIENTS = np.arange(20_000)


def test_no_fault_is_the_default() -> None:
    assert not any(mask.any() for mask in Faults().draw_faults(1, 1, CLIENTS).values())


def test_crash_takes_precedence_over_other_faults() -> None:
    events = Faults(crash=1.0, message_loss=1.0, nan=1.0).draw_faults(1, 1, CLIENTS)
    assert events["crash"].all()
    assert not events["message_loss"].any()
    assert not events["nan"].any()


def test_faults_have_their_probabilities_and_exclude_each_other() -> None:
    events = Faults(crash=0.1, message_loss=0.2, nan=0.3).draw_faults(5, 3, CLIENTS)
    expected = {"crash": 0.1, "message_loss": 0.9 * 0.2, "nan": 0.9 * 0.8 * 0.3}
    for kind in FAULTS:
        probability = expected[kind]
        bound = 5 * np.sqrt(20_000 * probability * (1 - probability))
        assert abs(events[kind].sum() - 20_000 * probability) < bound
    assert np.sum(list(events.values()), axis=0).max() == 1


def test_client_fault_is_independent_of_other_participants() -> None:
    faults = Faults(crash=0.3, nan=0.3)
    everyone, some = faults.draw_faults(1, 9, CLIENTS), np.array([3, 77, 1234])
    for kind, mask in faults.draw_faults(1, 9, some).items():
        assert mask.tolist() == everyone[kind][some].tolist()


def test_faults_are_independent_across_rounds_and_seeds() -> None:
    faults = Faults(crash=0.5)
    first = faults.draw_faults(1, 1, CLIENTS)["crash"]
    for seed, round in ((1, 2), (2, 1)):
        other = faults.draw_faults(seed, round, CLIENTS)["crash"]
        assert abs((first & other).sum() - 5000) < 5 * np.sqrt(20_000 * 0.25 * 0.75)


def test_enabling_one_fault_keeps_draws_of_other_faults() -> None:
    alone = Faults(nan=0.2).draw_faults(1, 1, CLIENTS)["nan"]
    beside = Faults(crash=0.1, nan=0.2).draw_faults(1, 1, CLIENTS)
    assert beside["nan"].tolist() == (alone & ~beside["crash"]).tolist()


QUADRATIC = {
    "name": "faults",
    "rounds": 6,
    "data": {"dataset": "quadratic", "centers": [[1.0]] * 8},
    "model": {"name": "point", "init": [0.0]},
    "client": {"local_steps": 1, "lr": 0.1},
    "on_client_error": "drop",
}


def columns(folder: Path, *names: str) -> list[tuple[float, ...]]:
    """Return columns of a run's rounds.csv."""
    with (folder / "rounds.csv").open() as file:
        return [tuple(float(row[name]) for name in names) for row in csv.DictReader(file)]


def test_crashed_client_does_not_count_toward_over_selection(tmp_path: Path) -> None:
    fedsim.run(
        QUADRATIC,
        participation={"kind": "uniform", "size": 4},
        devices={"invite": 2},
        faults={"crash": 0.3},
        out=tmp_path / "run",
    )
    result = columns(tmp_path / "run", "cohort_size", "num_crashed", "num_surplus")
    assert [(size, size + crashed + surplus) for size, crashed, surplus in result] == [(4, 8)] * 6
    assert any(crashed for _, crashed, _ in result)


@pytest.mark.slow
def test_known_probabilities_account_for_faults(tmp_path: Path) -> None:
    strategy = {"name": "fedavg", "normalise": "inverse_probability", "server_lr": 0.0}
    run = fedsim.run(
        QUADRATIC,
        rounds=600,
        participation={"kind": "bernoulli", "probabilities": 0.5},
        strategy=strategy,
        faults={"crash": 0.4, "message_loss": 0.2},
        probe={"every": 300, "draws": 20},
        evaluate={"every": 600},
        out=tmp_path / "run",
    )
    full = 0.1  # every client's step from 0 towards 1
    updates = np.array(columns(tmp_path / "run", "update_norm"))
    assert abs(updates.mean() - full) < 0.01  # without faults in p_i it would be 0.048
    exact = run.rounds[run.rounds["metric"] == "probe_bias2_exact.this"]["value"]
    assert len(exact) == 2
    assert exact.max() < 1e-12


@pytest.mark.parametrize(("strategy", "vectors"), [("fedavg", 2), ("scaffold", 4), ("fisher", 4)])
def test_simulated_time_counts_all_transmitted_vectors(tmp_path: Path, strategy: str, vectors: int) -> None:
    fedsim.run(
        QUADRATIC,
        rounds=2,
        strategy={"name": strategy},
        devices={"up_bytes_per_s": 4.0, "down_bytes_per_s": 4.0, "steps_per_s": 1e12},
        out=tmp_path / "run",
    )
    assert [round(seconds, 6) for (seconds,) in columns(tmp_path / "run", "virtual_s")] == [vectors, 2 * vectors]
