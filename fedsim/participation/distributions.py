"""The clients' participation probabilities, given as a number, a list or a distribution (`law:`).

A distribution draws one probability per client, in order, from a seeded generator. All strategies of a comparison
therefore get the same probabilities, and adding a client does not change those of the others. A probability of 0 is
rejected, because no method can correct for a client that never takes part.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Annotated, Literal

import numpy as np
from annotated_types import Ge, Gt, Le, MinLen

from fedsim.core import EnvironmentInfo, ScenarioError
from fedsim.core.client_names import ClientIds
from fedsim.core.config.input_files import InputPath, resolve_path
from fedsim.core.config.tagged_unions import TaggedConfigUnion
from fedsim.core.contracts import Vector
from fedsim.core.rng import create_generator
from fedsim.participation.membership import read_labels
from fedsim.tabular.numbers import DecimalMark

Probability = Annotated[float, Gt(0), Le(1)]


@dataclass(frozen=True, kw_only=True)
class ProbabilityDistribution(ABC):
    """Base class for distributions of participation probabilities. A subclass sets `law` to its name in a scenario."""

    @abstractmethod
    def draw(self, world: EnvironmentInfo) -> Vector:
        """Return each client's participation probability, which must be in (0, 1]."""

    def find_problems(self) -> Iterator[tuple[str, str]]:
        """Yield (key, error message) for contradictory options in a distribution of participation probabilities."""
        yield from ()


@dataclass(frozen=True, kw_only=True)
class LabelDirichlet(ProbabilityDistribution):
    """Each client's participation probability depends on the class labels in its data.

    With C classes, client i has the probability clip(mean * C * <kappa_i, q>, min, 1). kappa_i is its label histogram,
    which sums to 1 (or is zero for a client without examples). The class weights q are one draw from a symmetric
    Dirichlet(alpha) distribution. A small alpha correlates participation strongly with the labels. See Wang and Ji, "A
    lightweight method for tackling unknown participation statistics in federated averaging", ICLR 2024, section 6.
    """

    law: Literal["label_dirichlet"] = "label_dirichlet"
    alpha: Annotated[float, Gt(0)] = 0.1
    """The Dirichlet concentration of the class weights. With a small value, clients with a few particular classes take
    part much more often than the others."""
    mean: Probability = 0.1
    """The participation probability of a client whose classes have average weight."""
    min: Probability = 0.02
    """The smallest participation probability. Lower values are raised to it."""

    def draw(self, world: EnvironmentInfo) -> Vector:
        """Return each client's participation probability, computed from its label counts and random class weights."""
        labels = read_labels(world)
        if labels is None or labels.kind != "classes":
            raise ScenarioError("participation.probabilities: label_dirichlet needs a dataset with labels")
        kappa = labels.shares  # (N, C)
        classes = len(labels.names)
        class_weights = create_generator(world.seed, "participation.law").dirichlet(np.full(classes, self.alpha))
        probabilities: Vector = np.clip(self.mean * classes * (kappa @ class_weights), self.min, 1.0)
        return probabilities


@dataclass(frozen=True, kw_only=True)
class TwoLevelProbabilities(ProbabilityDistribution):
    """Two participation probabilities: the first `share` of the clients get `high`, and the others get `low`."""

    law: Literal["two_level"] = "two_level"
    share: Annotated[float, Ge(0), Le(1)] = 0.5
    """The fraction of the clients that have the high probability. It is rounded to whole clients."""
    high: Probability = 1.0
    """The participation probability of the clients that take part often."""
    low: Probability = 0.1
    """The participation probability of the clients that take part rarely."""

    def draw(self, world: EnvironmentInfo) -> Vector:
        """Return each client's participation probability, which is one of two values.

        The fraction `share` of the clients with the lowest IDs gets the value `high`, and the rest get `low`.
        """
        return np.where(np.arange(world.num_clients) < round(self.share * world.num_clients), self.high, self.low)

    def find_problems(self) -> Iterator[tuple[str, str]]:
        """Yield (key, error message) if the participation probability `low` exceeds the probability `high`."""
        if self.low > self.high:
            yield "low", f"must not exceed high ({self.high:g}), got {self.low:g}"


@dataclass(frozen=True, kw_only=True)
class BetaProbabilities(ProbabilityDistribution):
    """Each client's participation probability is drawn independently from Beta(a, b), and is at least `min`."""

    law: Literal["beta"] = "beta"
    a: Annotated[float, Gt(0)] = 2.0
    """The first shape parameter of the beta distribution, whose mean is a / (a + b)."""
    b: Annotated[float, Gt(0)] = 5.0
    """The second shape parameter of the beta distribution."""
    min: Probability = 0.02
    """The smallest participation probability. Lower values are raised to it."""

    def draw(self, world: EnvironmentInfo) -> Vector:
        """Draw each client's participation probability from the beta distribution."""
        return np.maximum(
            create_generator(world.seed, "participation.law").beta(self.a, self.b, world.num_clients), self.min
        )


