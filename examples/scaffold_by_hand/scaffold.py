"""SCAFFOLD (Karimireddy et al. 2020, option II) as two plugins: the client's training and the server's rule."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch

from fedsim import LocalTrainingResult
from fedsim.core import Cohort, LinearSum, Population, Rule
from fedsim.core.client_hooks import ClientInstructions


class Client:
    """SCAFFOLD's local training: SGD whose gradients are corrected with control variates.

    With the server's control variate c and the client's c_i, it takes K steps of w <- w - lr (gradient + c - c_i) from
    the global model x. It then sets c_i <- c_i - c + (x - w) / (K lr).
    """

    def train(self, module, batches, start, round, rng, state, shared) -> LocalTrainingResult:
        """Train one client. `state` is its control variate, and `shared["c"]` is the server's control variate."""
        (weight,) = module.parameters()
        server = torch.from_numpy(shared["c"]).to(weight.device)
        own = torch.zeros_like(server) if state is None else state
        for center, curvature in batches:  # With `dataset: quadratic`, f_i(w) = curvature / 2 |w - center|^2.
            loss = 0.5 * (curvature * module(center)).sum()
            (gradient,) = torch.autograd.grad(loss, [weight])
            with torch.no_grad():
                weight -= batches.lr * (gradient + server - own)
        delta = weight.detach() - torch.from_numpy(start).to(weight.device)
        renewed = own - server - delta / (len(batches) * batches.lr)
        return LocalTrainingResult(delta, {"loss": loss.item()}, renewed)


@dataclass(frozen=True)
class State:
    """The state of the SCAFFOLD server: its control variate, and the population of clients."""

    control: np.ndarray
    population: Population


@dataclass(frozen=True, kw_only=True)
class Server(Rule):
    """SCAFFOLD's aggregation rule: average the client updates, and update the server's control variate.

    With participants S out of N clients, x <- x + mean_S delta_i, and
    c <- c + (1/N) sum_S (c_i+ - c_i) = c - |S|/N c - sum_S delta_i / (N K lr).
    """

    linear = False
    steps: int = 2
    """The number of local steps that each client takes, K."""
    lr: float = 0.1
    """The clients' learning rate."""

    def start(self, params: np.ndarray, population: Population) -> State:
        """Return the initial server state, with a control variate of zero."""
        return State(np.zeros(len(params)), population)

    def build_instructions(self, state: State, cohort: Cohort) -> ClientInstructions:
        """Send the server's control variate to all participants."""
        return ClientInstructions(shared={"c": state.control})

    def ask(self, state: State, cohort: Cohort) -> Mapping[str, LinearSum]:
        """Request the sum of the participants' updates."""
        return {"total": LinearSum(np.ones(len(cohort)))}

    def step(self, state: State, cohort: Cohort, sums: Mapping[str, Any]) -> tuple[State, np.ndarray | None]:
        """Return the new server state with its updated control variate, and the mean of the clients' updates."""
        if not len(cohort):
            return state, None
        count = state.population.num_clients
        control = (1 - len(cohort) / count) * state.control - sums["total"] / (count * self.steps * self.lr)
        return State(control, state.population), sums["total"] / len(cohort)
