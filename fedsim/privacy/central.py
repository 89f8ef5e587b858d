"""Central differential privacy: a trusted server protects one client in the global models.

McMahan et al., "Learning differentially private recurrent language models", ICLR 2018. With c_i the coefficient of
client i in FedAvg's sum, and c_max the largest of all clients, the server normalizes

    sum_i c_i clip(delta_i) + sigma C c_max n_t,      n_t = z_t - sum_{k=1..b-1} rho_k n_{t-k}

For b = 1 bands the noise is independent. For b > 1 it is DP-FTRL's, with the banded square root (arXiv 2405.13763).

Adaptive clipping follows Andrew et al. (arXiv 1905.03871). A client also sends e_i = 1/2 if its update was within C,
and otherwise -1/2. These are weighted, noised and normalized like the updates to give e, and then

    C <- C exp(-lr (1/2 + e - quantile))

This module has the options and the clients' part. `fedsim.server.sum_noise` has the server's.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Annotated, Literal

import numpy as np
from annotated_types import Ge, Gt, Le

from fedsim.core import ClientHookInputs, ClientSetup
from fedsim.core.aggregation_requests import DELTA, Vector
from fedsim.core.client_hooks import Rows, Shape
from fedsim.privacy.clipping import clip_update_norms, compute_norms
from fedsim.privacy.config import Privacy

# The names under which C travels to the clients, and e_i to the server.
CLIP = "privacy_clip"
WITHIN_CLIP = "privacy_within_clip"


@dataclass(frozen=True, kw_only=True)
class AdaptiveClipping:
    """Move the clipping norm toward a quantile of the updates' norms."""

    quantile: Annotated[float, Ge(0), Le(1)] = 0.5
    """The share of the updates that should be within the norm."""
    lr: Annotated[float, Gt(0), Le(10)] = 0.2
    """The step size for the logarithm of the norm."""
    count_noise: Annotated[float, Gt(0)] | None = None
    """The noise on the count of unclipped updates. It must exceed `noise` / 2. The default is the expected cohort size
    divided by 20."""


@dataclass(frozen=True, kw_only=True)
class CentralPrivacy(Privacy):
    """Clients clip their updates, and a trusted server adds noise to the sum. This protects one client."""

    needs = ("single_rule", "vectors")
    replaces_trained_update = True
    unit = "one client"
    neighbors = "all that one client sends is set to zero"

    kind: Literal["central"] = "central"
    noise: Annotated[float, Ge(0)]
    """The noise multiplier sigma. 0 only clips."""
    bands: Annotated[int, Ge(1), Le(10_000)] = 1
    """The number of rounds over which the noise is correlated, as in DP-FTRL. The server keeps one model-sized vector
    for each band after the first."""
    adaptive: AdaptiveClipping | None = None
    """Adapt the clipping norm, starting from `clip`. Epsilon stays that of `noise`."""

    @property
    def lacks(self) -> Mapping[str, str]:
        """The noise is no weighted sum of updates."""
        return {"linear_aggregation": "adds noise to the sum"} if self.noise else {}

    @property
    def band_weights(self) -> Vector:
        """rho_0, ..., rho_{b-1}.

        >>> CentralPrivacy(clip=1.0, noise=1.0, bands=3).band_weights.tolist()
        [1.0, 0.5, 0.375]
        """
        k = np.arange(1, self.bands)
        return np.concatenate([[1.0], np.cumprod((2 * k - 1) / (2 * k))])

    def declare_uploads(self, setup: ClientSetup) -> Mapping[str, Shape]:
        """Declare e_i."""
        return {} if self.adaptive is None else {WITHIN_CLIP: ()}

    def before_upload(self, inputs: ClientHookInputs, vectors: Mapping[str, Rows]) -> Mapping[str, Rows]:
        """Clip each update."""
        deltas = vectors[DELTA].copy()
        clip = self.clip
        counted = {}
        if self.adaptive is not None:
            # Clients that train while they are absent get no instructions, and send nothing.
            clip = float(inputs.per_client.get(CLIP, [clip])[0])
            counted[WITHIN_CLIP] = np.where(np.asarray(compute_norms(deltas)) <= clip, 0.5, -0.5)
        clip_update_norms(deltas, clip)
        return {**vectors, DELTA: deltas, **counted}

    def find_problems(self) -> Iterator[tuple[str, str]]:
        """Yield (key, message) for options that conflict."""
        yield from super().find_problems()
        if self.adaptive is None:
            return
        if self.bands > 1:
            yield "adaptive", f"needs independent noise, but `bands` is {self.bands}; remove one of them"
        count_noise = self.adaptive.count_noise
        if count_noise is not None and 2 * count_noise <= self.noise:
            yield "adaptive.count_noise", f"must exceed noise / 2 = {self.noise / 2:g}, got {count_noise:g}"
