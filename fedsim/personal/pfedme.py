"""pFedMe: personalization with Moreau envelopes.

T. Dinh et al., "Personalized federated learning with Moreau envelopes", NeurIPS 2020, arXiv 2006.08848. With w the
client's copy of the global model and lambda = `proximal_mu`, every local step uses one batch:

    `inner_steps` times   v_i <- v_i - inner_lr (g_i(v_i) + lambda (v_i - w))
    then                  w <- w - lr lambda (w - v_i)

The inner steps bring v_i near the minimizer of f_i(v) + lambda/2 |v - w|^2. In each round they begin at the received
model. The client sends the change of w and is evaluated with v_i. The paper's beta is `strategy.server_lr`.

State: v_i, a whole model. Departure from the paper: only the participants train. In the paper every client trains in
every round, and the server averages a sample.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Annotated, ClassVar, Literal

from annotated_types import Ge, Gt

from fedsim.core.client_hooks import LocalStep, Rows
from fedsim.core.contracts import Parameters
from fedsim.core.local_training import Counts, LocalTrainingConfig
from fedsim.core.personalization import PersonalLane, PersonalMethod


@dataclass(frozen=True, kw_only=True)
class PFedMe(PersonalMethod):
    """pFedMe: each client fits a personal model near the global model (T. Dinh et al. 2020).

    The client then moves its copy of the global model toward the personal model.
    """

    privacy_kinds = ("local", "central")
    paper_name: ClassVar[str] = "pFedMe"
    _acts_on_each_step = True

    method: Literal["pfedme"] = "pfedme"
    proximal_mu: Annotated[float, Gt(0)] = 15.0
    """The paper's lambda: the strength of the pull between the personal model and the global model."""
    inner_steps: Annotated[int, Ge(1)] = 5
    """The paper's K: gradient steps of the personal model on each batch."""
    inner_lr: Annotated[float, Gt(0)] | None = None
    """The learning rate of the inner steps. The default, lr / (1 + lr * proximal_mu), is stable whenever SGD with the
    client's learning rate is.
    """

    def start(self, params: Parameters) -> Mapping[str, Parameters]:
        """Initialize the client's personal model to the run's initial model."""
        return {"v": params}

    def train(self, lane: PersonalLane) -> None:
        """Run pFedMe's local training on the clients.

        Each step fits the personal model to a batch, and then moves the client's copy of the global model toward the
        personal model.
        """
        mu = self.proximal_mu
        lane.state["v"] = lane.params.copy()

        def compute_envelope_gradient(step: LocalStep) -> Rows:
            w = step.params
            v = lane.state["v"][step.rows]
            rate = self.inner_lr or step.lr / (1 + step.lr * mu)
            for _ in range(self.inner_steps):
                v = v - rate * (step.gradient(v) + mu * (v - w))
            lane.state["v"][step.rows] = v
            gradient: Rows = mu * (w - v)
            return gradient

        lane.train(on_step=compute_envelope_gradient)

    def get_evaluation_params(self, params: Rows, state: Mapping[str, Rows]) -> Rows:
        """Return the parameters with which pFedMe evaluates each client: those of the client's personal model."""
        return state["v"]

    def count_gradients(self, work: LocalTrainingConfig, counts: Counts) -> Counts:
        """Return the number of gradients that each client computes per round under pFedMe.

        Each local step takes `inner_steps` gradient steps to fit the client's personal model.
        """
        return self.inner_steps * work.count_steps(counts)
