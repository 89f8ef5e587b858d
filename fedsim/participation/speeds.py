"""Device speeds: a number, a list, or a distribution from which each client's speed is drawn."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Annotated, Literal

import numpy as np
from annotated_types import Ge, Gt, Le, MinLen

from fedsim.core.config.tagged_unions import TaggedConfigUnion
from fedsim.core.contracts import Vector
from fedsim.core.rng import create_generator

Positive = Annotated[float, Gt(0)]


@dataclass(frozen=True, kw_only=True)
class SpeedDistribution(ABC):
    """Base class for distributions of client speeds. A subclass sets `law` to its name in a scenario."""

    @abstractmethod
    def draw(self, rng: np.random.Generator, num_clients: int) -> Vector:
        """Return one positive speed per client. Adding a client must not change the speeds of the others."""

    def find_problems(self) -> Iterator[tuple[str, str]]:
        """Yield (key, error message) for options of the speed distribution that contradict each other."""
        yield from ()


@dataclass(frozen=True, kw_only=True)
class LogNormalSpeeds(SpeedDistribution):
    """Log-normal speeds, median * exp(sigma z) with z ~ N(0, 1): a few devices are much faster or much slower."""

    law: Literal["lognormal"] = "lognormal"
    median: Positive
    """The median speed of the clients."""
    sigma: Annotated[float, Ge(0)] = 1.0
    """The standard deviation of the logarithm of the clients' speeds."""

    def draw(self, rng: np.random.Generator, num_clients: int) -> Vector:
        """Draw each client's speed from the log-normal distribution."""
        return self.median * np.exp(self.sigma * rng.standard_normal(num_clients))


@dataclass(frozen=True, kw_only=True)
class TwoSpeeds(SpeedDistribution):
    """Fast and slow clients: the first fraction `share` of the clients has the speed `high`, and the rest has `low`."""

    law: Literal["two_level"] = "two_level"
    share: Annotated[float, Ge(0), Le(1)] = 0.5
    """The fraction of the clients that are fast. It is rounded to whole clients."""
    high: Positive
    """The speed of the fast clients."""
    low: Positive
    """The speed of the slow clients."""

    def draw(self, rng: np.random.Generator, num_clients: int) -> Vector:
        """Return each client's device speed, which is one of two values.

        The fraction `share` of the clients with the lowest IDs gets the speed `high`, and the rest get `low`.
        """
        return np.where(np.arange(num_clients) < round(self.share * num_clients), self.high, self.low)


@dataclass(frozen=True, kw_only=True)
class UniformSpeeds(SpeedDistribution):
    """Each client's speed is drawn independently and uniformly between `low` and `high`."""

    law: Literal["uniform"] = "uniform"
    low: Positive
    """The lowest speed that a client can have."""
    high: Positive
    """The highest speed that a client can have."""

    def draw(self, rng: np.random.Generator, num_clients: int) -> Vector:
        """Draw each client's speed uniformly between `low` and `high`."""
        return self.low + (self.high - self.low) * rng.random(num_clients)

    def find_problems(self) -> Iterator[tuple[str, str]]:
        """Yield (key, error message) if the lowest client speed (`low`) exceeds the highest (`high`)."""
        if self.low > self.high:
            yield "low", f"must not exceed high ({self.high:g}), got {self.low:g}"


Speeds = (
    Positive
    | Annotated[tuple[Positive, ...], MinLen(1)]
    | Annotated[LogNormalSpeeds | TwoSpeeds | UniformSpeeds, TaggedConfigUnion("law")]
)


def check_speeds(speeds: Speeds) -> Iterator[tuple[str, str]]:
    """Yield (key, error message) if a device speed is not positive and finite, or its distribution is invalid."""
    if isinstance(speeds, SpeedDistribution):
        yield from speeds.find_problems()
    elif not all(0 < speed < np.inf for speed in np.atleast_1d(np.asarray(speeds, dtype=np.float64))):
        yield "", f"must be positive and finite, got {speeds}"


def resolve_speeds(speeds: Speeds, seed: int, name: str, num_clients: int) -> Vector:
    """Convert a number, list or distribution of device speeds to an array with one entry per client.

    `name` is the scenario key of the speed, such as `steps_per_s`. It is part of the random seed, so that compute speed
    and bandwidth are drawn independently.
    """
    if isinstance(speeds, SpeedDistribution):
        return np.asarray(speeds.draw(create_generator(seed, f"devices.{name}"), num_clients), dtype=np.float64)
    return np.broadcast_to(np.asarray(speeds, dtype=np.float64), (num_clients,)).copy()