@dataclass(frozen=True, kw_only=True)
class UniformProbabilities(ProbabilityDistribution):
    """Each client's participation probability is drawn independently and uniformly between `low` and `high`."""

    law: Literal["uniform"] = "uniform"
    low: Probability = 0.02
    """The smallest participation probability."""
    high: Probability = 1.0
    """The largest participation probability."""

    def draw(self, world: EnvironmentInfo) -> Vector:
        """Draw each client's participation probability uniformly between `low` and `high`."""
        return self.low + (self.high - self.low) * create_generator(world.seed, "participation.law").random(
            world.num_clients
        )

    def find_problems(self) -> Iterator[tuple[str, str]]:
        """Yield (key, error message) if the lowest participation probability (`low`) exceeds the highest (`high`)."""
        if self.low > self.high:
            yield "low", f"must not exceed high ({self.high:g}), got {self.low:g}"


@dataclass(frozen=True, kw_only=True)
class TableProbabilities(ProbabilityDistribution):
    """The probabilities are a column of a table with one row per client, in any order.

    Within a group, the table still refers to the clients of the whole run, and may have rows for other groups.
    """

    law: Literal["table"] = "table"
    file: InputPath
    """The table (CSV, Excel or JSON Lines). The path is relative to the scenario file."""
    column: Annotated[str, MinLen(1)]
    """The column with the probabilities, such as 0.05 or 5%."""
    client: Annotated[str, MinLen(1)] = "client"
    """The column that identifies the clients."""
    client_ids: ClientIds | None = None
    """Whether that column has the data's client names, or positions from 0. By default, names are tried first."""
    decimal: DecimalMark | None = None
    """The decimal separator. It is needed only if numbers such as 1,234 are ambiguous."""
    encoding: str | None = field(default=None, repr=False)
    """The text encoding of `file`, such as cp1252 or utf-16, if it is not UTF-8."""

    def draw(self, world: EnvironmentInfo) -> Vector:
        from fedsim.participation.probability_table import read_probabilities

        path = resolve_path(self.file, world.folder)
        return read_probabilities(path, self.column, self.client, world, self.client_ids, self.decimal, self.encoding)

    def find_problems(self) -> Iterator[tuple[str, str]]:
        if self.column in (self.client, "client"):
            yield "column", f"{self.column} identifies the clients; name the column with the probabilities"


AnyProbabilityDistribution = Annotated[
    LabelDirichlet | TwoLevelProbabilities | BetaProbabilities | UniformProbabilities | TableProbabilities,
    TaggedConfigUnion("law"),
]
Probabilities = Probability | Annotated[tuple[Probability, ...], MinLen(1)] | AnyProbabilityDistribution


def get_probability_distributions() -> dict[str, type[ProbabilityDistribution]]:
    """Return the built-in distributions of participation probabilities.

    Returns
    -------
    The config class of each distribution, by the name that selects it under `law:`.

    Examples
    --------
    >>> sorted(get_probability_distributions())
    ['beta', 'label_dirichlet', 'table', 'two_level', 'uniform']
    """
    return {
        "label_dirichlet": LabelDirichlet,
        "two_level": TwoLevelProbabilities,
        "beta": BetaProbabilities,
        "uniform": UniformProbabilities,
        "table": TableProbabilities,
    }


def check_probabilities(probabilities: Probabilities) -> Iterator[tuple[str, str]]:
    """Yield (key, error message) if a participation probability is outside (0, 1] or its distribution is invalid."""
    if isinstance(probabilities, ProbabilityDistribution):
        yield from ((f"probabilities.{key}", message) for key, message in probabilities.find_problems())
        return
    values = np.atleast_1d(np.asarray(probabilities, dtype=np.float64))
    invalid = np.flatnonzero(~((values > 0) & (values <= 1)))
    if len(invalid):
        index = invalid[0]
        subject = f"entry {index} is" if values.size > 1 else "got"
        yield (
            "probabilities",
            f"must lie in (0, 1], {subject} {values[index]:g}: every client must be able to participate",
        )


def check_one_probability_per_client(probabilities: Probabilities, world: EnvironmentInfo) -> Iterator[tuple[str, str]]:
    """Yield (key, error message) if a list or a table does not have one probability per client."""
    if isinstance(probabilities, TableProbabilities):
        try:
            probabilities.draw(world)
        except ScenarioError as error:
            yield from (("probabilities.file", line) for line in str(error).splitlines())
    if not isinstance(probabilities, ProbabilityDistribution) and np.ndim(probabilities) == 1:
        length = np.size(np.asarray(probabilities))
        if length != world.num_clients:
            yield "probabilities", f"the list has {length} entries, but there are {world.num_clients} clients"


def resolve_probabilities(probabilities: Probabilities, world: EnvironmentInfo) -> Vector:
    """Convert a number, list or distribution of participation probabilities to an array with one entry per client."""
    if isinstance(probabilities, ProbabilityDistribution):
        return np.asarray(probabilities.draw(world), dtype=np.float64)
    return np.broadcast_to(np.asarray(probabilities, dtype=np.float64), (world.num_clients,)).copy()
