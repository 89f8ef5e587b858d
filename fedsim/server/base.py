"""The base class of Flower strategies that keep a global model, and the types of their state and round results."""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Protocol, Self

import numpy as np
from flwr.app import ArrayRecord, ConfigRecord, Message, MetricRecord
from flwr.serverapp import Grid
from flwr.serverapp.strategy import Strategy

from fedsim.backends import flower_arrays
from fedsim.backends.grid import NodeGrid, RoundWork
from fedsim.core import Cohort, Diagnostics, Failure, Reply
from fedsim.core.client_hooks import ClientInstructions
from fedsim.core.contracts import NO_DIAGNOSTICS, Ids, Parameters, RuleState, Vector
from fedsim.core.draw import Draw
from fedsim.core.update_coefficients import ClientUpdateCoefficients
from fedsim.participation.message_account import RoundMessages


@dataclass(frozen=True)
class ModelVersion:
    """A past version of the global model, which an asynchronous server keeps while clients still train from it.

    Attributes
    ----------
    params : the model's parameters.
    order : any extra data that the strategy sent to the clients with this model. It can hold one value per client.
    jobs : the ids of the clients' training jobs that started from this model. Per-client value k belongs to job k.
    """

    params: Parameters
    order: ClientInstructions | None = None
    jobs: Ids | None = None


@dataclass(frozen=True)
class JobsInFlight:
    """An asynchronous server's record of the training jobs that clients have started but not delivered yet.

    A job is one client's local training. The simulator may compute a job's update before its simulated arrival time.

    Attributes
    ----------
    versions : the past global models from which the jobs started, by version number.
    trained : the ids of the jobs whose updates are already computed.
    slots : for each job in `trained`, the position at which its node stores the update.
    """

    versions: Mapping[int, ModelVersion]
    trained: Ids
    slots: Ids


@dataclass(frozen=True)
class ServerState:
    """The server's state after a round.

    Attributes
    ----------
    params : the global model as one vector: the parameters, followed by the buffers.
    rule, optimizer, correction : the states of the aggregation rule, the server optimizer and the drift correction.
    stored_in_round : (N,) the round in which each client last stored its update; 0 means never. It is None unless
        stored updates are rescaled to a changing learning rate.
    in_flight : the unfinished jobs of an asynchronous server, otherwise None.
    steps : the states of the steps around the rule, by name; None if no step has one.
    """

    params: Parameters
    rule: RuleState
    optimizer: Any
    stored_in_round: Ids | None = None
    correction: Any = None
    in_flight: JobsInFlight | None = None
    steps: Mapping[str, Any] | None = None


class StepReport(Protocol):
    """What a step around the rule measured in a round."""

    @property
    def patch_rank(self) -> int:
        """The rank of the step's change to weights that are not sent with the model. Each client fetches it once."""

    def to_metrics(self) -> Mapping[str, float]:
        """Return the round's metrics."""

    def __add__(self, other: Self) -> Self:
        """Combine the reports of two clusters."""


@dataclass(frozen=True)
class RoundResult:
    """The details of an aggregated round, from which its metrics are computed. Nothing here affects training.

    Attributes
    ----------
    invited, cohort : the clients that were selected, and those whose updates arrived.
    previous_rule_state : the rule's state before the round.
    update : (d,) the rule's update, before the server optimizer.
    cohort_sum : (d,) the unweighted sum of the cohort's deltas, if it is known, divided by `cohort_factor`.
    replies, failures : the nodes' replies, and the clients that failed.
    coefficients : the weights of the new and stored client updates in `update`; None if the rule is not linear.
    diagnostics : the rule's own metrics.
    messages : what the strategy exchanged with each client. None in a round without communication.
    reports : what the steps around the rule measured, by the step's name.
    """

    invited: Cohort
    cohort: Cohort
    previous_rule_state: RuleState
    update: Vector | None
    cohort_sum: Vector | None
    replies: tuple[Reply, ...]
    failures: tuple[Failure, ...] = ()
    coefficients: ClientUpdateCoefficients | None = None
    diagnostics: Diagnostics = NO_DIAGNOSTICS
    messages: RoundMessages | None = RoundMessages()  # noqa: RUF009 - it is frozen
    reports: Mapping[str, StepReport] = field(default_factory=dict)
    cohort_factor: float = 1.0


