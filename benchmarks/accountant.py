"""The time that each accountant adds to a long DP-SGD run, and how much the grid of `pld` overstates epsilon.

    python -m benchmarks.accountant [--noise auto]

The clients have log-normal sizes, and probabilities from 0.01 to 0.3. Nothing is trained: the time is that of building
the experiment, and of charging and reporting every client's epsilon in every round. The excess is that of a sample of
the final epsilons over dp-accounting's own accountant at a discretization of 1e-3.
"""

from __future__ import annotations

import argparse
import tempfile
import time
from pathlib import Path

import dp_accounting
import numpy as np

from benchmarks.report import publish, table
from fedsim.engine.experiment import build_experiment
from fedsim.privacy.accountant import compute_rdp
from fedsim.scenario import from_dict

BATCH_SIZE, STEPS, DELTA, SAMPLE = 16, 5, 1e-5, 25


def compute_reference(rate: float, noise: float, steps: int) -> float:
    """Return one client's epsilon without any grid."""
    event = dp_accounting.PoissonSampledDpEvent(rate, dp_accounting.GaussianDpEvent(noise))
    accountant = dp_accounting.pld.PLDAccountant(value_discretization_interval=1e-3)
    return float(accountant.compose(event, steps).get_epsilon(DELTA))


def measure(folder: Path, clients: int, rounds: int, options: dict[str, object]) -> list[str]:
    """Return the CPU time, and the mean and the largest excess."""
    generator = np.random.default_rng(0)
    sizes = generator.lognormal(np.log(300), 0.8, clients).astype(int) + 1
    x, y = np.zeros((sizes.sum(), 1), np.float32), np.arange(sizes.sum()) % 2
    np.savez(folder / "data.npz", x=x, y=y, client=np.repeat(np.arange(clients), sizes), x_test=x[:2], y_test=y[:2])
    scenario = {
        "name": "accountant",
        "rounds": rounds,
        "data": {"dataset": "npz", "path": str(folder / "data.npz"), "partition": "natural"},
        "model": {"name": "linear"},
        "client": {"local_steps": STEPS, "batch_size": BATCH_SIZE},
        "participation": {"kind": "bernoulli", "probabilities": generator.uniform(0.01, 0.3, clients).tolist()},
        "privacy": {"kind": "dp_sgd", "clip": 1.0, "delta": DELTA, **options},
    }
    compute_rdp.cache_clear()
    start = time.process_time()
    experiment = build_experiment(from_dict(scenario))
    ledger = experiment.privacy_ledger
    spending = ledger.start()
    for cohort in map(experiment.process.cohort, range(1, rounds + 1)):
        spending = ledger.add_round(spending, cohort, cohort)
        epsilons = ledger.compute_epsilons(spending)
    seconds = time.process_time() - start
    trainings = spending["trainings"]
    excess = []
    for client in np.flatnonzero(trainings)[:SAMPLE]:
        rate, noise = min(1.0, BATCH_SIZE / sizes[client]), experiment.scenario.privacy.get_noise(client)
        excess.append(100 * (epsilons[client] / compute_reference(rate, noise, STEPS * int(trainings[client])) - 1))
    return [f"{seconds:.0f} s", f"{np.mean(excess):.1f} %", f"{max(excess):.1f} %"]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--clients", type=int, default=1000)
    parser.add_argument("--rounds", type=int, default=1000)
    parser.add_argument("--noise", default="1.0", help="a noise multiplier, or auto for a budget of 8")
    parser.add_argument("--save", action="store_true", help="put the table into benchmarks/results.md")
    options = parser.parse_args()
    noise = {"noise": "auto", "budget": 8} if options.noise == "auto" else {"noise": float(options.noise)}
    with tempfile.TemporaryDirectory() as folder:
        rows = [
            [f"`{name}`", *measure(Path(folder), options.clients, options.rounds, noise | {"accountant": name})]
            for name in ("rdp", "pld")
        ]
    publish("Privacy accountants", table(["Accountant", "Time", "Mean excess", "Largest excess"], rows), options.save)


if __name__ == "__main__":
    main()
