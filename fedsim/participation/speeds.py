"""Device speeds: a number, a list, or a distribution from which each client's speed is drawn."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Annotated, Literal

import numpy as np
from annotated_types import Ge, Gt, Le, MinLen

from fedsim.core.config.tagged import Tagged
from fedsim.core.contracts import Vector
from fedsim.core.rng import stream

Positive = Annotated[float, Gt(0)]


@dataclass(frozen=True, kw_only=True)
class SpeedLaw(ABC):
    """A distribution of client speeds. Each subclass has a field `law: Literal["..."]`."""

    @abstractmethod
    def draw(self, rng: np.random.Generator, num_clients: int) -> Vector:
        """Return positive speeds (N,). Adding a client must not change the speeds of the others."""

    def problems(self) -> Iterator[tuple[str, str]]:
        """Yield (key, message) for options that exclude each other."""
        yield from ()


@dataclass(frozen=True, kw_only=True)
class LogNormal(SpeedLaw):
    """Log-normal speeds, median * exp(sigma z) with z ~ N(0, 1): a few devices are much faster or much slower."""

    law: Literal["lognormal"] = "lognormal"
    median: Positive
    """The median speed."""
    sigma: Annotated[float, Ge(0)] = 1.0
    """The standard deviation of the logarithm."""

    def draw(self, rng: np.random.Generator, num_clients: int) -> Vector:
        """Return the speeds (N,)."""
        return self.median * np.exp(self.sigma * rng.standard_normal(num_clients))


@dataclass(frozen=True, kw_only=True)
class TwoSpeeds(SpeedLaw):
    """Two speeds: the first round(share * N) of the N clients get `high`, and the others get `low`."""

    law: Literal["two_level"] = "two_level"
    share: Annotated[float, Ge(0), Le(1)] = 0.5
    """Share of fast clients."""
    high: Positive
    """Speed of the first clients."""
    low: Positive
    """Speed of the rest."""

    def draw(self, rng: np.random.Generator, num_clients: int) -> Vector:
        """Return the speeds (N,)."""
        return np.where(np.arange(num_clients) < round(self.share * num_clients), self.high, self.low)


@dataclass(frozen=True, kw_only=True)
class UniformSpeeds(SpeedLaw):
    """Each client's speed is drawn independently and uniformly between `low` and `high`."""

    law: Literal["uniform"] = "uniform"
    low: Positive
    """Smallest speed."""
    high: Positive
    """Largest speed."""

    def draw(self, rng: np.random.Generator, num_clients: int) -> Vector:
        """Return the speeds (N,)."""
        return self.low + (self.high - self.low) * rng.random(num_clients)

    def problems(self) -> Iterator[tuple[str, str]]:
        """Yield (key, message) for an empty range."""
        if self.low > self.high:
            yield "low", f"must not exceed high ({self.high:g}), got {self.low:g}"


Speeds = (
    Positive
    | Annotated[tuple[Positive, ...], MinLen(1)]
    | Annotated[LogNormal | TwoSpeeds | UniformSpeeds, Tagged("law")]
)


def check_speeds(speeds: Speeds) -> Iterator[tuple[str, str]]:
    """Yield (key relative to the speed, message) for speeds that are invalid for any number of clients."""
    if isinstance(speeds, SpeedLaw):
        yield from speeds.problems()
    elif not all(0 < speed < np.inf for speed in np.atleast_1d(np.asarray(speeds, dtype=np.float64))):
        yield "", f"must be positive and finite, got {speeds}"


def resolve_speeds(speeds: Speeds, seed: int, name: str, num_clients: int) -> Vector:
    """Return the speeds (N,) for the option `name`. Each option has its own random generator."""
    if isinstance(speeds, SpeedLaw):
        return np.asarray(speeds.draw(stream(seed, f"devices.{name}"), num_clients), dtype=np.float64)
    return np.broadcast_to(np.asarray(speeds, dtype=np.float64), (num_clients,)).copy()
