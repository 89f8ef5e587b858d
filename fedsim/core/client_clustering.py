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
from dataclasses import dataclass, field
from typing import Any, ClassVar, Literal

import numpy.typing as npt

from fedsim.core.contracts import Cohort, Ids, Population, Rule, Strategy
from fedsim.core.strategy_traits import read_traits


@dataclass(frozen=True)
class ClusteringDataRequest:
    """A request for the losses or updates of M clients, which a clustered strategy uses to assign them to k models.

    Attributes
    ----------
    kind : with `losses`, the result (M, k) is the mean loss of each model on each client's data. With `deltas`, it has
        one row per client, with the update that the client would send in this round. Long updates are shortened by a
        random projection. With `states`, a row has the whole update, and then the change of the buffers. If a client
        fails, its row is NaN.
    clients : (M,) ascending client ids. None queries all clients, whether they are available or not.
    epochs : the local epochs that the clients train, if not as in any other round.
    moves_models : whether each cluster then starts from the weighted mean of its members' trained models.
    """

    kind: Literal["losses", "deltas", "states"]
    clients: Ids | None = None
    epochs: int | None = field(default=None, kw_only=True)
    moves_models: bool = field(default=False, kw_only=True)


@dataclass(frozen=True)
class ClusterAssignment:
    """An assignment of all N clients to the k models of a clustered strategy.

    Attributes
    ----------
    client_models : (N,) the index of each client's model, between 0 and k - 1.
    parent_models : (k,) for each model, the index of the previous round's model that it starts from. A previous model
        that is not listed is discarded.
    """

    client_models: Ids
    parent_models: Ids


@dataclass(frozen=True, kw_only=True)
class ClusteredStrategy(Strategy, ABC):
    """Base class of clustered strategies, which keep several server models and assign each client to one of them.

    The methods are pure functions of an explicit state, which is saved in checkpoints.
    """

    needs: ClassVar[tuple[str, ...]] = ("rounds", "own_engine")
    lacks: ClassVar[Mapping[str, str]] = dict.fromkeys(
        ("single_rule", "mean_model"), "keeps one model for each cluster"
    )

    inner: Any
    """The aggregation rule that updates each model."""

    def __post_init__(self) -> None:
        """Use the same client weighting (the option `weights`) as the aggregation rule inside the client clusters."""
        if getattr(self.inner, "weights", "uniform") != "uniform":
            object.__setattr__(self, "weights", self.inner.weights)

    def find_problems(self) -> Iterator[tuple[str, str]]:
        """Yield (key, message) for options that do not work when the server keeps several models."""
        if not isinstance(self.inner, Rule):
            yield (
                "inner.name",
                f"{self.inner.name} cannot update a cluster's model; use an aggregation rule like fedavg",
            )
            return
        for part, key in ((self.inner, "inner.name"), (self.inner.get_correction(), "inner.correction")):
            if part is not None and part.single_model_reason is not None:
                yield key, f"is not supported when clients move between clusters: {part.single_model_reason}"
        if self.weights != self.inner.weights:
            yield (
                "weights",
                "cannot be set here, because the inner rule decides the client weights; set inner.weights instead",
            )
        if isinstance(read_traits(self.inner).probabilities, tuple):
            yield (
                "inner.probabilities",
                "cannot be a list, because clients move between clusters; use `known` or `estimated`",
            )
        if read_traits(self.inner).server_noise:
            text = "the noise protects the sum of updates, but not the cluster assignments; remove this key"
            yield "inner.server_noise", text

    @property
    def rule(self) -> Rule:
        """The aggregation rule that updates each cluster's model."""
        inner: Rule = self.inner
        return inner

    @property
    def stores_updates(self) -> bool:  # type: ignore[override]  # a class variable in the base class
        """Whether clients store their last update. A clustered strategy takes this from the rule that it wraps."""
        return self.rule.stores_updates

    @property
    def num_initial_models(self) -> int:
        """The number of server models in round 1. Each model has its own random initialization."""
        return 1

    def get_server_lr_factor(self, round: int) -> float:
        """Return the factor that scales the server learning rate in a round."""
        return 1.0

    @abstractmethod
    def start(self, population: Population) -> Any:
        """Return a clustered strategy's state before round 1, when all clients are assigned to the first model."""

    def request_clustering_data(self, state: Any, cohort: Cohort) -> ClusteringDataRequest | None:
        """Request the clients' losses or updates, from which they are assigned to clusters before this round.

        Return None to keep the current clusters.
        """
        return None

    @abstractmethod
    def assign_clients(
        self, state: Any, cohort: Cohort, answers: npt.NDArray[Any]
    ) -> tuple[Any, ClusterAssignment | None]:
        """Assign each client to a cluster of similar clients, based on the clients' losses or updates.

        fedsim calls this method only if `request_clustering_data` asked for such losses or updates. The argument
        `answers` holds them, with one row per queried client.

        Return the strategy's next state and the new assignment. An assignment of None keeps the current clusters.
        """

    def get_cluster_plot_data(self, state: Any) -> Mapping[str, npt.NDArray[Any]]:
        """Return named arrays that describe the clusters, for the plots of `fedsim report`."""
        return {}