class ServerStrategy(Strategy):
    """The base class of fedsim's Flower strategies that keep a global model. Checkpoints save and restore their state.

    It adds two methods that fedsim's training loop calls: `choose_participants` replaces Flower's `configure_train`,
    and `step` replaces `aggregate_train`. The added methods can avoid the cost of building Flower messages, and they
    return more detail for the metrics.
    """

    state: ServerState | None = None
    draw: Draw | None = None
    """How a selector drew the clients of the current round, if it knows its chances."""

    @abstractmethod
    def initialize_state(self, params: Parameters) -> ServerState:
        """Initialize and return the server's state before round 1, with `params` as the global model."""

    def choose_participants(self, server_round: int, grid: NodeGrid) -> RoundWork:
        """Choose the clients that take part in a round, and return the training tasks for their nodes."""
        assert self.state is not None, "`initialize_state` must be called first"
        model = flower_arrays.build_array_record(params=self.state.params)
        return list(self.configure_train(server_round, model, ConfigRecord(), grid))

    def predict_messages(self, round: int, clients: Ids) -> RoundMessages | None:
        """Return what the server would exchange with each of these clients, or None without communication."""
        return RoundMessages()

    def list_models(self, state: ServerState) -> tuple[tuple[Parameters, Ids | None], ...]:
        """Return the server's models, each with the ids of the clients that use it; None stands for all clients."""
        return ((state.params, None),)

    def export_models(
        self, state: ServerState, name_tensors: Callable[[Parameters], dict[str, Any]]
    ) -> tuple[dict[str, Any], Parameters]:
        """Return the arrays of params.npz, and the parameters that the run's checksum covers."""
        params = np.asarray(state.params)
        return name_tensors(params), params

    def list_means_of_stored_client_vectors(
        self, state: ServerState, round: int
    ) -> Iterator[tuple[str, Vector, Vector]]:
        """Yield the name, value and client weights (N,) of each running mean of stored vectors, such as FedVARP's H."""
        yield from ()

    @abstractmethod
    def step(self, server_round: int, replies: Iterable[Message | Reply]) -> RoundResult:
        """Aggregate the clients' replies of a round, update the global model, and return the round's details."""

    def aggregate_train(
        self, server_round: int, replies: Iterable[Message]
    ) -> tuple[ArrayRecord | None, MetricRecord | None]:
        """Aggregate the clients' replies, and return the new global model and the number of participants to Flower."""
        outcome = self.step(server_round, replies)
        assert self.state is not None, "`step` sets the state"
        return flower_arrays.build_array_record(params=self.state.params), MetricRecord(
            {"cohort_size": len(outcome.cohort)}
        )

    def configure_evaluate(
        self, server_round: int, arrays: ArrayRecord, config: ConfigRecord, grid: Grid
    ) -> Iterable[Message]:
        """Return no evaluation messages, because fedsim evaluates the global model on the test set itself."""
        return []

    def aggregate_evaluate(self, server_round: int, replies: Iterable[Message]) -> MetricRecord | None:
        """Return None, because this strategy sends no evaluation messages to the clients."""
        return None

    def summary(self) -> None:
        """Skip Flower's start-up summary, because fedsim's own log describes the strategy."""


def sum_vectors_in_order(vectors: Sequence[Vector | Sequence[float]]) -> Vector | None:
    """Add up vectors one by one in float64, so that the rounding is reproducible. Return None if there are none."""
    if not vectors:
        return None
    total = np.zeros(len(vectors[0]))
    for vector in vectors:
        total += vector
    return total
