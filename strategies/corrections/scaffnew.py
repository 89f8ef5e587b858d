"""Scaffnew (ProxSkip): clients take local steps with control variates, and communicate with probability p per step.

Mishchenko, Malinovsky, Stich and Richtarik, "ProxSkip: yes! Local gradient steps provably lead to communication
acceleration! Finally!", ICML 2022, arXiv 2202.09357, Algorithm 2 (Scaffnew). One round is one iteration: every client
takes one step from its own model x_i, and the clients communicate with probability p = `probability`. The control
variate c_i is the paper's h_i.

    local step         x^_i = x_i - lr (gradient - c_i)
    communication      x = mean_i (x^_i - (lr / p) c_i);     x_i <- x;     c_i <- c_i + (p / lr) (x - x^_i)
    otherwise          x_i <- x^_i

All clients take part in every round, so sum_i c_i stays 0, and the new x is the mean of the x^_i. fedsim evaluates that
mean as the global model in every round, but counts traffic only in communication rounds. A client stores c_i and x^_i.
It receives x in the round after a communication, and updates c_i then. The run's seed and the round determine whether
the clients communicate.

The server only records whether the clients communicated in the last round. There are no departures from the paper. With
mini-batches, this is the paper's stochastic variant.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Annotated, ClassVar, Literal

import numpy as np
from annotated_types import Gt, Le

from fedsim.core import rng
from fedsim.core.aggregation_requests import Sums, Vector
from fedsim.core.client_hooks import ClientHookInputs, ClientInstructions, Rows, TrainedClients, TrainingAdjustments
from fedsim.core.contracts import Cohort, Correction, CorrectionContext, Parameters, Population


@dataclass(frozen=True)
class ScaffnewState:
    """Scaffnew's server state: whether the clients averaged their models in the last round."""

    communicated: bool
    population: Population


@dataclass(frozen=True, kw_only=True)
class Scaffnew(Correction[ScaffnewState]):
    """Scaffnew: take local steps with control variates, and average with probability p (Mishchenko et al. 2022).

    >>> lane = ClientHookInputs(2, np.array([1.67]), {"control": np.zeros((1, 1)), "local": np.array([[0.81]])},
    ...               np.array([True]), {}, {"met": np.ones(1)}, 0.1)
    >>> np.round(Scaffnew(probability=0.5).before_training(lane).shift, 6).tolist()
    [[-4.3]]
    """

    stored_vectors: ClassVar[tuple[str, ...]] = ("control", "local")
    single_model_reason: ClassVar[str] = "its control variates sum to zero over all clients, but not over a cluster"
    full_participation_reason: ClassVar[str] = (
        "its control variates only sum to zero if the model is always the mean of all clients"
    )

    lacks: ClassVar[Mapping[str, str]] = {"partial_rounds": "updates the whole model in certain rounds"}

    name: Literal["scaffnew"] = "scaffnew"
    probability: Annotated[float, Gt(0), Le(1)] = 0.5
    """p, the probability that the models are averaged after a step."""

    def find_problems_in(self, setting: CorrectionContext) -> Iterator[tuple[str, str]]:
        """Reject settings that Scaffnew does not support.

        Scaffnew needs exactly one plain SGD step per round, and clients must store their own models in float32.
        """
        work = setting.client
        if work.local_steps != 1:
            yield (
                "client.local_steps",
                "scaffnew decides after every step whether to average the models; set local_steps: 1",
            )
        if work.optimizer != "sgd" or work.momentum or not work.has_constant_lr:
            yield "client", "scaffnew needs plain SGD, without momentum and with a constant learning rate"
        if setting.memory.dtype != "float32":
            yield "memory.dtype", f"scaffnew stores the clients' models and needs float32, got {setting.memory.dtype}"

    def _get_control_variates(self, lane: ClientHookInputs) -> Rows:
        """Return the clients' control variates, updated if the models were averaged in the last round."""
        # The scale is p / lr. With a learning rate of 0 no client has moved, so c_i does not change.
        control = lane.stored["control"]
        scale = self.probability / lane.lr if lane.lr else 0.0
        renewed = lane.has_stored & (
            lane.per_client["met"] > 0
        )  # one round late, because the client only now receives x
        # h_i + (p / lr) (x - x^_i)
        return np.where(renewed[:, None], control + scale * (lane.params - lane.stored["local"]), control)

    def before_training(self, lane: ClientHookInputs) -> TrainingAdjustments:
        """Subtract each client's control variate from its gradients, and choose its starting model.

        A client starts from the global model if the models were averaged in the last round, and otherwise from its own.
        """
        starts_locally = lane.has_stored & (lane.per_client["met"] == 0)
        # Use None rather than one copy of x per client, because lanes with a common start can be batched together.
        start = np.where(starts_locally[:, None], lane.stored["local"], lane.params) if starts_locally.any() else None
        return TrainingAdjustments(shift=-self._get_control_variates(lane), start=start)

    def after_training(self, lane: ClientHookInputs, trained: TrainedClients) -> Mapping[str, Rows]:
        """Store the client's control variate and its local model."""
        return {"control": self._get_control_variates(lane), "local": lane.params + trained.delta}

    def start(self, params: Parameters, population: Population) -> ScaffnewState:
        """Return Scaffnew's initial server state, in which all clients hold the initial model."""
        return ScaffnewState(True, population)

    def _is_communication_round(self, state: ScaffnewState, round: int) -> bool:
        # The draw depends only on the seed and the round, so it is the same before and after training.
        return bool(
            rng.draw_uniforms(rng.derive_rng_key(state.population.seed, "scaffnew", round), 0) < self.probability
        )

    def build_instructions(self, state: ScaffnewState, cohort: Cohort) -> ClientInstructions:
        """Tell the clients whether their models were just averaged, and whether this round skips communication."""
        communicated = np.full(len(cohort), float(state.communicated))
        # In a round without communication, the sums are computed only for evaluation.
        return ClientInstructions(
            per_client={"met": communicated}, skips_communication=not self._is_communication_round(state, cohort.round)
        )

    def step(
        self, state: ScaffnewState, cohort: Cohort, sums: Sums, update: Vector | None
    ) -> tuple[ScaffnewState, Vector | None]:
        """Record whether the clients communicated in this round, and return the aggregated update unchanged."""
        return ScaffnewState(self._is_communication_round(state, cohort.round), state.population), update
