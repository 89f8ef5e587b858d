"""The interface between the training loop and a Flower strategy that has a server model."""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any

from flwr.app import ArrayRecord, ConfigRecord, Message, MetricRecord
from flwr.serverapp import Grid
from flwr.serverapp.strategy import Strategy

from fedsim.backends import arrays
from fedsim.backends.grid import NodeGrid, Work
from fedsim.core import Cohort, Diagnostics, Failure, Reply
from fedsim.core.client_hooks import Order
from fedsim.core.coefficients import Coefficients
from fedsim.core.contracts import SILENT, Ids, Parameters, RuleState, Vector


@dataclass(frozen=True)
class ModelVersion:
    """A version of the model as it was dispatched to clients, with the extra data that the strategy sent along.

    The per-client numbers in that data belong to `jobs`.
    """

    params: Parameters
    order: Order | None = None
    jobs: Ids | None = None


@dataclass(frozen=True)
class InFlight:
    """The buffered server's record of the jobs that were dispatched but have not arrived yet.

    Attributes
    ----------
    versions : the model versions from which they started.
    trained, slots : the numbers of the jobs that are trained already, and where their nodes keep the updates.
    """

    versions: Mapping[int, ModelVersion]
    trained: Ids
    slots: Ids


@dataclass(frozen=True)
class ServerState:
    """The server's state after a round: the parameters, and the states of the rule, optimizer and correction.

    `written` (N,) is the round in which each client's memory was stored; 0 means never. It is kept only if memories are
    rescaled to a changing learning rate. `in_flight` is set by a buffered server.
    """

    params: Parameters
    rule: RuleState
    optimizer: Any
    written: Ids | None = None
    correction: Any = None
    in_flight: InFlight | None = None


@dataclass(frozen=True)
class AdapterResult:
    """The aggregation error of LoRA factors in one round.

    Attributes
    ----------
    error_square, product_square : |E|^2 and |P|^2, where P is the mean of the clients' products and E = P - B* A*.
    base_rank : the rank of the change of the base in each layer.
    """

    error_square: float
    product_square: float
    base_rank: int = 0


@dataclass(frozen=True)
class RoundResult:
    """The result of a round, for metrics only. Nothing here affects training.

    Attributes
    ----------
    invited, cohort : the clients that were selected, and those whose updates arrived.
    before : the rule's state before the round.
    update : (d,) the rule's update, before the server optimizer.
    cohort_sum : (d,) the unweighted sum of the cohort's deltas, if it is known.
    used : the update as coefficients of the deltas and memories; None if the rule is not linear in them.
    diagnostics : the rule's own metrics.
    extra_bytes : the bytes per client in addition to the model (down) and the delta (up); None if nothing is sent.
    adapters : the aggregation error, if the server aggregates LoRA factors.
    """

    invited: Cohort
    cohort: Cohort
    before: RuleState
    update: Vector | None
    cohort_sum: Vector | None
    replies: tuple[Reply, ...]
    failures: tuple[Failure, ...] = ()
    used: Coefficients | None = None
    diagnostics: Diagnostics = SILENT
    extra_bytes: tuple[int, int] | None = (0, 0)
    adapters: AdapterResult | None = None


class Coordinator(Strategy):
    """A Flower strategy whose state the training loop can read and restore. It evaluates nothing on the nodes.

    `choose` and `step` are the phases of a round with these names. They do the same as Flower's `configure_train` and
    `aggregate_train`, but can skip the conversion to Flower's records and return more detail.
    """

    state: ServerState | None = None

    @abstractmethod
    def begin(self, params: Parameters) -> ServerState:
        """Initialize and return the state before round 1."""

    def choose(self, server_round: int, grid: NodeGrid) -> Work:
        """Select the participants, and return the nodes' messages, or tasks if the grid accepts them (`near`)."""
        assert self.state is not None, "`begin` must be called first"
        model = arrays.record(params=self.state.params)
        return list(self.configure_train(server_round, model, ConfigRecord(), grid))

    def extra_bytes(self, round: int) -> tuple[int, int] | None:
        """Predict the bytes that each client downloads and uploads in a round besides the model and its update."""
        return 0, 0

    def models(self, state: ServerState) -> tuple[tuple[Parameters, Ids | None], ...]:
        """Return the server's models, each with the ids of the clients that use it; None stands for all clients."""
        return ((state.params, None),)

    def memory_means(self, state: ServerState, round: int) -> Iterator[tuple[str, Vector, Vector]]:
        """Yield each running mean that an audit recomputes: the memories' name, the mean, and the weights (N,)."""
        yield from ()

    @abstractmethod
    def step(self, server_round: int, replies: Iterable[Message | Reply]) -> RoundResult:
        """Aggregate a round's replies, update the state, and return the round's result."""

    def configure_evaluate(
        self, server_round: int, arrays: ArrayRecord, config: ConfigRecord, grid: Grid
    ) -> Iterable[Message]:
        """Evaluate nothing on the nodes: the global model is evaluated on the held-out split."""
        return []

    def aggregate_evaluate(self, server_round: int, replies: Iterable[Message]) -> MetricRecord | None:
        """Return None, because no evaluation was requested."""
        return None

    def summary(self) -> None:
        """Log nothing, because the run's own log describes the strategy."""
