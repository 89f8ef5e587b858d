"""The interface for clustered federated learning, in which the server keeps several models.

The strategy assigns each client to a model. The aggregation rule under `inner:` treats each cluster as a separate
population, with its own state, server optimizer and correction, and with weights a_i renormalized to sum to 1. Any rule
for a single model therefore also works for several.

Before a round, the strategy may query the clients and then reassign them. A client that changes cluster keeps its
stored updates and its participation estimates, and the running means of stored updates are recomputed.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any, Literal

import numpy.typing as npt

from fedsim.core.contracts import Cohort, Ids, MemoryOf, Population, Rule, Strategy


@dataclass(frozen=True)
class Question:
    """A query that a strategy sends to clients before it assigns them to clusters.

    Attributes
    ----------
    what : `losses` asks for the mean loss of each of the k models on each client's data, (M, k). `deltas` asks for the
        update that each client would send in this round, (M, s). Long updates are shortened by a seeded projection, and
        a client that fails returns NaN.
    clients : (M,) ascending client ids. None queries all N clients, whether they are available or not.
    """

    what: Literal["losses", "deltas"]
    clients: Ids | None = None


@dataclass(frozen=True)
class Placement:
    """An assignment of clients to models.

    Attributes
    ----------
    of : (N,) the index of each client's model, from 0.
    origins : (k,) for each model, the index of the previous round's model that it starts from. A previous model that is
        not listed is discarded.
    """

    of: Ids
    origins: Ids


@dataclass(frozen=True, kw_only=True)
class ClusterRule(Strategy, ABC):
    """Base class of strategies with several server models. Like a `Rule`, it is a pure function of explicit state."""

    inner: Any
    """The aggregation rule that updates each model."""

    def __post_init__(self) -> None:
        """Adopt the client weights of the inner rule."""
        if getattr(self.inner, "weights", "uniform") != "uniform":
            object.__setattr__(self, "weights", self.inner.weights)

    def problems(self) -> Iterator[tuple[str, str]]:
        """Yield (key, message) for options that do not work with several models."""
        if not isinstance(self.inner, Rule):
            yield (
                "inner.name",
                f"{self.inner.name} cannot update a cluster's model; use an aggregation rule like fedavg",
            )
            return
        for part, key in ((self.inner, "inner.name"), (self.inner.corrected_by(), "inner.correction")):
            if part is not None and part.one_model is not None:
                yield key, f"is not supported when clients move between clusters: {part.one_model}"
        if self.weights != self.inner.weights:
            yield (
                "weights",
                "cannot be set here, because the inner rule decides the client weights; set inner.weights instead",
            )
        if isinstance(getattr(self.inner, "probabilities", None), tuple):
            yield "inner.probabilities", "a list cannot be used, because clusters change; use known or estimated"
        if getattr(self.inner, "server_noise", 0.0):
            text = "the noise protects the sum of updates, but not the cluster assignments; remove this key"
            yield "inner.server_noise", text

    @property
    def rule(self) -> Rule:
        """The inner aggregation rule."""
        found: Rule = self.inner
        return found

    @property
    def remembers(self) -> bool:  # type: ignore[override]  # a class variable in the base class
        """Whether the inner rule stores client updates."""
        return self.rule.remembers

    @property
    def memory_of(self) -> MemoryOf:  # type: ignore[override]  # a class variable in the base class
        """Whether the inner rule uses stored updates as sent, or rescales them to the learning rate."""
        return self.rule.memory_of

    @property
    def starts(self) -> int:
        """The number of models in round 1. Each has its own initialization."""
        return 1

    def pace(self, round: int) -> float:
        """Return the factor that scales the server learning rate in a round."""
        return 1.0

    @abstractmethod
    def start(self, population: Population) -> Any:
        """Return the state before round 1, in which all clients are assigned to the first model."""

    def asks(self, state: Any, cohort: Cohort) -> Question | None:
        """Return the query to send to the clients before this round, or None to keep the current assignment."""
        return None

    @abstractmethod
    def place(self, state: Any, cohort: Cohort, told: npt.NDArray[Any]) -> tuple[Any, Placement | None]:
        """Assign clients to models. Return the next state and the new assignment, or None to keep the current one.

        This is called only after `asks` returned a query. `told` holds the answers, (M, k) or (M, s); see `Question`.
        """

    def tells(self, state: Any) -> Mapping[str, npt.NDArray[Any]]:
        """Return named arrays for the report's plots."""
        return {}
