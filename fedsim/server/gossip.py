"""Gossip as a Flower strategy. It coordinates the nodes and computes mixing weights, but never handles a model.

A round takes two messages per node: one to train and one to merge. Between them, the hosts publish the trained models
to each other. The strategy learns only which clients finished, and sends only the mixing weights. An evaluation also
takes two messages: the nodes first publish the sums of their models, then evaluate their clients' models.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from typing import Any

import numpy as np
import numpy.typing as npt
from flwr.app import ArrayRecord, ConfigRecord, Message, MessageType, MetricRecord
from flwr.serverapp import Grid
from flwr.serverapp.strategy import Strategy

from fedsim.backends.flower_records import count_message_bytes, decode_node_command, encode_node_command
from fedsim.backends.grid import cast_replies_to_flower_messages
from fedsim.core import ClusterLostError, Cohort, EnvironmentInfo, Failure, Reply, rng
from fedsim.core.contracts import Ids
from fedsim.strategies.gossip import Gossip, GossipExchangeResult, GossipState

MERGE_MESSAGE_TYPE = f"{MessageType.TRAIN}.merge"
EVALUATE_MESSAGE_TYPE = f"{MessageType.EVALUATE}.judge"


@dataclass(frozen=True)
class GossipReply:
    """A node's decoded reply in decentralized (gossip) training: its values, its arrays, and its size in bytes."""

    node: int
    values: Mapping[str, Any]
    arrays: Mapping[str, npt.NDArray[Any]]
    nbytes: int


@dataclass(frozen=True)
class GossipRoundResult:
    """The details of a round of decentralized (gossip) training, from which its metrics are computed."""

    invited: Cohort
    cohort: Cohort
    exchange: GossipExchangeResult
    train_replies: tuple[GossipReply, ...]
    merge_replies: tuple[GossipReply, ...]
    failures: tuple[Failure, ...]
    bytes_down: int


@dataclass
class _RoundInProgress:
    """The state of an unfinished gossip round, kept between its local training and its model averaging."""

    present: Ids
    invited: Cohort
    state: GossipState
    trained: tuple[GossipReply, ...] = ()
    cohort: Cohort | None = None
    failures: tuple[Failure, ...] = ()
    exchange: GossipExchangeResult | None = None
    bytes_down: int = 0


