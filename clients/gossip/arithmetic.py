"""Where a gossip node keeps models and computes with them: with NumPy, or on its GPU.

`strategies.gossip.merge` is the reference. On a GPU, a model that does not fit waits in RAM and is uploaded for each
use. Each model is computed alone and always on the GPU, so where it is kept changes no bit.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import cache

import numpy as np
import torch
from torch import Tensor

from fedsim.clients.device_arrays import (
    CPU,
    Array,
    TrainingDevice,
    get_gpu_tensor,
    view_array_as_tensor,
    view_tensor_as_array,
)
from fedsim.clients.kernels.native.library import find_library_problem
from fedsim.clients.kernels.native.sums import write_weighted_sum
from fedsim.clients.kernels.tensor_list import TensorList
from fedsim.core.contracts import Vector
from fedsim.strategies import gossip
from fedsim.strategies.peers.model_averaging import (
    AveragingVarianceStatistics,
    Matrix,
    ModelAveragingInputs,
    Models,
    ParameterTensorSlices,
    TensorMeansAndVariances,
    add_models,
    compute_tensor_means_and_variances,
    drop_rounding_errors,
    find_rescaled,
)

MIN_NATIVE_SIZE = 8192
"""From this size on, the native library adds models faster than NumPy, which first copies them to float64."""


@cache
def _library_equals_numpy() -> bool:
    """Compare the bits, because some builds of NumPy fuse each product with its addition."""
    generator = np.random.default_rng(0)
    models = list(generator.standard_normal((5, MIN_NATIVE_SIZE + 15), np.float32))
    weights = generator.random(5)
    expected, found = np.empty((2, len(models[0])))
    add_models(models, weights, expected)
    write_weighted_sum(models, weights, found)
    return np.array_equal(expected, found)


class Arithmetic:
    """Keeps models in RAM, and computes with NumPy."""

    def __init__(self, tensors: ParameterTensorSlices, device: TrainingDevice = CPU) -> None:
        self.tensors = tensors
        self.device = device
        is_native = tensors.size >= MIN_NATIVE_SIZE and find_library_problem() is None and _library_equals_numpy()
        self._add = write_weighted_sum if is_native else add_models

    def load(self, array: Array) -> Array:
        """Return an array where the arithmetic runs."""
        return np.asarray(array)

    def keep(self, array: Array) -> Array:
        """Return an array where it can wait for a later use."""
        return np.asarray(array)

    def receive(self, array: Array) -> Array:
        """Upload a part of a message that is in RAM once for all its readers, if it fits."""
        return self.keep(array) if get_gpu_tensor(array) is None else array

    def limit_rows(self, count: int) -> int:
        """Return how many of `count` models to work on at once. Nothing is summed over them, so no bit changes."""
        while self.device.is_gpu and count > 1 and not self.device.has_free_memory(4 * count * self.tensors.size):
            count //= 2
        return count

    def create_sum(self, size: int) -> Vector:
        return np.zeros(size)

    def allocate(self, *shape: int) -> Models:
        """Return uninitialized rows where they can wait for a later use."""
        rows = self.device.allocate(shape, np.dtype(np.float32))
        return np.empty(shape, np.float32) if rows is None else rows

    def measure(self, models: Models) -> TensorMeansAndVariances:
        return compute_tensor_means_and_variances(models, self.tensors)

    def merge(
        self, rows: Sequence[ModelAveragingInputs], *, correct: bool
    ) -> tuple[Models, AveragingVarianceStatistics]:
        out = np.empty((len(rows), self.tensors.size), np.float32)
        return out, gossip.merge(rows, out, self.tensors, correct=correct, add=self._add)

    def sum_squares(self, vector: Vector) -> float:
        return float(np.einsum("i,i->", vector, vector))


class GpuArithmetic(Arithmetic):
    """Keeps models on the GPU while they fit, and computes there in float64. It takes no codec or custom average."""

    def load(self, array: Array) -> Array:
        return self.device.move_array(array)

    def keep(self, array: Array) -> Array:
        needed = array.nbytes if get_gpu_tensor(array) is None else 0
        return self.load(array) if self.device.has_free_memory(needed) else np.asarray(array)

    def create_sum(self, size: int) -> Vector:
        return view_tensor_as_array(torch.zeros(size, dtype=torch.float64, device=self.device.device))

    def measure(self, models: Models) -> TensorMeansAndVariances:
        found = [self._measure_model(self._load_tensor(model).double()) for model in models if self.tensors.slices]
        return self._download(found, len(models))

    def merge(
        self, rows: Sequence[ModelAveragingInputs], *, correct: bool
    ) -> tuple[Models, AveragingVarianceStatistics]:
        found = AveragingVarianceStatistics.allocate(len(rows), len(self.tensors.slices))
        out = torch.empty((len(rows), self.tensors.size), dtype=torch.float32, device=self.device.device)
        # Averaging twice is cheaper than keeping the averages, or than waiting for each one's variances.
        moments = self._download([self._measure_model(self._average(row)) for row in rows], len(rows))
        for k, row in enumerate(rows):
            xbar = self._average(row)
            mean = moments.means[k]
            variance = moments.variances[k]
            s2 = np.einsum("i,il->l", row.variance_weights, row.variances)
            rescaled, found.vanished[k] = find_rescaled(mean, variance, s2, np.array(row.is_one_model))
            factor = np.sqrt(np.divide(s2, variance, out=np.ones(len(s2)), where=rescaled))
            if len(chosen := np.flatnonzero(rescaled & correct)):
                parts = TensorList([xbar[self.tensors.slices[t]] for t in chosen])
                parts.sub_(mean[chosen].tolist()).mul_(factor[chosen].tolist()).add_(mean[chosen].tolist())
            found.factors[k] = factor
            found.variance_before[k] = variance
            found.variance_after[k] = np.where(rescaled & correct, s2, variance)
            out[k] = xbar
        return view_tensor_as_array(out), found

    def sum_squares(self, vector: Vector) -> float:
        tensor = self._load_tensor(vector)
        return float(tensor.dot(tensor))

    def _load_tensor(self, array: Array) -> Tensor:
        return view_array_as_tensor(self.load(array))

    def _average(self, row: ModelAveragingInputs) -> Tensor:
        xbar = view_array_as_tensor(self.create_sum(self.tensors.size))
        for weight, model in zip(row.weights.tolist(), row.models, strict=True):
            # 0 * inf would be NaN.
            if weight:
                xbar.add_(self._load_tensor(model), alpha=weight)
        return xbar

    def _measure_model(self, model: Tensor) -> list[Tensor]:
        return [moment for part in self.tensors.slices for moment in torch.var_mean(model[part], correction=0)]

    def _download(self, found: Sequence[list[Tensor]], count: int) -> TensorMeansAndVariances:
        """Wait once for the results of `_measure_model`."""
        moments: Matrix = np.zeros((count, len(self.tensors.slices), 2))
        if moments.size:
            moments = torch.stack([moment for model in found for moment in model]).cpu().numpy().reshape(moments.shape)
        means = moments[..., 1].copy()
        return TensorMeansAndVariances(means, drop_rounding_errors(moments[..., 0].copy(), means))
