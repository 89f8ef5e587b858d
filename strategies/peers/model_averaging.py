"""The gossip merge: average models with mixing weights, and restore the variance that each tensor loses by averaging.

Tian, Al-Ars, Kitsak, Hofstee, "Vanishing variance problem in fully decentralized neural-network systems",
arXiv 2404.04616. For each weight tensor separately, with statistics over its entries and mixing weights m_j (sum 1):

    a = sum_j m_j w_j        s2 = sum_j m_j var(w_j)        f = sqrt(s2 / var(a))        out = (a - mean(a)) f + mean(a)

The owner of w_j computes its mean and variance once and sends them with the model. Because mean(a) = sum_j m_j
mean(w_j) is known in advance, one pass over the entries gives a, its variance and the result. All arithmetic is in
float64, and the result is cast once.

With compression, the w_j are public copies, and a also gets the part of the client's own model that its copy lacks. Its
mean must then be measured. s2 still uses the variances of the true models.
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

VANISHED_VARIANCE_RATIO = 1e-12
"""An averaged tensor is not rescaled if it has less than this fraction of the target variance, as for w and -w."""
EQUAL_VARIANCE_TOLERANCE = 1e-12
"""Variances within this relative tolerance count as equal, so that averaging identical models changes nothing."""
ROUNDING_VARIANCE_RATIO = 1e-28
"""A variance below this fraction of the squared mean is rounding error and counts as zero."""
_GROUP_ENTRIES = 1 << 17
"""The number of entries merged at a time: one megabyte of float64, which fits in a core's cache."""


