"""FedAMP: the server sends each client its own mixture of the models of similar clients.

Huang et al., "Personalized cross-silo federated learning on non-IID data", AAAI 2021, Algorithm 1. With w_j the last
model of client j:

    xi_ij = alpha exp(-|w_i - w_j|^2 / sigma) / sigma   for j != i,      xi_ii = 1 - sum_j xi_ij
    u_i   = sum_j xi_ij w_j                                              the server sends this to client i
    w_i  <- local steps from u_i on   loss_i(w) + (lam / (2 alpha)) |w - u_i|^2

Departures from the paper: alpha is constant, and an absent client keeps its w_i. The global model is the mean of the
w_i, and only serves the metrics `test_*`.
"""

from dataclasses import dataclass

import torch

from fedsim.core import ClientInstructions, ClientRows, Rule, ScenarioError


@dataclass(frozen=True, kw_only=True)
class FedAMP(Rule):
    """The state is a tensor (N, d) of the w_i."""

    linear = False
    # `step` computes the u_i again, so the w_j must not change while a client trains.
    needs = ("rounds",)

    alpha: float = 0.5
    sigma: float = 10.0
    lam: float = 0.05

    def start(self, params, population):
        if (population.num_clients - 1) * self.alpha > self.sigma:
            raise ScenarioError("strategy.alpha: a client's own weight would be negative; keep (N - 1) alpha <= sigma")
        return torch.tensor(params, dtype=torch.float64).repeat(population.num_clients, 1)

    def mix(self, models, cohort):
        """Return the participants' u_i, rounded as they are sent."""
        own = models[cohort.clients.tolist()]
        xi = self.alpha / self.sigma * torch.exp(-torch.cdist(own, models).square() / self.sigma)
        return (xi @ models + (1 - xi.sum(1, keepdim=True)) * own).float()

    def build_instructions(self, state, cohort):
        return ClientInstructions(models=self.mix(state, cohort), proximal_mu=self.lam / self.alpha)

    def ask(self, state, cohort):
        return {"deltas": ClientRows()}

    def step(self, state, cohort, sums):
        models = state.clone()
        models[cohort.clients.tolist()] = self.mix(state, cohort).double() + torch.tensor(sums["deltas"])
        return models, models.mean(0) - state.mean(0)
