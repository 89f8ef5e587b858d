"""The server's part of central differential privacy. `fedsim.privacy.central` has the equations."""

from __future__ import annotations

from dataclasses import dataclass, replace
from math import exp
from typing import Any

import numpy as np

from fedsim.core import LinearSum, Population, rng
from fedsim.core.client_hooks import ClientInstructions
from fedsim.core.contracts import Vector
from fedsim.privacy.central import CLIP, WITHIN_CLIP, CentralPrivacy
from fedsim.privacy.noise import draw_server_noise
from fedsim.server.base import ServerState
from fedsim.server.steps import AggregationStep, ServerRound

STATE = "privacy"
SUM = "update"


@dataclass(frozen=True, eq=False)
class AddNoise(AggregationStep):
    """Add Gaussian noise to the sum of the clipped updates, and adapt the clipping norm.

    Attributes
    ----------
    coefficients : (N,) the c_i.
    is_average : whether the rule is FedAvg's weighted sum. Any other rule gets the noise on its update, and no epsilon.
    divides : whether the sum is divided by the participants' weight.
    count_noise : the noise multiplier of the count of unclipped updates.
    """

    privacy: CentralPrivacy
    seed: int
    coefficients: Vector
    is_average: bool
    divides: bool
    count_noise: float = 0.0

    def start(self, state: ServerState, population: Population) -> ServerState:
        """Add the clipping norm and the earlier noise, if they change."""
        if self.privacy.adaptive is None and self.privacy.bands == 1:
            return state
        return _set_state(state, clip=self.privacy.clip, noises=())

    def after_ask(self, round: ServerRound) -> None:
        """Send the clipping norm, and request the count."""
        clients = round.invited.clients
        if self.privacy.adaptive is not None:
            clips = np.full(len(clients), self._get_clip(round))
            round.instructions = round.instructions.merge(ClientInstructions(per_client={CLIP: clips}))
            round.step_requests[WITHIN_CLIP] = LinearSum(self.coefficients[clients], of=WITHIN_CLIP)

    def before_rule(self, round: ServerRound) -> None:
        """Add the noise to FedAvg's sum."""
        if self.is_average and self.privacy.noise:
            round.sums = {SUM: round.sums[SUM] + self._draw_noise(round, len(round.sums[SUM]))}

    def after_rule(self, round: ServerRound) -> None:
        """Add the noise that the rule has not received, and adapt the clipping norm."""
        if self.privacy.noise and self.is_average and not self.divides and round.update is None:
            # A model that stood still would reveal that nobody was sampled.
            round.update = round.sums[SUM]
        if round.update is None:
            return
        if self.privacy.noise and not self.is_average:
            round.update = round.update + self._draw_noise(round, len(round.update))
        if self.privacy.adaptive is not None and (len(round.cohort) or not self.divides):
            adaptive = self.privacy.adaptive
            within = 0.5 + self._estimate_count(round)
            # A norm of 0 or infinity could never adapt again.
            step = np.clip(-adaptive.lr * (within - adaptive.quantile), -50.0, 50.0)
            clip = np.clip(self._get_clip(round) * exp(step), 1e-30, 1e30)
            round.state = _set_state(round.state, clip=float(clip))

    def _get_clip(self, round: ServerRound) -> float:
        return self.privacy.clip if self.privacy.adaptive is None else float(_get_state(round.state)["clip"])

    def _draw_noise(self, round: ServerRound, size: int) -> Vector:
        noise = draw_server_noise(self.seed, round.number, size)
        sigma = self.privacy.noise
        if self.privacy.bands > 1:
            earlier = _get_state(round.state)["noises"]
            for weight, vector in zip(self.privacy.band_weights[1:], earlier, strict=False):
                noise -= weight * vector
            round.state = _set_state(round.state, noises=(noise, *earlier)[: self.privacy.bands - 1])
        if self.privacy.adaptive is not None:
            sigma = (sigma**-2 - (2 * self.count_noise) ** -2) ** -0.5
        return sigma * float(self.coefficients.max()) * self._get_clip(round) * noise

    def _estimate_count(self, round: ServerRound) -> float:
        total = float(np.sum(round.step_sums[WITHIN_CLIP]))
        if self.privacy.noise:
            z = rng.create_generator(self.seed, "count noise", round.number).standard_normal()
            total += self.count_noise * float(self.coefficients.max()) * z
        return total / float(self.coefficients[round.cohort.clients].sum()) if self.divides else total


def _get_state(state: ServerState) -> Any:
    return (state.steps or {}).get(STATE, {})


def _set_state(state: ServerState, **values: Any) -> ServerState:
    return replace(state, steps={**(state.steps or {}), STATE: {**_get_state(state), **values}})
