"""The dataset `quadratic`: each client minimizes a quadratic function, so the global optimum is known exactly."""

from __future__ import annotations

import math
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Annotated, Literal

import numpy as np
import numpy.typing as npt
from annotated_types import Ge, Gt

from fedsim.core import Examples
from fedsim.data.partitions import AnyPoolPartition
from fedsim.data.partitions.assignment import Ints

MAX_CENTER_COORDINATE = 1e19
"""The largest allowed coordinate of a quadratic's center. Larger values would overflow float32 when squared."""
Positive = Annotated[float, Gt(0)]


@dataclass(frozen=True)
class QuadraticData:
    """Client data for a quadratic problem: client i minimizes 0.5 k_i ||w - c_i||^2 over the model w.

    It implements `fedsim.core.ClientData` without labels. A client's only example is its center c_i.

    Attributes
    ----------
    centers : the minimizers c_i (clients, dimension), in float64.
    curvature : the factors k_i (clients,), in float64.
    noise : the standard deviation of each coordinate of the gradient noise.

    Examples
    --------
    >>> data = QuadraticData(centers=np.array([[0.0], [2.0]]), curvature=np.ones(2), noise=0.0)
    >>> data.num_clients, data.input_shape
    (2, (1,))
    """

    centers: npt.NDArray[np.float64]
    curvature: npt.NDArray[np.float64]
    noise: float

    @property
    def num_clients(self) -> int:
        """The number of clients."""
        return len(self.centers)

    @property
    def num_examples(self) -> Ints:
        """The number of examples of each client. It is always 1: the minimizer of the client's quadratic objective."""
        return np.ones(self.num_clients, np.int64)

    @property
    def input_shape(self) -> tuple[int, ...]:
        """The shape of the minimizer of a client's quadratic objective, which is also the shape of the model."""
        return self.centers.shape[1:]

    @property
    def num_classes(self) -> int:
        """The number of classes, which is 0 because a quadratic problem has no labels."""
        return 0

    @property
    def test(self) -> Examples | None:
        """The test set, which is None because the quadratic objective is evaluated exactly."""
        return None

    @property
    def nbytes(self) -> int:
        """The memory that the arrays of the quadratic problem take, in bytes."""
        return self.centers.nbytes + self.curvature.nbytes

    def rows(self, clients: Ints, positions: Ints) -> Examples:
        """Return a training batch for each given client of a quadratic problem.

        Every example in a client's batch is the minimizer of that client's objective. The features have the shape
        (clients, batch, dimension) in float32. The targets are zeros.
        """
        client_grid = np.broadcast_to(clients[:, None], positions.shape)
        return Examples(self.centers.astype(np.float32)[client_grid], np.zeros(positions.shape, np.int64))

    def label_counts(self, clients: Ints | None = None) -> Ints:
        """Return each client's label counts. A quadratic problem has no labels, so the shape is (clients, 0)."""
        return np.zeros((self.num_clients if clients is None else len(clients), 0), np.int64)


@dataclass(frozen=True, kw_only=True)
class Quadratic:
    """Quadratic objectives f_i(w) = 0.5 k_i ||w - c_i||^2 with gradient noise N(0, noise^2) and a known optimum.

    With objective weights a_i, the optimum is w* = sum a_i k_i c_i / sum a_i k_i. There is one client for each center.
    """

    dataset: Literal["quadratic"] = "quadratic"
    centers: tuple[tuple[float, ...], ...]
    """The minimizer of each client's objective, as one list of coordinates per client."""
    curvature: Positive | tuple[Positive, ...] = 1.0
    """The factor k_i in client i's objective 0.5 k_i ||w - c_i||^2: one number, or one for each client."""
    noise: Annotated[float, Ge(0)] = 0.0
    """Standard deviation of the noise in each coordinate of every gradient."""
    clients: Annotated[int, Ge(1)] | None = None
    """The number of clients. It is optional, and must equal the number of centers."""
    partition: AnyPoolPartition | None = None
    """This key is ignored, because a quadratic problem has no examples to partition."""

    @property
    def num_clients(self) -> int | None:
        """The number of clients. Each entry of `centers` is the minimizer of one client's quadratic objective."""
        return len(self.centers)

    def find_problems(self) -> Iterator[tuple[str, str]]:
        """Yield a (scenario key, error message) pair for each invalid option of the quadratic problem."""
        count = len(self.centers)
        if not count or not self.centers[0]:
            yield "centers", "give at least one center (a client's non-empty optimum), e.g. [[0.0], [2.0]]"
            return
        dimension = len(self.centers[0])
        for index, center in enumerate(self.centers):
            if len(center) != dimension:
                yield "centers", f"center {index} has {len(center)} numbers, but center 0 has {dimension}"
            elif not all(map(math.isfinite, center)):
                yield "centers", f"center {index} is not finite: {list(center)}"
            elif not all(abs(number) <= MAX_CENTER_COORDINATE for number in center):
                yield (
                    "centers",
                    f"center {index} must be within +-{MAX_CENTER_COORDINATE:g}, or float32 overflows: {list(center)}",
                )
        if isinstance(self.curvature, tuple) and len(self.curvature) != count:
            yield (
                "curvature",
                f"must be a single number, or a list with one number per center ({count}), got {len(self.curvature)}",
            )
        if self.clients not in (None, count):
            yield "clients", f"must equal the number of centers ({count}), got {self.clients}"

    def load(self, seed: int, folder: str = ".") -> QuadraticData:
        """Return the clients' quadratic objectives as client data."""
        centers = np.array(self.centers, dtype=np.float64)
        curvature = np.empty(len(centers))
        curvature[:] = self.curvature
        centers.setflags(write=False)
        curvature.setflags(write=False)
        return QuadraticData(centers, curvature, float(self.noise))
