"""FedNova normalizes by the work of the local solver, not only by the number of steps."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch

import fedsim
from fedsim.core import Cohort, LocalTrainingConfig, Population
from fedsim.optimizers.schedules.inverse_sqrt import InverseSqrt
from fedsim.strategies.fednova import FedNova

STEPS, WEIGHTS = np.array([2, 9, 5]), np.array([0.5, 0.3, 0.2])


def coefficients(work: LocalTrainingConfig, round: int = 1) -> Any:
    """Return the coefficient of each client's delta in the update."""
    rule, cohort = FedNova(), Cohort(round, np.arange(3))
    population = Population(STEPS, WEIGHTS, steps=STEPS, local_training=work)
    return rule.step(population, cohort, {"update": rule.ask(population, cohort)["update"].fresh})[1]


def test_momentum_has_the_closed_form_of_the_paper() -> None:
    norms = (STEPS - 0.9 * (1 - 0.9**STEPS) / 0.1) / 0.1
    np.testing.assert_allclose(
        coefficients(LocalTrainingConfig(momentum=0.9)), (WEIGHTS @ norms) * WEIGHTS / norms, rtol=1e-12
    )


@pytest.mark.parametrize(("round", "lr"), [(1, 0.2), (3, 0.05)])
def test_a_proximal_term_has_the_closed_form_at_the_rate_of_the_round(round: int, lr: float) -> None:
    norms = (1 - (1 - lr * 1.5) ** STEPS) / (lr * 1.5)
    found = coefficients(LocalTrainingConfig(lr=0.2, lr_decay=0.5, proximal_mu=1.5), round)
    np.testing.assert_allclose(found, (WEIGHTS @ STEPS) * WEIGHTS / norms, rtol=1e-12)


@pytest.mark.parametrize(
    "work",
    [
        LocalTrainingConfig(momentum=0.8, nesterov=True),
        LocalTrainingConfig(momentum=0.5, proximal_mu=0.7),
        LocalTrainingConfig(schedule=InverseSqrt(by="step")),
    ],
)
def test_a_client_counts_by_its_weight_under_a_constant_gradient(work: LocalTrainingConfig) -> None:
    deltas = []
    for steps in STEPS:
        w = torch.zeros((), dtype=torch.float64, requires_grad=True)
        optimizer = torch.optim.SGD([w], lr=work.lr, momentum=work.momentum, nesterov=work.nesterov)
        for step in range(1, steps + 1):
            optimizer.param_groups[0]["lr"] = work.get_lr(1, step)
            optimizer.zero_grad()
            torch.autograd.backward(w + work.proximal_mu / 2 * w**2)
            optimizer.step()
        deltas.append(w.item())
    shares = coefficients(work) * deltas
    np.testing.assert_allclose(shares / shares.sum(), WEIGHTS, rtol=1e-12)


@pytest.mark.parametrize("work", [LocalTrainingConfig(optimizer="adam"), LocalTrainingConfig(lr=0.0, proximal_mu=1.0)])
def test_other_solvers_are_normalized_by_their_steps(work: LocalTrainingConfig) -> None:
    np.testing.assert_allclose(coefficients(work), (WEIGHTS @ STEPS) * WEIGHTS / STEPS, rtol=1e-12)


@pytest.mark.slow
def test_a_run_with_momentum_ends_at_the_optimum(tmp_path: Path) -> None:
    """Two clients with optima 0 and 1 take 1 and 9 steps. Dividing by the steps alone ends near 0.8."""
    owner = np.repeat([0, 1], [1, 9])
    x, y = np.zeros((10, 1), np.float32), owner.astype(np.float32)  # only the bias learns
    np.savez(tmp_path / "data.npz", x=x, y=y, client=owner, x_test=x, y_test=y)
    scenario = {
        "name": "nova",
        "rounds": 100,
        "data": {"dataset": "npz", "path": str(tmp_path / "data.npz"), "partition": {"kind": "natural"}},
        "task": {"loss": "mse"},
        "model": {"name": "linear"},
        "client": {"local_epochs": 1, "batch_size": 1, "lr": 0.0005, "momentum": 0.9},
        "strategy": {"name": "fednova", "server_lr": 20.0},
        "evaluate": {"every": 100},
    }
    with np.load(fedsim.run(scenario, out=tmp_path / "run").folder / "params.npz") as params:
        assert params[next(name for name in params if name.endswith("bias"))].item() == pytest.approx(0.5, abs=0.01)
