"""The smoothness constant L_i of each client's objective, where it has a closed form. EF21-W uses it for its weights.

f_i is L_i-smooth if its gradient is L_i-Lipschitz. For a quadratic, L_i is the curvature. For logistic regression it is
the largest eigenvalue of X_i^T X_i / (4 n_i) (Richtarik et al., ICLR 2024), where X_i (n_i, d) has a column of ones for
the bias. With more classes, and for least squares, another factor replaces 1/4. It is the same for all clients, so the
weights w_i = L_i / sum_j L_j do not change.
"""

from __future__ import annotations

from typing import Any, Literal

import numpy as np

from fedsim.core import ClientData, ScenarioError
from fedsim.core.contracts import Vector
from fedsim.data import Partitioned, QuadraticData
from fedsim.models.config import Model

LINEAR_MODEL_NAMES = ("linear", "linear-regression")


def compute_smoothness_constants(data: ClientData, model: Model) -> Vector:
    """Return the Lipschitz constant of each client's gradient (its smoothness constant), as an array (N,).

    Raises
    ------
    ScenarioError : the data is not quadratic and the model is not linear.
    """
    if isinstance(data, QuadraticData):
        return np.asarray(data.curvature, np.float64)
    if model.name not in LINEAR_MODEL_NAMES or not isinstance(data, Partitioned):
        raise ScenarioError(
            f"uplink.weights: `smoothness` works only with quadratic data or a linear model, not with {model.name}; "
            "list a weight for each client"
        )
    counts = data.num_examples.tolist()
    features = (data.rows(np.array([client]), np.arange(count)[None]).x[0] for client, count in enumerate(counts))
    return np.array([_compute_logistic_smoothness(x) for x in features])


def _compute_logistic_smoothness(x: Any) -> float:
    flat = np.asarray(x, np.float64).reshape(len(x), -1)
    rows = np.concatenate([flat, np.ones((len(flat), 1))], axis=1)
    # Both Gram matrices have the same largest eigenvalue, so use the smaller one.
    gram = rows @ rows.T if len(rows) < rows.shape[1] else rows.T @ rows
    return float(np.linalg.eigvalsh(gram)[-1] / (4 * len(rows)))


def compute_ef21w_client_scales(
    given: Literal["smoothness"] | tuple[float, ...] | None, data: ClientData, weights: Vector, model: Model
) -> tuple[float, ...] | None:
    """Return the factor that multiplies each client's compressed update under EF21-W, a variant of error feedback.

    EF21-W weights client i by its smoothness constant L_i. The factor is a_i / (L_i / sum_j L_j), where a_i is the
    client's weight in the objective. `given` is the scenario's `uplink.weights`: a list of the L_i, or "smoothness" to
    compute them from the data. Return None if the scenario does not set `uplink.weights`.
    """
    if given is None:
        return None
    constants = compute_smoothness_constants(data, model) if given == "smoothness" else np.array(given, np.float64)
    if len(constants) != len(weights):
        raise ScenarioError(
            f"uplink.weights: has {len(constants)} entries for {len(weights)} clients; give one entry per client"
        )
    # Held-out clients have the weight 0, and do not count in the sum.
    total = constants[weights > 0].sum()
    return tuple((weights * total / constants).tolist())
