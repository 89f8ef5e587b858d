"""The smoothness constants that EF21-W uses as weights."""

from __future__ import annotations

import numpy as np

from fedsim.engine.experiment.smoothness_constants import compute_smoothness_constants
from fedsim.scenario import from_dict


def test_smoothness_constants_match_the_logistic_loss() -> None:
    """X with a column of ones: |X|_2^2 / 4n, which the gradient near 0 attains along the first singular vector."""
    world = {"data": {"dataset": "digits", "clients": 4, "partition": {"kind": "dirichlet", "alpha": 0.5}}}
    scenario = from_dict({"name": "s", "rounds": 1, "model": {"name": "linear"}, **world})
    data = scenario.data.load(1, ".")
    for client, found in enumerate(compute_smoothness_constants(data, scenario.model)):
        count = int(data.num_examples[client])
        x = data.rows(np.array([client]), np.arange(count)[None]).x[0].reshape(count, -1).astype(np.float64)
        x = np.column_stack([x, np.ones(count)])
        first = np.linalg.svd(x, full_matrices=False)[2][0]

        def gradient(w: np.ndarray, x: np.ndarray = x) -> np.ndarray:
            share: np.ndarray = x.T @ (1 / (1 + np.exp(-x @ w))) / len(x)  # labels only shift it
            return share

        change = np.linalg.norm(gradient(1e-4 * first) - gradient(-1e-4 * first)) / 2e-4
        np.testing.assert_allclose(found, [np.linalg.norm(x, 2) ** 2 / (4 * count)], rtol=1e-9)
        np.testing.assert_allclose(found, change, rtol=1e-5)
