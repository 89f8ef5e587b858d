"""FedHyper: adapt the clients' learning rate by hypergradient descent, after every round or every local step.

The paper calls the per-round scheduler SL, and the per-step scheduler CL.

Wang et al., "FedHyper: a universal and robust learning rate scheduler for federated learning with hypergradient
descent", ICLR 2024, arXiv 2310.03156. Let v_t be the rule's update in round t, v_0 = 0, and B = `bound`.

With `form: sl`, the learning rate of every client in round t is multiplied by

    b_t = clip(b_{t-1} + <v_{t-1}, v_{t-2}>, 1/B, B),      b_1 = b_2 = 1

With `form: cl`, the learning rate of local step k is multiplied by s_k, starting from s_1 = 1. There are two step
rules. `step_rule: additive`, the default, is fedsim's own variant. It uses the gradients g_k and e = `epsilon` (0.2):

    s_k = clip(s_{k-1} + <g_k, g_{k-1}> (1 - e sign <g_k, v_{t-1}>), 1/B, B)

`step_rule: authors` follows the authors' code (ATP-1010/FedHyper, d6a57c5). It uses the parameter change u_k of step k
and e = `epsilon` (0.1), and ignores `bound`:

    s_{k+1} = clip(s_k min(1.1, 1 + <u_k, u_{k-1}> + e <u_k, v_{t-1}> / |S|), 0.1, 10)      for k >= 2

As in that code, s_2 = 1, and v_{t-1} takes the place of u_1. `form: both` combines SL and CL: the additive rule starts
from s_1 = b_t, and the authors' rule multiplies b_t. All factors apply on top of `client.schedule`, with any client
optimizer. The paper's FedHyper-G is `server_optimizer: {kind: fedhyper}`. It can be combined with SL and CL, and v_t is
the update before it.

The server keeps b, and v_{t-1} as a float64 vector. Clients store nothing. The server sends one number for SL, and
v_{t-1} for CL (except under the additive rule with e = 0). In an empty round or a round without an update, b does not
change, and the next inner product uses the most recent update.

Departures from the authors' code: that code does not update s after the first batch of any epoch, and fedsim skips only
the first step of the round. For SL, it sums the inner products without clipping, and then clips the learning rate
itself to [0.001, 0.1]. fedsim's recurrences were not checked against the equations in the paper.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Annotated, Literal

import numpy as np
from annotated_types import Ge, Le

from fedsim.core.aggregation_requests import Sums, Vector
from fedsim.core.client_hooks import AdaptiveLrSettings, ClientHookInputs, ClientInstructions, TrainingAdjustments
from fedsim.core.contracts import Cohort, Correction, CorrectionContext, Parameters, Population
from fedsim.optimizers.adaptive_lr import MultiplicativeFedHyperSettings

AUTHORS_BOUND = 10.0


@dataclass(frozen=True)
class ClientLrState:
    """FedHyper's factor on the clients' learning rate, and the previous aggregated update (at first zeros)."""

    rate: float
    last: Vector


@dataclass(frozen=True, kw_only=True)
class FedHyper(Correction[ClientLrState]):
    """FedHyper: raise the clients' learning rate while successive updates agree (Wang et al. 2024).

    >>> rule, population = FedHyper(bound=3.0), Population(np.ones(1, np.int64), np.ones(1))
    >>> state, cohort = rule.start(np.zeros(1, np.float32), population), Cohort(1, np.array([0]))
    >>> state, _ = rule.step(state, cohort, {}, np.array([2.0]))
    >>> state, update = rule.step(state, cohort, {}, np.array([0.5]))
    >>> rule.build_instructions(state, cohort).lr_factor, update.tolist()
    (2.0, [0.5])
    """

    _acts_on_each_step = True

    name: Literal["fedhyper"] = "fedhyper"
    bound: Annotated[float, Ge(1)] = 3.0
    """The learning rate factor stays between 1/bound and bound. The authors' step rule always uses 10."""
    form: Literal["sl", "cl", "both"] = "sl"
    """Adapt the learning rate once per round (sl), after each local step (cl), or both."""
    epsilon: Annotated[float, Ge(0), Le(1)] | None = None
    """Weight of the server's last update in the step rule. The default is 0.2 for additive and 0.1 for authors."""
    step_rule: Literal["additive", "authors"] = "additive"
    """The per-step scheduler: fedsim's additive variant, or the multiplicative rule of the authors' code."""

    def find_problems(self) -> Iterator[tuple[str, str]]:
        """Reject options for FedHyper's per-step learning rate adaptation if the rate adapts only between rounds."""
        for key, given in (("epsilon", self.epsilon is not None), ("step_rule", self.step_rule != "additive")):
            if given and self.form == "sl":
                yield key, "only applies if the learning rate adapts at each local step; set form: cl or form: both"

    def find_problems_in(self, setting: CorrectionContext) -> Iterator[tuple[str, str]]:
        """Reject FedHyper if clients' stored updates are rescaled to the current learning rate (`memory.of: gradient`).

        The rescaling assumes that the learning rate follows the configured schedule. FedHyper adapts the rate during
        the run, so the rescaling would be wrong.
        """
        if setting.rule.stores_updates and setting.memory.of != "update":
            text = (
                "the value `gradient` rescales stored updates by client.schedule only, but fedhyper also changes the "
                "learning rate"
            )
            yield "memory.of", f"{text}; set memory.of: update"

    @property
    def has_no_hooks(self) -> bool:
        """Whether FedHyper needs no code on the clients, because it adapts the learning rate only between rounds."""
        return self.form == "sl"  # The server sends the factor, so clients can use the fast default training step.

    def before_training(self, lane: ClientHookInputs) -> TrainingAdjustments:
        """Make the clients adapt their learning rate after every local step."""
        if self.step_rule == "additive":
            return TrainingAdjustments(
                adaptive_lr=AdaptiveLrSettings(self.bound, self._server_update_weight, lane.shared.get("last"))
            )
        size = float(lane.per_client["cohort size"].max(initial=1.0))  # the same for every client
        return TrainingAdjustments(
            adaptive_lr=MultiplicativeFedHyperSettings(
                AUTHORS_BOUND, self._server_update_weight / size, lane.shared["last"]
            )
        )

    @property
    def _server_update_weight(self) -> float:
        if self.epsilon is not None:
            return self.epsilon
        return 0.2 if self.step_rule == "additive" else 0.1

    def start(self, params: Parameters, population: Population) -> ClientLrState:
        """Return the initial state, with a learning rate factor of 1 and no previous update."""
        return ClientLrState(1.0, np.zeros(len(params)))

    def build_instructions(self, state: ClientLrState, cohort: Cohort) -> ClientInstructions:
        """Send the clients FedHyper's factor for their learning rate.

        The server's previous update is sent too, if clients need it to adapt their rate between local steps.
        """
        if self.step_rule == "authors":
            sizes = np.full(len(cohort), float(len(cohort)))
            return ClientInstructions({"last": state.last}, {"cohort size": sizes}, lr_factor=state.rate)
        needed = self.form != "sl" and self._server_update_weight > 0
        return ClientInstructions({"last": state.last} if needed else {}, lr_factor=state.rate)

    def step(
        self, state: ClientLrState, cohort: Cohort, sums: Sums, update: Vector | None
    ) -> tuple[ClientLrState, Vector | None]:
        """Add the inner product of the last two aggregated updates to the clients' learning rate factor.

        The aggregated update is returned unchanged.
        """
        if len(cohort) == 0 or update is None:
            return state, update
        if self.form == "cl":
            return ClientLrState(state.rate, update), update  # CL only needs v_{t-1}
        agreement = np.sum(update * state.last)  # not @, whose rounding depends on the number of threads
        rate = float(np.clip(state.rate + agreement, 1 / self.bound, self.bound))
        return ClientLrState(rate, update), update