@dataclass(frozen=True)
class ParameterTensorSlices:
    """The names of some parameter tensors and their positions in the flat model vector.

    Gossip averaging tracks or restores the variance of these tensors. Buffers are never included.
    """

    names: tuple[str, ...]
    slices: tuple[slice, ...]
    size: int

    @staticmethod
    def from_layout(layout: Layout, which: str) -> ParameterTensorSlices:
        """Return the names and positions of a model's parameter tensors in the flat model vector.

        `which` is "all" for every tensor, or "weights" for only those with at least two dimensions.
        """
        starts = layout.offsets
        chosen = [k for k, shape in enumerate(layout.shapes) if which == "all" or len(shape) >= 2]
        return ParameterTensorSlices(
            tuple(layout.names[k] for k in chosen),
            tuple(slice(starts[k], starts[k + 1]) for k in chosen),
            layout.num_param_and_buffer_elements,
        )

    @property
    def models_fitting_in_cpu_cache(self) -> int:
        """The number of gossip clients' models to process at a time, so that float64 copies fit in the CPU cache."""
        return max(1, _GROUP_ENTRIES // max(1, self.size))


@dataclass(frozen=True)
class TensorMeansAndVariances:
    """The mean and the variance of the entries of each parameter tensor in several models, as (models, tensors)."""

    means: Matrix
    variances: Matrix


def compute_tensor_means_and_variances(models: Models, tensors: ParameterTensorSlices) -> TensorMeansAndVariances:
    """Compute the mean and variance of the entries of each given parameter tensor, for each row of `models`.

    A variance that is only rounding error is set to zero.
    """
    means = np.zeros((len(models), len(tensors.slices)))
    variances = np.zeros_like(means)
    for first in range(0, len(models), tensors.models_fitting_in_cpu_cache):
        block = slice(first, first + tensors.models_fitting_in_cpu_cache)
        for k, part in enumerate(tensors.slices):
            as_float64 = models[block, part].astype(np.float64)
            means[block, k] = np.add.reduce(as_float64, axis=1) / as_float64.shape[1]
            as_float64 -= means[block, k, None]
            variances[block, k] = np.einsum("ij,ij->i", as_float64, as_float64) / as_float64.shape[1]
    variances[variances <= ROUNDING_VARIANCE_RATIO * means**2] = 0.0
    return TensorMeansAndVariances(means, variances)


@dataclass(frozen=True)
class ModelAveragingInputs:
    """The models that one gossip client averages, with their mixing weights.

    Attributes
    ----------
    models : the flat models.
    means, variances : the statistics of each parameter tensor in each model, (models, tensors).
    weights : each model's weight in the average.
    variance_weights : each model's weight in the target variance, to which the average is rescaled.
    own_and_copy : with compression, the client's trained model and its public copy. Their difference is added.
    """

    models: Sequence[Models]
    means: Matrix
    variances: Matrix
    weights: Vector
    variance_weights: Vector
    own_and_copy: tuple[Models, Models] | None = None


@dataclass(frozen=True)
class AveragingVarianceStatistics:
    """How gossip averaging changed the variance of each parameter tensor. All arrays are (clients, tensors).

    Attributes
    ----------
    variance_before, variance_after : the variance of the plain average, and that of the final result.
    factors : the factor that restores the variance, or 1 if none was lost. It is computed even if it is not applied.
    vanished : whether the average had no variance left and was therefore not rescaled.
    """

    variance_before: Matrix
    variance_after: Matrix
    factors: Matrix
    vanished: npt.NDArray[np.bool_]


def average_neighbor_models(
    rows: Sequence[ModelAveragingInputs], out: Models, tensors: ParameterTensorSlices, *, correct: bool
) -> AveragingVarianceStatistics:
    """Average each gossip client's model with its neighbors' models, and write one row per client into `out`.

    Averaging shrinks the variance of a parameter tensor's entries. Return statistics on this change. If `correct` is
    set, also rescale each tensor to restore its variance.
    """
    # A tensor is not rescaled if its variance is zero before or after averaging. If one model has all the weight in the
    # average, that model is copied.
    shape = (len(rows), len(tensors.slices))
    result = np.zeros(shape), np.zeros(shape), np.ones(shape), np.zeros(shape, bool)
    max_models = max((len(row.models) for row in rows), default=0)
    as_float64 = np.empty((max_models, tensors.size))  # A float64 buffer that is reused for each row.
    averages = np.empty((min(tensors.models_fitting_in_cpu_cache, len(rows)), tensors.size))
    for first in range(0, len(rows), tensors.models_fitting_in_cpu_cache):
        group = rows[first : first + tensors.models_fitting_in_cpu_cache]
        for index, row in enumerate(group):
            _write_weighted_model_average(row, as_float64, averages[index])
            if row.own_and_copy is not None:
                averages[index] += np.subtract(*row.own_and_copy, dtype=np.float64)
        block = slice(first, first + len(group))
        means = np.array([_find_means(row, average, tensors) for row, average in zip(group, averages, strict=False)])
        targets = np.array([np.einsum("i,il->l", row.variance_weights, row.variances) for row in group])
        copied = np.array([row.own_and_copy is None and bool((row.weights == 1.0).any()) for row in group])
        for k, part in enumerate(tensors.slices):
            tensor = averages[: len(group), part]
            statistics = _restore_tensor_variance(tensor, means[:, k], targets[:, k], copied, correct=correct)
            for array, values in zip(result, statistics, strict=True):
                array[block, k] = values
        out[block] = averages[: len(group)]
    return AveragingVarianceStatistics(*result)


def _find_means(row: ModelAveragingInputs, average: Vector, tensors: ParameterTensorSlices) -> Vector:
    if row.own_and_copy is not None:
        return np.array([average[part].mean() for part in tensors.slices])
    means: Vector = np.einsum("i,il->l", row.weights, row.means)
    return means


def _write_weighted_model_average(row: ModelAveragingInputs, as_float64: Matrix, average: Vector) -> None:
    """Write the weighted average of a gossip client's own and received models into `average`.

    The models are added in the order in which they are listed.
    """
    full_weight = np.flatnonzero(row.weights == 1.0)
    if len(full_weight):
        average[:] = row.models[full_weight[0]]  # the others have weight 0, and 0 * inf would be NaN
        return
    for index, model in enumerate(row.models):
        as_float64[index] = model
    np.einsum("i,ij->j", row.weights, as_float64[: len(row.models)], out=average)


def _restore_tensor_variance(
    averages: Matrix, mean: Vector, target: Vector, copied: npt.NDArray[np.bool_], *, correct: bool
) -> tuple[npt.NDArray[Any], ...]:
    """Measure the variance of one parameter tensor's entries after gossip averaging, and optionally restore it.

    Averaging different models shrinks this variance, and rescaling the tensor restores it. Return, for each client, the
    variance before and after rescaling, the scale factor, and whether averaging reduced the variance to zero.

    Parameters
    ----------
    averages : the averaged tensor, flattened, with one row per client.
    mean : the mean of each row.
    target : for each client, the variance that the tensor would have if averaging did not shrink it.
    copied : whether each client's average is a copy of a single model. Such a tensor is never rescaled.
    correct : whether to rescale `averages` in place to the variance `target`.
    """
    centered = averages - mean[:, None]
    variance = np.einsum("ij,ij->i", centered, centered) / averages.shape[1]
    variance[variance <= ROUNDING_VARIANCE_RATIO * mean**2] = 0.0
    vanished = (target > 0) & (variance <= VANISHED_VARIANCE_RATIO * target) & ~copied
    # Rounding of the mean can change a variance by a small multiple of 1e-16 * mean * standard deviation.
    same = np.abs(target - variance) <= EQUAL_VARIANCE_TOLERANCE * variance + 1e-14 * np.abs(mean) * np.sqrt(variance)
    is_rescaled = (target > 0) & ~vanished & ~same & ~copied
    factor = np.sqrt(np.divide(target, variance, out=np.ones(len(variance)), where=is_rescaled))
    if correct and is_rescaled.any():
        centered *= factor[:, None]
        centered += mean[:, None]
        averages[is_rescaled] = centered[is_rescaled]
    return variance, np.where(is_rescaled, target, variance) if correct else variance, factor, vanished
