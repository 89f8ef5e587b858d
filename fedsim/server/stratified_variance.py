"""The terms of `sampling_variance` for strata, the groups that each draw n of their clients, or a share f.

The notation is that of `fedsim.server.sampling_variance`. With fixed c_i, a stratum adds g ||sum u_i||^2. A weighted
mean gets the stratified jackknife, which leaves out one of the n drawn clients and scales the others by n / (n - 1).
With e_i = h_i (z_i - z), and with T and H the stratum's sums of e_i and h_i, that gives

    sum_i w_i ||e_i - T / n||^2,      w_i = (1 - f) n / (n - 1) / (1 - (n h_i - H) / (n - 1))^2

A drawn client that does not take part has h_i = 0. Its chance of that is independent of the others, so it enters the
plain jackknife, with f - p_i in place of 1 - p_i.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass

import numpy as np

from fedsim.core.column_blocks import compute_dot
from fedsim.core.contracts import Ids, Sums, Vector
from fedsim.core.rng import Mask
from fedsim.metrics.measured.sampling import SAMPLING_VARIANCE
from fedsim.participation.sampling_design import INDEPENDENT, SamplingDesign, Stratum

MAX_STRATA = 32
"""Each stratum needs one or two sums of the model's size on every node."""


@dataclass(frozen=True)
class DrawnStratum:
    """A stratum in one round. The arrays have an entry for each invited client.

    Attributes
    ----------
    name : the name of the request for the members' sum of u_i.
    weights : for a mean, the w_i of the members, and 0 for the other clients.
    absent_weight : the w_i for h_i = 0.
    """

    name: str
    stratum: Stratum
    is_member: Mask
    weights: Vector
    absent_weight: float

    def list_sums(self) -> Iterator[tuple[str, Vector]]:
        """Yield the name of each sum that the stratum needs, and its factors on the u_i."""
        yield self.name, self.is_member.astype(np.float64)
        if np.ptp(self.weights[self.is_member]):
            yield f"{self.name} weighted", self.weights

    def compute_fixed_term(self, sums: Sums) -> float:
        """Return g ||sum u_i||^2."""
        return self.stratum.pairs * compute_dot(sums[self.name], sums[self.name])

    def compute_mean_term(self, sums: Sums, mean: Vector, c: Vector, replied: Ids | slice) -> float:
        """Return sum_i w_i (||e_i - T / n||^2 - ||e_i||^2), with the participants' c_i for h_i. `mean` is z."""
        is_member = self.is_member[replied]
        weights = self.weights[replied]
        n = self.stratum.size
        total = sums[self.name] - c[is_member].sum() * mean
        square = compute_dot(total, total)
        weighted = sums.get(f"{self.name} weighted")
        if weighted is None:
            product = float(self.weights.max()) * square
        else:
            product = compute_dot(weighted - compute_dot(weights, c) * mean, total)
        all_weights = weights.sum() + (n - is_member.sum()) * self.absent_weight
        return float(all_weights * square / (n * n) - 2 * product / n)


def list_drawn_strata(design: SamplingDesign, invited: Ids, c: Vector, *, is_mean: bool) -> Iterator[DrawnStratum]:
    """Yield the strata of the invited clients, whose coefficients are `c`."""
    labels = design.labels[invited]
    for label in np.unique(labels[labels != INDEPENDENT]).tolist():
        stratum = design.strata[label]
        is_member = labels == label
        weights = np.zeros(len(c))
        absent_weight = 0.0
        if is_mean:
            n = stratum.size
            shares = np.append(c[is_member], 0.0) / (c.sum() or 1.0)
            rest = 1 - (n * shares - shares.sum()) / (n - 1)
            # A client with all of the weight has e_i = 0. The caller multiplies by m / (m - 1).
            w = -stratum.pairs * n / np.where(rest == 0, 1.0, rest) ** 2 * (1 - 1 / len(c))
            weights[is_member] = w[:-1]
            absent_weight = float(w[-1])
        yield DrawnStratum(f"{SAMPLING_VARIANCE} stratum {label}", stratum, is_member, weights, absent_weight)
