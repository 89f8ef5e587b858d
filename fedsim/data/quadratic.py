"""The dataset `quadratic`: an objective whose optimum is known."""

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

LARGEST = 1e19
"""The largest coordinate of a center. Larger values would overflow float32 when squared."""
Positive = Annotated[float, Gt(0)]


@dataclass(frozen=True)
class QuadraticData:
    """The quadratic objectives of N clients, as a `ClientData` without labels. A client's only example is its center.

    Attributes
    ----------
    centers : (N, d) c_i, float64.
    curvature : (N,) k_i, float64.
    noise : the standard deviation of each coordinate of the gradient noise.
    """

    centers: npt.NDArray[np.float64]
    curvature: npt.NDArray[np.float64]
    noise: float

    @property
    def num_clients(self) -> int:
        """The number of clients, N."""
        return len(self.centers)

    @property
    def num_examples(self) -> Ints:
        """One example for each client, (N,)."""
        return np.ones(self.num_clients, np.int64)

    @property
    def input_shape(self) -> tuple[int, ...]:
        """The shape of a center, (d,)."""
        return self.centers.shape[1:]

    @property
    def num_classes(self) -> int:
        """Always 0, because there are no labels."""
        return 0

    @property
    def test(self) -> Examples | None:
        """Always None, because the objective is evaluated exactly."""
        return None

    @property
    def nbytes(self) -> int:
        """The total size of all arrays in bytes."""
        return self.centers.nbytes + self.curvature.nbytes

    def rows(self, clients: Ints, positions: Ints) -> Examples:
        """Return the clients' centers as examples: x (C, B, d) float32, and y (C, B) zeros."""
        places = np.broadcast_to(clients[:, None], positions.shape)
        return Examples(self.centers.astype(np.float32)[places], np.zeros(positions.shape, np.int64))

    def label_counts(self, clients: Ints | None = None) -> Ints:
        """Return an array of shape (N, 0), because there are no labels."""
        return np.zeros((self.num_clients if clients is None else len(clients), 0), np.int64)


@dataclass(frozen=True, kw_only=True)
class Quadratic:
    """Quadratic objectives f_i(w) = 0.5 k_i ||w - c_i||^2 with gradient noise N(0, noise^2) and a known optimum.

    With objective weights a_i, the optimum is w* = sum a_i k_i c_i / sum a_i k_i. There is one client for each center.
    """

    dataset: Literal["quadratic"] = "quadratic"
    centers: tuple[tuple[float, ...], ...]
    """The minimizer c_i of each client's objective, as a list of d numbers."""
    curvature: Positive | tuple[Positive, ...] = 1.0
    """k_i: one number, or one for each client."""
    noise: Annotated[float, Ge(0)] = 0.0
    """Standard deviation of the noise in each coordinate of every gradient."""
    clients: Annotated[int, Ge(1)] | None = None
    """Optional. If given, it must equal the number of centers."""
    partition: AnyPoolPartition | None = None
    """Ignored."""

    @property
    def num_clients(self) -> int | None:
        """The number of clients, which is the number of centers."""
        return len(self.centers)

    def problems(self) -> Iterator[tuple[str, str]]:
        """Yield (key, message) for options that do not fit together."""
        count = len(self.centers)
        if not count or not self.centers[0]:
            yield "centers", "give at least one center with at least one number, e.g. [[0.0], [2.0]]"
            return
        dimension = len(self.centers[0])
        for place, center in enumerate(self.centers):
            if len(center) != dimension:
                yield "centers", f"center {place} has {len(center)} numbers, but center 0 has {dimension}"
            elif not all(map(math.isfinite, center)):
                yield "centers", f"center {place} is not finite: {list(center)}"
            elif not all(abs(number) <= LARGEST for number in center):
                yield "centers", f"center {place} must be within +-{LARGEST:g}, or float32 overflows: {list(center)}"
        if isinstance(self.curvature, tuple) and len(self.curvature) != count:
            yield "curvature", f"give one number or one for each of the {count} centers, got {len(self.curvature)}"
        if self.clients not in (None, count):
            yield "clients", f"must equal the number of centers ({count}), got {self.clients}"

    def load(self, seed: int, folder: str = ".") -> QuadraticData:
        """Return the objectives."""
        centers = np.array(self.centers, dtype=np.float64)
        curvature = np.empty(len(centers))
        curvature[:] = self.curvature
        centers.setflags(write=False)
        curvature.setflags(write=False)
        return QuadraticData(centers, curvature, float(self.noise))
