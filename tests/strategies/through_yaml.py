"""Run a scenario with two clients and a scalar model, and return the model's trajectory."""

from __future__ import annotations

from pathlib import Path

import numpy as np

import fedsim

TWO = """
name: two
data: {dataset: quadratic, centers: [[0.0], [4.0]], curvature: [1.0, 3.0]}
model: {name: point, init: [1.0]}
client: {local_steps: 2, lr: 0.1}
participation: {kind: schedule, cohorts: [[0], [1], [0, 1], [0], [0, 1]]}
"""
ONE = """
name: one
data: {dataset: quadratic, centers: [[0.0]]}
model: {name: point, init: [1.0]}
client: {local_steps: 1, lr: 0.1}
"""


def run_trajectory(text: str, rounds: int, folder: Path) -> list[float]:
    """Run a scenario once, and return its scalar model after each round, read from the checkpoints."""
    file = folder / "s.yaml"
    file.write_text(f"{text}\nrounds: {rounds}\ncheckpoint: {{every: 1, keep: {rounds}}}\n")
    run = fedsim.run(file, out=folder / "run")
    trajectory = []
    for checkpoint in sorted((run.folder / "checkpoints").glob("round-*/state.npz")):
        with np.load(checkpoint) as state:
            trajectory.append(float(state["progress.server.params"].item()))
    with np.load(run.folder / "params.npz") as params:
        assert (len(trajectory), trajectory[-1]) == (rounds, params["point"].item())
    return trajectory
