"""The conformance checks that train a small network: for hooks, and for rules that need a real model."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import numpy as np
import numpy.typing as npt

from fedsim.conformance import Verdict
from fedsim.conformance.simulator import set_check_name
from fedsim.engine.run.temporary_folder import temporary_run_folder
from fedsim.run_folder.formats.models import read_params
from fedsim.scenario import Scenario

NETWORK_TEST_SCENARIO: dict[str, Any] = {
    "name": "check",
    "seed": 3,
    "rounds": 4,
    "data": {"dataset": "digits", "clients": 6, "partition": {"kind": "dirichlet", "alpha": 1.0}},
    "model": {"name": "mlp", "hidden": [16]},
    "client": {"local_steps": 2, "batch_size": 8, "lr": 0.1},
    "participation": {"kind": "bernoulli", "probabilities": 0.7},
    "strategy": {"name": "fedavg"},
    "evaluate": {"every": 1},
    "engine": {"kind": "serial", "nodes": 1},
    "checkpoint": {"every": 2},
}
BATCHING_TOLERANCE = 1e-4


@set_check_name("rows")
def check_clients_train_alike_alone(scenario: Scenario) -> Verdict:
    """Check that a client is treated the same way alone and in a lane with other clients."""
    together = _train(scenario)
    # A lane never spans two nodes.
    engine = replace(scenario.engine, nodes=NETWORK_TEST_SCENARIO["data"]["clients"])
    alone = _train(replace(scenario, engine=engine))
    difference = float(np.abs(together - alone).max())
    text = f"the models differ by {difference:.1e} after {scenario.rounds} rounds"
    if difference < BATCHING_TOLERANCE:
        return Verdict("rows", holds=True, observed=text)
    advice = "compute each client's row from that row alone, and draw with create_generator(purpose, client)"
    return Verdict("rows", holds=False, observed=f"{text}; {advice}")


def _train(scenario: Scenario) -> npt.NDArray[Any]:
    from fedsim.engine.run.run import execute_run

    with temporary_run_folder() as run:
        execute_run(scenario, out=run)
        arrays = read_params(run)
        return np.concatenate([array.ravel() for array in arrays.values()])
