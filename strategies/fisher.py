"""Fisher-weighted averaging: weight each coordinate of a client's model by its Fisher information.

Matena and Raffel, "Merging models with Fisher-weighted averaging", NeurIPS 2022, arXiv 2111.09832, eq. 4, with diagonal
Fisher information. Let theta_i = x + delta_i be the trained model of client i. For each coordinate j:

    theta_j = sum_S a_i F_ij theta_ij / sum_S a_i F_ij,    F_i = mean over u of E_{y ~ p(.|u, theta_i)} (grad log p)^2

With v = theta - x, the update is

    v_j = sum_S a_i F_ij delta_ij / sum_S a_i F_ij

The mean is over the client's individual examples u. The label y follows the model's own prediction, and the expectation
over all classes is exact. For regression, p is a normal distribution around the output, and its variance cancels. On
quadratics, F_i is the curvature. If sum_S a_i F_ij is 0, coordinate j falls back to FedAvg, sum_S a_i delta_ij / sum_S
a_i.

One round with long local training is the paper's model merging. Further rounds continue from the merged model. Clients
send F_i and F_i delta_i in addition to delta_i, which triples the upload, and make one extra pass over their examples
per class. The loss must be `cross_entropy`, `bce` or `mse`. `client.app` and the probe are not supported.

The server keeps no state. In an empty round, the model does not change.

Departures from the paper: fedsim sums F delta rather than F theta, which avoids cancellation against x (the vector is
still named `fisher x local`). Fisher values below 1e-30, near the limit of float32, count as 0.

Departures from the authors' code (mmatena/model_merging, 46802f9): by default, that code divides each model's Fisher
information by its L2 norm, and raises the first model's values to at least 1e-6. fedsim does neither, so a client with
larger Fisher values has more weight overall.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import ClassVar, Literal

import numpy as np

from fedsim.core.client_hooks import ClientHookInputs, Rows, TrainedClients
from fedsim.core.contracts import Cohort, LinearSum, Parameters, Population, Rule, Sums, Vector

MIN_FISHER = 1e-30


@dataclass(frozen=True, kw_only=True)
class Fisher(Rule[Population]):
    """Average models coordinate by coordinate, weighted by their Fisher information (Matena & Raffel 2022).

    >>> rule, cohort = Fisher(), Cohort(1, np.array([0, 1]))
    >>> state = rule.start(np.zeros(2, np.float32), Population(np.ones(2, np.int64), np.array([0.5, 0.5])))
    >>> sums = {"update": [2.0, 2.0], "fisher": [2.0, 2.0], "moved": [5.0, 6.0]}
    >>> rule.step(state, cohort, {name: np.array(one) for name, one in sums.items()})[1].tolist()
    [2.5, 3.0]
    """

    linear: ClassVar[bool] = False
    needs_fisher: ClassVar[bool] = True

    name: Literal["fisher"] = "fisher"

    def after_training(self, lane: ClientHookInputs, trained: TrainedClients) -> Mapping[str, Rows]:
        """Return the vectors that the client sends: its Fisher information, and that information times its update."""
        assert trained.fisher is not None, "the Fisher information was requested but not computed"
        fisher = np.where(trained.fisher < MIN_FISHER, 0.0, trained.fisher).astype(trained.fisher.dtype)
        return {"fisher": fisher, "fisher x local": fisher * trained.delta}

    def start(self, params: Parameters, population: Population) -> Population:
        """Return the server state for Fisher-weighted averaging: the `Population`, which holds the client weights."""
        return population

    def ask(self, state: Population, cohort: Cohort) -> dict[str, LinearSum]:
        """Request the weighted sums of the updates, of the Fisher information, and of their products."""
        weights = state.weights[cohort.clients]
        return {
            "update": LinearSum(weights),
            "fisher": LinearSum(weights, of="fisher"),
            "moved": LinearSum(weights, of="fisher x local"),
        }

    def step(self, state: Population, cohort: Cohort, sums: Sums) -> tuple[Population, Vector | None]:
        """Divide the Fisher-weighted sum of the updates by the total Fisher information, coordinate by coordinate."""
        if len(cohort) == 0:
            return state, None
        mean = sums["update"] / state.weights[cohort.clients].sum()
        fisher = sums["fisher"]
        is_positive = fisher > 0
        # `where` evaluates both branches, so the divisor must never be 0.
        update: Vector = np.where(is_positive, sums["moved"] / np.where(is_positive, fisher, 1.0), mean)
        return state, update
