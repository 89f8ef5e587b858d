"""FOCUS: track the sum of all clients' latest gradients, and step along it.

"Exact and linear convergence for federated learning under arbitrary client participation is attainable", NeurIPS 2025,
arXiv 2503.20117, as the authors' code states it. Client i stores its last gradient h_i, and the server their sum y.
Both start at 0. With the clients' learning rate lr, the participants S of a round do this:

    client i, from z = x, K times:   g_i = gradient of f_i at z,   z <- z - lr (g_i - h_i)
    then:                            y <- y + sum_S (g_i - h_i),   h_i <- g_i,   x <- x - lr y

The rule needs no participation probabilities. With exact gradients, it converges to the optimum of a strongly convex
problem however unequally the clients take part.

**Its step grows with the number N of clients**, because nothing is divided by N. It is N/K times FedAvg's, so divide a
rate that suits FedAvg by N/K, or set `server_lr`. With K = 1 and `on_empty: apply`, FOCUS is `mifa` with
`server_lr: N`.

A client's update is -lr g_i, so that is what is clipped, compressed and measured. Each client stores two vectors: this
update, which is rescaled if the learning rate changes, and h_i as the server has decoded it. Clients may take different
numbers of steps, but only of plain SGD. Weight decay and a proximal term are part of f_i. `weights: examples`
multiplies each term of y by N times the client's weight. The authors use no unequal steps, penalties or weights.

In an empty round, `on_empty: skip` leaves the model unchanged, as the authors' neural experiments do. `apply` moves it
by -lr y, as their convex ones do.

Checked against: eight rounds of the authors' client and server classes (BichengYing/FedASL, commit 72ea664), to 1e-5.
The paper's text was not compared. The card `ying2025-convex` matches the authors' notebook. `ying2025-cifar10` misses
their log, because its runs collapse repeatedly at their learning rate.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import ClassVar, Literal

import numpy as np

from fedsim.core import ClientHookInputs, Cohort, LinearSum, Population, Rule, TrainedClients
from fedsim.core.client_hooks import Rows
from fedsim.core.contracts import Parameters, Sums, Vector
from fedsim.core.training_step import Tensor, TrainingStep


@dataclass(frozen=True)
class FocusState:
    """The weighted mean of the stored updates, which is -lr y / N."""

    mean: Vector
    population: Population


@dataclass(frozen=True, kw_only=True)
class Focus(Rule[FocusState]):
    """FOCUS: step along the sum of all clients' latest gradients. The step grows with the number of clients.

    >>> rule = Focus()
    >>> state = rule.start(np.zeros(1, np.float32), Population(np.ones(2, np.int64), np.array([0.5, 0.5])))
    >>> rule.step(state, Cohort(1, np.array([0])), {"change": np.array([3.0])})[1].tolist()
    [6.0]
    """

    needs = ("gradients", "plain_sgd")
    privacy_kinds = ("dp_sgd", "local")
    stores_updates: ClassVar[bool] = True
    stored_vectors: ClassVar[tuple[str, ...]] = ("last_gradient",)
    sends_one_gradient: ClassVar[bool] = True
    paper_name: ClassVar[str] = "FOCUS"

    name: Literal["focus"] = "focus"
    on_empty: Literal["apply", "skip"] = "skip"
    """In a round without participants, move the model along the stored gradients, or skip the round."""

    def find_problems(self) -> Iterator[tuple[str, str]]:
        if self.correction is not None:
            yield "correction", "focus corrects the local steps itself; remove this key"

    def adjust_gradient(self, step: TrainingStep, gradient: Tensor) -> Tensor:
        if not step.is_last:
            return gradient - step.complete(step.stored["last_gradient"], gradient.new_zeros(len(gradient)))
        if not step.lr:
            return gradient
        # Nothing uses the last z, so this step goes to x - lr g instead. Private parameters keep their training.
        moved = step.params - step.start
        is_shared = step.complete(gradient.new_ones(len(step.global_params)), gradient.new_zeros(len(gradient)))
        return gradient + is_shared * moved / step.lr

    def after_training(self, lane: ClientHookInputs, trained: TrainedClients) -> dict[str, Rows]:
        rates = trained.effective_lr
        inverse_lr = np.divide(trained.steps, rates, out=np.zeros(len(rates)), where=rates > 0)
        return {"last_gradient": -trained.delta * inverse_lr[:, None].astype(trained.delta.dtype)}

    def start(self, params: Parameters, population: Population) -> FocusState:
        return FocusState(np.zeros(len(params)), population)

    def ask(self, state: FocusState, cohort: Cohort) -> dict[str, LinearSum]:
        a = state.population.weights[cohort.clients]
        return {"change": LinearSum(a, -a, stored=True)}

    def step(self, state: FocusState, cohort: Cohort, sums: Sums) -> tuple[FocusState, Vector | None]:
        after = FocusState(state.mean + sums["change"], state.population)
        if len(cohort) == 0 and self.on_empty == "skip":
            return after, None
        return after, state.population.num_clients * after.mean

    def get_stored_update_mean(self, state: FocusState) -> Vector:
        return state.mean
