"""The gossip merge: average models with mixing weights, and restore the variance that each tensor loses by averaging.

Tian, Al-Ars, Kitsak, Hofstee, "Vanishing variance problem in fully decentralized neural-network systems",
arXiv 2404.04616. For each weight tensor separately, with statistics over its entries and mixing weights m_j (sum 1):

    a = sum_j m_j w_j        s2 = sum_j m_j var(w_j)        f = sqrt(s2 / var(a))        out = (a - mean(a)) f + mean(a)

The owner of w_j computes its mean and variance once and sends them with the model. Because mean(a) = sum_j m_j
mean(w_j) is known in advance, one pass over the entries gives a, its variance and the result. All arithmetic is in
float64, and the result is cast once.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
import numpy.typing as npt

from fedsim.core import Layout
from fedsim.core.contracts import Vector

Models = npt.NDArray[np.float32]
Matrix = npt.NDArray[np.float64]

VANISHED = 1e-12
"""An average with less than this fraction of the target variance cannot be rescaled; for example, that of A and -A."""
SAME = 1e-12
"""Variances within this relative tolerance count as equal, so that merging identical models changes no bit."""
NOISE = 1e-28
"""A variance below this fraction of the squared mean is rounding error and counts as zero."""
_GROUP_ENTRIES = 1 << 17
"""The number of entries merged at a time: one megabyte of float64, which fits in a core's cache."""


@dataclass(frozen=True)
class TensorSlices:
    """The names and positions of the tensors whose variance a merge restores. Buffers are never included."""

    names: tuple[str, ...]
    slices: tuple[slice, ...]
    size: int

    @staticmethod
    def from_layout(layout: Layout, which: str) -> TensorSlices:
        """Select the tensors of a layout: `weights` (those with at least two dimensions) or `all`."""
        starts = layout.offsets
        chosen = [k for k, shape in enumerate(layout.shapes) if which == "all" or len(shape) >= 2]
        return TensorSlices(
            tuple(layout.names[k] for k in chosen), tuple(slice(starts[k], starts[k + 1]) for k in chosen), layout.total
        )

    @property
    def models_per_block(self) -> int:
        """The number of models that are processed at a time."""
        return max(1, _GROUP_ENTRIES // max(1, self.size))


@dataclass(frozen=True)
class TensorMoments:
    """The mean and the variance of each of L tensors in n models, (n, L) each."""

    means: Matrix
    variances: Matrix


def compute_moments(models: Models, tensors: TensorSlices) -> TensorMoments:
    """Compute the moments of models (n, d) in two passes. A variance that is only rounding error is set to zero."""
    means = np.zeros((len(models), len(tensors.slices)))
    variances = np.zeros_like(means)
    for first in range(0, len(models), tensors.models_per_block):
        here = slice(first, first + tensors.models_per_block)
        for k, part in enumerate(tensors.slices):
            wide = models[here, part].astype(np.float64)
            means[here, k] = np.add.reduce(wide, axis=1) / wide.shape[1]
            wide -= means[here, k, None]
            variances[here, k] = np.einsum("ij,ij->i", wide, wide) / wide.shape[1]
    variances[variances <= NOISE * means**2] = 0.0
    return TensorMoments(means, variances)


@dataclass(frozen=True)
class MergeInputs:
    """The inputs of one client's merge: K models (d,) and their moments (K, L).

    `weights` (K,) are used for the average, and `targets` (K,) are the weights for the target variance.
    """

    models: Sequence[Models]
    means: Matrix
    variances: Matrix
    weights: Vector
    targets: Vector


@dataclass(frozen=True)
class MergeStatistics:
    """Statistics of n merges for each of L tensors, (n, L) each.

    Attributes
    ----------
    before, after : the variance of the average and of the result.
    factors : the factor f, or 1 if there was nothing to restore. It is also computed when the correction is off.
    vanished : whether the average had no variance left and was therefore not rescaled.
    """

    before: Matrix
    after: Matrix
    factors: Matrix
    vanished: npt.NDArray[np.bool_]


def merge(rows: Sequence[MergeInputs], out: Models, tensors: TensorSlices, *, correct: bool) -> MergeStatistics:
    """Merge each row into `out` (n, d). The variance is restored if `correct` is true, and otherwise only measured.

    A row with all its weight on one model copies that model. A tensor is not rescaled if its target variance is zero or
    if its average has no variance left.
    """
    shape = (len(rows), len(tensors.slices))
    result = np.zeros(shape), np.zeros(shape), np.ones(shape), np.zeros(shape, bool)
    most = max((len(row.models) for row in rows), default=0)
    wide = np.empty((most, tensors.size))  # A float64 buffer that is reused for each row.
    averages = np.empty((min(tensors.models_per_block, len(rows)), tensors.size))
    for first in range(0, len(rows), tensors.models_per_block):
        group = rows[first : first + tensors.models_per_block]
        for place, row in enumerate(group):
            _write_weighted_average(row, wide, averages[place])
        here = slice(first, first + len(group))
        means = np.array([np.einsum("i,il->l", row.weights, row.means) for row in group])
        targets = np.array([np.einsum("i,il->l", row.targets, row.variances) for row in group])
        copied = np.array([bool((row.weights == 1.0).any()) for row in group])
        for k, part in enumerate(tensors.slices):
            tensor = averages[: len(group), part]
            found = _restore(tensor, means[:, k], targets[:, k], copied, correct=correct)
            for kept, values in zip(result, found, strict=True):
                kept[here, k] = values
        out[here] = averages[: len(group)]
    return MergeStatistics(*result)


def _write_weighted_average(row: MergeInputs, wide: Matrix, average: Vector) -> None:
    """Write the weighted average of the models into `average`. They are added in the order in which they are listed."""
    whole = np.flatnonzero(row.weights == 1.0)
    if len(whole):
        average[:] = row.models[whole[0]]  # the others have weight 0, and 0 * inf would be NaN
        return
    for place, model in enumerate(row.models):
        wide[place] = model
    np.einsum("i,ij->j", row.weights, wide[: len(row.models)], out=average)


def _restore(
    averages: Matrix, mean: Vector, target: Vector, copied: npt.NDArray[np.bool_], *, correct: bool
) -> tuple[npt.NDArray[Any], ...]:
    """Measure the variance of one tensor in n averages (n, size), and return the fields of `MergeStatistics`.

    If `correct` is true, also restore the variance in place.
    """
    centred = averages - mean[:, None]
    found = np.einsum("ij,ij->i", centred, centred) / averages.shape[1]
    found[found <= NOISE * mean**2] = 0.0
    vanished = (target > 0) & (found <= VANISHED * target) & ~copied
    # Rounding of the mean can change a variance by a small multiple of 1e-16 * mean * standard deviation.
    same = np.abs(target - found) <= SAME * found + 1e-14 * np.abs(mean) * np.sqrt(found)
    moved = (target > 0) & ~vanished & ~same & ~copied
    factor = np.sqrt(np.divide(target, found, out=np.ones(len(found)), where=moved))
    if correct and moved.any():
        centred *= factor[:, None]
        centred += mean[:, None]
        averages[moved] = centred[moved]
    return found, np.where(moved, target, found) if correct else found, factor, vanished
