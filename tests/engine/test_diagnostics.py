"""Strategies declare their diagnostics; nothing is inferred from the names of their options or state."""

from __future__ import annotations

from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, ClassVar, Literal

import numpy as np

import fedsim
from fedsim.core import Cohort, Diagnostics, LinearSum, Population, Rule
from fedsim.core.contracts import Parameters, Sums, Vector
from fedsim.engine.run.run import Run
from fedsim.scenario import from_dict
from fedsim.store.database import Store

SCENARIO: dict[str, Any] = {
    "name": "reported",
    "seed": 3,
    "rounds": 4,
    "data": {"dataset": "quadratic", "centers": [[0.0], [2.0], [6.0]]},
    "model": {"name": "point", "init": [4.0]},
    "client": {"local_steps": 1, "lr": 0.1},
    "participation": {"kind": "bernoulli", "probabilities": 0.7},
    "strategy": {"name": "fedavg"},
    "memory": {"audit": 1},
    "evaluate": {"every": 2},
}


@dataclass(frozen=True)
class Mean:
    """A state whose field `mean` is not the mean of the stored updates."""

    mean: Vector
    estimator: float
    population: Population


@dataclass(frozen=True, kw_only=True)
class MisleadingNames(Rule):
    """A rule whose `mean` and `cutoff` mean something else than in the built-in rules."""

    stores_updates: ClassVar[bool] = True
    name: Literal["homonyms"] = "homonyms"
    cutoff: int = 7

    def start(self, params: Parameters, population: Population) -> Mean:
        return Mean(np.zeros(len(params)), 1.0, population)

    def ask(self, state: Mean, cohort: Cohort) -> dict[str, LinearSum]:
        weights = state.population.weights[cohort.clients]
        return {"update": LinearSum(weights, 0.5 * weights)}

    def step(self, state: Mean, cohort: Cohort, sums: Sums) -> tuple[Mean, Vector | None]:
        return state, sums["update"]


@dataclass(frozen=True, kw_only=True)
class WithDiagnostics(MisleadingNames):
    """A rule that reports a metric, estimated weights, and a per-client vector of its own."""

    def build_diagnostics(self, state: Mean, cohort: Cohort) -> Diagnostics:
        vectors = {"weight": np.array([1.0, 2.0, 3.0]), "trust": np.arange(3.0) + cohort.round}
        return Diagnostics({"num_cutoffs": float(len(cohort))}, vectors)


def run_with(rule: Rule, out: Path) -> Run:
    return fedsim.run(replace(from_dict(SCENARIO), strategy=rule), out=out)


def columns(run: Run) -> list[str]:
    return (run.folder / "rounds.csv").read_text().splitlines()[0].split(",")


def test_state_field_named_mean_adds_no_drift_metric(tmp_path: Path) -> None:
    run = run_with(MisleadingNames(), tmp_path / "run")
    assert "memory_drift" not in columns(run)
    assert run.rounds.query("metric == 'memory_drift'").empty


def test_option_named_cutoff_adds_no_weight_metrics(tmp_path: Path) -> None:
    run = run_with(MisleadingNames(), tmp_path / "run")
    assert {"num_cutoffs", "weight_bias", "weight_variance"}.isdisjoint(columns(run))


def test_diagnostic_value_becomes_csv_column(tmp_path: Path) -> None:
    run = run_with(WithDiagnostics(), tmp_path / "run")
    reported = run.rounds.query("metric == 'num_cutoffs'")
    sizes = run.rounds.query("metric == 'cohort_size'")
    assert reported["value"].tolist() == sizes["value"].tolist()
    assert "num_cutoffs" in columns(run)


def test_estimated_weights_are_compared_with_true_probabilities(tmp_path: Path) -> None:
    run = run_with(WithDiagnostics(), tmp_path / "run")
    reported = run.rounds.query("metric == 'weight_bias'")["value"]
    np.testing.assert_allclose(reported, 0.7 * 2.0 - 1.0)


def test_diagnostic_vector_is_reported_in_evaluated_rounds(tmp_path: Path) -> None:
    run = run_with(WithDiagnostics(), tmp_path / "run")
    with Store(run.summary["store"]) as store:
        found = store.vectors(run.id, "trust")
    assert {round: vector.tolist() for round, vector in found.items()} == {2: [2.0, 3.0, 4.0], 4: [4.0, 5.0, 6.0]}
