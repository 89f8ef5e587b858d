"""Muon on the server: orthogonalize the momentum of each layer, and keep its length.

Muon is by Jordan et al., "Muon: an optimizer for hidden layers in neural networks", 2024,
kellerjordan.github.io/posts/muon. This is fedsim's own variant, which transforms the rule's update v on the server, so
the clients and their traffic do not change:

    m <- momentum m + v

For each tensor with two or more dimensions, M is its part of m and W are its weights, as matrices with one row for each
entry of the first axis. With Frobenius norms, and 0 for a term whose norm is 0:

    O = five steps of  X <- 3.4445 X + (-4.7750 A + 2.0315 A^2) X,   A = X X^T,   from X = M / ||M||
    T(v) = ||M|| (O / ||O|| - shrink W / ||W||)

Other tensors, such as biases, have T(v) = m. The server keeps m as a model-sized float64 vector, and takes the five
steps in float32. They cost up to 30 r^2 c operations for r rows and c >= r columns. A round without an update changes
neither m nor the model.

Departures from Muon: a step has the length of the momentum instead of a fixed one, so it follows the clients' learning
rate. The weight decay `shrink` is in proportion to that length, and also reaches the rows of an embedding that no
client has used. The momentum is the heavy ball, and the first and the last layer are treated like the others.

Keras stores a convolution with its filters on the last axis. In a Flower deployment, fedsim recognizes such an array by
the bias or the normalization after it, and takes the filters as the rows.
"""

from __future__ import annotations

from contextlib import nullcontext
from dataclasses import dataclass
from functools import cache
from typing import Annotated, Literal

import numpy as np
from annotated_types import Ge, Lt
from threadpoolctl import ThreadpoolController

from fedsim.core.column_blocks import start_dot
from fedsim.core.gpu_arrays import is_on_gpu
from fedsim.core.server_optimizer import Moments, Parameters, ServerStepInfo, UpdateTransform, Vector
from fedsim.optimizers.server.matrices import Matrix, list_tensors

_NEGLIGIBLE = 1e-12
_get_thread_pools = cache(ThreadpoolController)


@dataclass(frozen=True, kw_only=True)
class MuonBase(UpdateTransform):
    """The options, the state and the direction that `muon` and `fixed_muon` share."""

    momentum: Annotated[float, Ge(0), Lt(1)] = 0.8
    """The momentum coefficient."""
    shrink: Annotated[float, Ge(0), Lt(1)] = 0.15
    """A weight decay: each matrix also moves toward zero, by this fraction of the length of its step. At 1, it
    could never grow."""
    layout: Literal["filters_first", "filters_last"] | None = None
    """Where a tensor has its filters: first as in PyTorch, or last as in Keras and Flax. By default, the tensors' names
    and shapes decide, and a Flower deployment asks for this key if they do not."""

    def init(self, params: Parameters) -> Moments:
        return Moments(np.zeros(len(params)), np.zeros(0))

    def compute_direction(self, first: Vector, weights: Parameters, matrix: Matrix) -> Vector:
        """Return O / ||O|| - shrink W / ||W|| for one matrix, flattened, or zeros if its momentum is zero."""
        direction = orthogonalize(first.reshape(matrix.sides)).ravel().astype(np.float64)
        length = _compute_norm(direction)
        return _divide(direction, length) - self.shrink * np.sign(length) * normalize(weights)


@dataclass(frozen=True, kw_only=True)
class Muon(MuonBase):
    """Orthogonalize each layer's momentum on the server. This is fedsim's variant of Muon (Jordan et al. 2024).

    The step is about as long in a weak direction as in a strong one:

    >>> from fedsim.core import Layout
    >>> server = ServerStepInfo(1, np.zeros(4, np.float32), layout=Layout(("weight",), ((2, 2),)))
    >>> Muon().apply(Muon().init(server.params), np.array([4.0, 0.0, 0.0, 0.1]), server)[1].round(1).tolist()
    [2.4, 0.0, 0.0, 3.2]
    """

    kind: Literal["muon"] = "muon"

    def apply(self, state: Moments, update: Vector, server: ServerStepInfo) -> tuple[Moments, Vector]:
        first = self.momentum * state.first + update  # m
        step = first.copy()
        for part, matrix in list_tensors(server, self.layout):
            if matrix is not None:
                direction = self.compute_direction(first[part], server.params[part], matrix)
                step[part] = _compute_norm(first[part]) * direction
        return Moments(first, state.second), step


def orthogonalize(matrix: Vector) -> Parameters:
    """Return a matrix with the same singular vectors, whose singular values are near 1 unless they were tiny."""
    if len(matrix) > matrix.shape[1]:
        return orthogonalize(matrix.T).T
    scaled = normalize(matrix.ravel()).reshape(matrix.shape)
    # The momentum of a dead unit decays for ever, and products of subnormal numbers are very slow.
    x = np.where(np.abs(scaled) < _NEGLIGIBLE, 0, scaled).astype(np.float32)
    # The rounding of a product depends on the number of threads, which a Flower deployment does not limit.
    with nullcontext() if is_on_gpu(x) else _get_thread_pools().limit(limits=1, user_api="blas"):
        for _ in range(5):
            gram = x @ x.T  # A
            # A is symmetric, and NumPy multiplies a matrix by its transpose in half the time.
            x[:] = 3.4445 * x + (-4.7750 * gram + 2.0315 * (gram @ gram.T)) @ x
    return x


def _compute_norm(vector: Vector) -> Vector:
    norm: Vector = np.sqrt(start_dot(vector, vector))
    return norm


def _divide(vector: Vector, norm: Vector) -> Vector:
    # A branch would wait for a GPU.
    quotient: Vector = vector / (norm + (norm == 0))
    return quotient


def normalize(values: Vector | Parameters) -> Vector:
    """Return a flat vector at a norm of 1, in float64. Zeros stay zeros."""
    vector = values.astype(np.float64, copy=False)
    return _divide(vector, _compute_norm(vector))