class GossipStrategy(Strategy):
    """A Flower strategy for decentralized (gossip) training. It tells clients whose models to average, and how.

    Parameters
    ----------
    participation : maps a round to the ids of its available clients, in ascending order.
    num_nodes : the number of nodes. Client i is on node i mod num_nodes.
    """

    def __init__(
        self, rule: Gossip, environment_info: EnvironmentInfo, participation: Callable[[int], Ids], num_nodes: int
    ) -> None:
        self.rule, self.environment_info, self.participation, self.num_nodes = (
            rule,
            environment_info,
            participation,
            num_nodes,
        )
        self.state: GossipState | None = None
        self._round: _RoundInProgress | None = None

    def initialize_state(self) -> GossipState:
        """Initialize and return the state of decentralized training before round 1."""
        self.state = self.rule.start(self.environment_info)
        return self.state

    def configure_train(
        self, server_round: int, arrays: ArrayRecord, config: ConfigRecord, grid: Grid
    ) -> Iterable[Message]:
        """Build the Flower messages that tell each node which of its clients train in a gossip round.

        The messages carry no model, because each client trains its own.
        """
        state = self.state or self.initialize_state()
        present = self.participation(server_round)
        state, training = self.rule.select_training_clients(state, self.environment_info, server_round, present)
        self._round = _RoundInProgress(present, Cohort(server_round, training), state)
        node_of_client = training % self.num_nodes
        contents = {
            node: encode_node_command("train", {"round": server_round}, clients=training[node_of_client == node])
            for node in np.unique(node_of_client)
        }
        return self._build_node_messages(contents, MessageType.TRAIN, server_round, grid)

    def aggregate_train(
        self, server_round: int, replies: Iterable[Message]
    ) -> tuple[ArrayRecord | None, MetricRecord | None]:
        """Record which clients finished training, and return their number to Flower. Gossip has no global model."""
        self.receive_train_replies(server_round, replies)
        cohort = self._get_round_in_progress(server_round).cohort
        return None, MetricRecord({"cohort_size": 0 if cohort is None else len(cohort)})

    def receive_train_replies(self, server_round: int, replies: Iterable[Message | Reply]) -> tuple[Failure, ...]:
        """Record which clients finished local training in a gossip round, and return the failures.

        A failed client neither sends its model to its neighbors nor averages theirs in this round.
        """
        current = self._get_round_in_progress(server_round)
        current.trained = decode_replies(replies)
        clients = np.sort(np.concatenate([r.arrays["clients"] for r in current.trained] or [np.zeros(0, np.int64)]))
        current.cohort = Cohort(server_round, clients)
        current.failures = tuple(
            Failure(int(client), kind, text) for r in current.trained for client, kind, text in r.values["failures"]
        )
        return current.failures

    def configure_neighbor_averaging(self, server_round: int, grid: Grid) -> Iterable[Message]:
        """Build the messages that tell each client which neighbors' models to average, and with which weights."""
        current = self._get_round_in_progress(server_round)
        assert current.cohort is not None
        failed = np.array([failure.client for failure in current.failures], np.int64)
        present = np.setdiff1d(current.present, failed)
        current.state, current.exchange = self.rule.exchange_messages(
            current.state, self.environment_info, server_round, present, current.cohort.clients
        )
        contents = {}
        for node in range(self.num_nodes):
            rows = current.exchange.rows.select_rows(current.exchange.rows.clients % self.num_nodes == node)
            waiting = current.exchange.delayed.senders[current.exchange.delayed.receivers % self.num_nodes == node]
            senders, uses = np.unique(waiting, return_counts=True)  # A node stores each model only once.
            if len(rows.clients) or len(senders):
                parts = {name: getattr(rows, name) for name in MIXING_ROW_FIELDS}
                contents[node] = encode_node_command("merge", {"round": server_round}, **parts, kept=senders, uses=uses)
        return self._build_node_messages(contents, MERGE_MESSAGE_TYPE, server_round, grid)

    def step(self, server_round: int, replies: Iterable[Message | Reply]) -> GossipRoundResult:
        """Finish a gossip round after the clients have averaged their models, and return the round's details."""
        current = self._get_round_in_progress(server_round)
        assert current.cohort is not None, "the training replies must be received first"
        assert current.exchange is not None, "`configure_neighbor_averaging` must be called first"
        self.state = current.state
        return GossipRoundResult(
            invited=current.invited,
            cohort=current.cohort,
            exchange=current.exchange,
            train_replies=current.trained,
            merge_replies=decode_replies(replies),
            failures=current.failures,
            bytes_down=current.bytes_down,
        )

    def configure_evaluate(
        self, server_round: int, arrays: ArrayRecord, config: ConfigRecord, grid: Grid
    ) -> Iterable[Message]:
        """Build the Flower messages that start a gossip evaluation by computing the mean of all clients' models.

        For this, each node shares the sum of its own clients' models.
        """
        return self._build_node_messages(
            {node: encode_node_command("total", {}) for node in range(self.num_nodes)}, "evaluate", 0, grid
        )

    def configure_evaluate_models(self, server_round: int, grid: Grid) -> Iterable[Message]:
        """Build the messages that make each node evaluate its clients' models. Node 0 also evaluates the mean model."""
        sampled = self.sample_evaluated_clients(server_round)
        contents = {
            node: encode_node_command("judge", {}, clients=sampled[sampled % self.num_nodes == node])
            for node in range(self.num_nodes)
        }
        return self._build_node_messages(contents, EVALUATE_MESSAGE_TYPE, server_round, grid)

    def aggregate_evaluate(self, server_round: int, replies: Iterable[Message]) -> MetricRecord | None:
        """Skip Flower's aggregation of evaluation results, because the gossip training loop computes the metrics."""
        return None

    def summary(self) -> None:
        """Skip Flower's start-up summary, because fedsim's own log describes the strategy."""

    def sample_evaluated_clients(self, round: int) -> Ids:
        """Return the ids of the clients whose models are evaluated after a round, in ascending order."""
        all_clients = np.arange(self.environment_info.num_clients, dtype=np.int64)
        size = self.rule.evaluate_nodes
        if size is None or size >= len(all_clients):
            return all_clients
        return np.sort(
            rng.create_generator(self.environment_info.seed, "gossip.sample", round).choice(
                all_clients, size, replace=False
            )
        )

    def _get_round_in_progress(self, round: int) -> _RoundInProgress:
        assert self._round is not None, "`configure_train` must be called first"
        assert self._round.invited.round == round, "the call belongs to another round"
        return self._round

    def _build_node_messages(self, contents: Mapping[int, Any], kind: str, round: int, grid: Grid) -> list[Message]:
        """Build the Flower messages for one phase of a gossip round, and add their bytes to the round's traffic.

        `contents` holds the payload for each node.
        """
        ids = sorted(grid.get_node_ids())
        if self._round is not None:
            self._round.bytes_down += sum(count_message_bytes(content) for content in contents.values())
        return [
            Message(content, dst_node_id=ids[node], message_type=kind, group_id=str(round))
            for node, content in sorted(contents.items())
        ]


MIXING_ROW_FIELDS = ("clients", "starts", "senders", "sent", "weights", "targets")


def decode_replies(replies: Iterable[Message | Reply]) -> tuple[GossipReply, ...]:
    """Decode the Flower messages that the nodes returned in a gossip round, and sort them by node number."""
    decoded = []
    for message in cast_replies_to_flower_messages(replies):
        if message.has_error():
            raise ClusterLostError(f"node {message.metadata.src_node_id} replied with an error: {message.error.reason}")
        _, values, arrays = decode_node_command(message.content)
        decoded.append(GossipReply(int(values["node"]), values, arrays, count_message_bytes(message.content)))
    return tuple(sorted(decoded, key=lambda reply: reply.node))
