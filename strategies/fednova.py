r"""FedNova: normalize each client's update by its amount of local work before averaging.

Wang et al., "Tackling the objective inconsistency problem in heterogeneous federated optimization", NeurIPS 2020, arXiv
2007.07481, Algorithm 1. With S the participants, delta_i their updates, a_i their weights and A = sum_S a_i, the
server's update is:

    v = tau_eff sum_S (a_i / A) delta_i / n_i,      tau_eff = sum_S (a_i / A) e_i

The normalizer n_i is the total weight of the local gradients in delta_i (the paper's ||a_i||_1). It depends on the
client's number of local steps tau_i and on the local solver, with r = `client.momentum` and mu = `client.proximal_mu`:

    local solver     n_i                                                  e_i
    plain SGD        tau_i                                                tau_i
    momentum         (tau_i - r (1 - r^tau_i) / (1 - r)) / (1 - r)        n_i
    proximal term    (1 - (1 - lr mu)^tau_i) / (lr mu)                    tau_i

These three cases match the authors' code (JYWa/FedNova, 47b4e09). In general, n_i is the distance that the solver moves
under a constant gradient of 1, divided by lr, and e_i is the same distance without the proximal term. That also covers
Nesterov momentum, per-step learning rate schedules, and momentum together with a proximal term. Without a proximal
term, equal step counts give results that are bitwise identical to FedAvg with `normalise: participants`.

With partial work, tau_i is the number of steps that the client finished in this round.

The server keeps no state. In an empty round, the model does not change.

Departures from the paper: the participation process selects the clients. For momentum together with a proximal term,
the authors' code chains its two recurrences and uses e_i = tau_i. Adaptive client optimizers and custom training use
n_i = e_i = tau_i. Weight decay, gradient clipping and corrections do not enter n_i. FedNova is not available with
`client.app`, because a Flower app chooses its own number of steps.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import lru_cache
from typing import ClassVar, Literal

import numpy as np

from fedsim.core.contracts import Cohort, LinearSum, Parameters, Population, Rule, Sums, Vector
from fedsim.core.local_training import LocalTrainingConfig


@dataclass(frozen=True, kw_only=True)
class FedNova(Rule[Population]):
    """FedNova: average updates that are normalized by each client's amount of local work (Wang et al. 2020).

    >>> rule, population = FedNova(), Population(np.ones(2, np.int64), np.full(2, 0.5), steps=np.array([1, 4]))
    >>> state = rule.start(np.zeros(1, np.float32), population)
    >>> rule.ask(state, Cohort(1, np.array([0, 1])))["update"].fresh.tolist()
    [2.0, 0.5]
    >>> rule.step(state, Cohort(1, np.array([0, 1])), {"update": np.array([2.0 * 1 + 0.5 * 8])})[1].tolist()
    [3.75]
    """

    privacy_kinds = ("dp_sgd", "local")
    needs_steps: ClassVar[bool] = True

    name: Literal["fednova"] = "fednova"

    def start(self, params: Parameters, population: Population) -> Population:
        """Return FedNova's server state: the `Population`, which holds the client weights and numbers of steps."""
        return population

    def ask(self, state: Population, cohort: Cohort) -> dict[str, LinearSum]:
        """Request the weighted sum of the client updates, each divided by FedNova's normalizer for its local steps.

        The normalizer measures a client's amount of local work. All normalizers are scaled by one common factor, which
        does not change the final model update.
        """
        normalizers, _ = compute_relative_normalizers(state, cohort)
        return {"update": LinearSum(state.weights[cohort.clients] / normalizers)}

    def step(self, state: Population, cohort: Cohort, sums: Sums) -> tuple[Population, Vector | None]:
        """Average the normalized updates, and multiply the mean by the effective number of local steps (tau_eff)."""
        if len(cohort) == 0:
            return state, None
        weights = state.weights[cohort.clients]
        total = weights.sum()
        _, effective = compute_relative_normalizers(state, cohort)
        tau_eff = float((weights * effective).sum() / total)
        return state, tau_eff * sums["update"] / total


def compute_relative_normalizers(population: Population, cohort: Cohort) -> tuple[Vector, Vector]:
    """Return each participant's FedNova normalizer and effective number of local steps, on a common scale.

    FedNova divides each update by a normalizer, which measures the client's amount of local work. Both results are
    relative to the normalizer of the client with the most steps. This scaling does not change the model update. It
    makes the normalizers exactly 1 if all clients take the same number of steps.
    """
    if population.steps is None:
        return np.ones(len(cohort)), np.ones(len(cohort))
    max_steps = int(population.steps.max())
    work = population.local_training
    if work is not None and work.uses_built_in_training and work.optimizer == "sgd":
        normalizers, effective = _compute_normalizer_per_step_count(
            work, 1 if work.has_constant_lr else cohort.round, max_steps
        )
    else:
        normalizers = effective = np.arange(max_steps + 1, dtype=np.float64)
    steps = population.steps[cohort.clients] if cohort.steps is None else cohort.steps
    return normalizers[steps] / normalizers[max_steps], effective[steps] / normalizers[max_steps]


@lru_cache(maxsize=32)
def _compute_normalizer_per_step_count(work: LocalTrainingConfig, round: int, max_steps: int) -> tuple[Vector, Vector]:
    """Return FedNova's normalizer and effective number of steps after 0, 1, ..., `max_steps` steps of SGD.

    FedNova divides each client's update by a normalizer. The normalizer is the distance that the client's steps would
    move a parameter if the gradient were constant.
    """
    rates = [work.get_lr(round, step) for step in range(1, max_steps + 1)]
    unit = max(rates, default=0.0)  # distances are in units of the largest learning rate

    def distances(mu: float) -> Vector:
        moved = np.zeros(max_steps + 1)
        velocity = 0.0
        for done, rate in enumerate(rates):
            gradient = 1.0 - mu * unit * float(moved[done])
            velocity = work.momentum * velocity + gradient
            direction = gradient + work.momentum * velocity if work.nesterov else velocity
            moved[done + 1] = moved[done] + (rate / unit if unit else 0.0) * direction
        # There is no positive distance to divide by if the learning rate is 0 or the proximal term is unstable.
        return np.where(moved > 0, moved, np.arange(max_steps + 1))

    return distances(work.proximal_mu), distances(0.0)
