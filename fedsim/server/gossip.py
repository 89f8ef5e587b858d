"""Gossip as a Flower strategy. It coordinates the nodes and computes mixing weights, but never handles a model.

A round takes two messages per node: one to train and one to merge. Between them, the hosts publish the trained models
to each other. The strategy learns only which clients finished, and sends only the mixing weights. An evaluation also
takes two messages: the nodes first publish the sums of their models, then evaluate their clients' models.

If clients pull, an earlier message asks their neighbors' nodes to publish those models. A command's array `reads` lists
the clients whose published models it needs.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, replace
from typing import Any

import numpy as np
import numpy.typing as npt
from flwr.app import ArrayRecord, ConfigRecord, Message, MessageType, MetricRecord
from flwr.serverapp import Grid
from flwr.serverapp.strategy import Strategy

from fedsim.backends.flower_records import decode_node_command, encode_node_command
from fedsim.backends.grid import cast_replies_to_flower_messages
from fedsim.core import ClusterLostError, Cohort, EnvironmentInfo, Failure, Reply, rng
from fedsim.core.contracts import Ids, Vector
from fedsim.strategies.gossip import Gossip, GossipState
from fedsim.strategies.peers.exchange import GossipExchangeResult, drop_unread
from fedsim.strategies.peers.planning import RoundPlan, plan_merge, plan_round

OFFER_MESSAGE_TYPE = f"{MessageType.TRAIN}.offer"
MERGE_MESSAGE_TYPE = f"{MessageType.TRAIN}.merge"
EVALUATE_MESSAGE_TYPE = f"{MessageType.EVALUATE}.judge"


@dataclass(frozen=True)
class GossipReply:
    """A node's decoded reply."""

    node: int
    values: Mapping[str, Any]
    arrays: Mapping[str, npt.NDArray[Any]]


@dataclass(frozen=True)
class GossipRoundResult:
    """The details of a round of decentralized (gossip) training, from which its metrics are computed."""

    invited: Cohort
    cohort: Cohort
    exchange: GossipExchangeResult
    train_replies: tuple[GossipReply, ...]
    merge_replies: tuple[GossipReply, ...]
    failures: tuple[Failure, ...]
    num_offers: int = 0

    @property
    def steps(self) -> Ids:
        """The local steps that each client of the cohort took."""
        steps = np.zeros(len(self.cohort), np.int64)
        for reply in self.train_replies:
            steps[self.cohort.clients.searchsorted(reply.arrays["clients"])] = reply.arrays["steps"]
        return steps


@dataclass
class _RoundInProgress:
    """The state of an unfinished gossip round, kept between its local training and its model averaging."""

    plan: RoundPlan
    state: GossipState
    num_offers: int
    trained: tuple[GossipReply, ...] = ()
    cohort: Cohort | None = None
    failures: tuple[Failure, ...] = ()
    exchange: GossipExchangeResult | None = None


class GossipStrategy(Strategy):
    """A Flower strategy for decentralized (gossip) training. It tells clients whose models to average, and how.

    Parameters
    ----------
    participation : maps a round to the ids of its available clients, in ascending order.
    num_nodes : the number of nodes. Client i is on node i mod num_nodes.
    client_weights : (N,) proportional to a_i, or None for equal weights.
    """

    def __init__(
        self,
        rule: Gossip,
        environment_info: EnvironmentInfo,
        participation: Callable[[int], Ids],
        num_nodes: int,
        client_weights: Vector | None = None,
    ) -> None:
        self.rule = rule
        self.environment_info = environment_info
        self.participation = participation
        self.num_nodes = num_nodes
        self.client_weights = client_weights
        self.last_rounds: Vector | None = None
        """For each client, a round after which it is never present, so that its mail can be dropped."""
        self.limit_steps: Callable[[int, Ids], Ids | None] = lambda round, clients: None
        """Returns the steps after which some clients stop in a round, if a deadline cuts their work short."""
        self.counted: Ids = np.arange(environment_info.num_clients)
        """The clients whose models the next evaluation counts."""
        self.state: GossipState | None = None
        self._round: _RoundInProgress | None = None

    def initialize_state(self) -> GossipState:
        """Initialize and return the state of decentralized training before round 1."""
        self.state = self.rule.start(self.environment_info)
        return self.state

    def configure_train(
        self, server_round: int, arrays: ArrayRecord, config: ConfigRecord, grid: Grid
    ) -> Iterable[Message]:
        """Have the pulled models published, and tell each node which of its clients pull and train."""
        state = self.state or self.initialize_state()
        plan = plan_round(self.rule, state, self.environment_info, server_round, self.participation(server_round))
        self._round = _RoundInProgress(plan, state, self._request_offers(plan, grid))
        contents = {}
        for node, clients in self._group_by_node(plan.training).items():
            pulls = plan.pulls.select_edges(plan.pulls.receivers % self.num_nodes == node)
            arrays_of_node = {"clients": clients, "pulling": pulls.receivers, "reads": pulls.senders}
            if (steps := self.limit_steps(server_round, clients)) is not None:
                arrays_of_node["max_steps"] = steps
            contents[node] = encode_node_command("train", {"round": server_round}, **arrays_of_node)
        return self._build_node_messages(contents, MessageType.TRAIN, server_round, grid)

    def _request_offers(self, plan: RoundPlan, grid: Grid) -> int:
        """Wait until the nodes have published the models that are pulled. Return the number of these nodes."""
        contents = {
            node: encode_node_command("offer", {"round": plan.round}, clients=clients, reads=clients[:0])
            for node, clients in self._group_by_node(np.unique(plan.pulls.senders)).items()
        }
        if not contents:
            return 0
        messages = self._build_node_messages(contents, OFFER_MESSAGE_TYPE, plan.round, grid)
        return len(decode_replies(grid.send_and_receive(messages)))

    def _group_by_node(self, clients: Ids) -> dict[int, Ids]:
        nodes = clients % self.num_nodes
        return {node: clients[nodes == node] for node in np.unique(nodes).tolist()}

    def aggregate_train(
        self, server_round: int, replies: Iterable[Message]
    ) -> tuple[ArrayRecord | None, MetricRecord | None]:
        """Record which clients finished training, and return their number to Flower. Gossip has no global model."""
        self.receive_train_replies(server_round, replies)
        cohort = self._get_round_in_progress(server_round).cohort
        return None, MetricRecord({"cohort_size": 0 if cohort is None else len(cohort)})

    def receive_train_replies(self, server_round: int, replies: Iterable[Message | Reply]) -> tuple[Failure, ...]:
        """Record who has trained, and return the failures. A failed client neither sends nor merges."""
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
        trained = current.cohort.clients
        earlier = current.plan.state.pending
        current.state, exchange = plan_merge(
            self.rule, current.plan, self.environment_info, trained, self.client_weights
        )
        current.exchange = exchange
        delayed = exchange.delayed
        if self.last_rounds is not None:
            delayed = drop_unread(delayed, self.last_rounds, server_round)
            pending = drop_unread(current.state.pending, self.last_rounds, server_round)
            current.state = replace(current.state, pending=pending)
        waiting = earlier.concatenate(delayed)
        connected = np.union1d(exchange.live.senders, exchange.live.receivers)
        count = self.num_nodes
        contents = {}
        for node in np.unique(np.concatenate([trained, exchange.rows.clients, waiting.receivers]) % count).tolist():
            rows = exchange.rows.select_rows(exchange.rows.clients % count == node)
            is_mine = waiting.receivers % count == node
            kept = waiting.senders[is_mine & (waiting.sent == server_round)]
            contents[node] = encode_node_command(
                "merge",
                {"round": server_round},
                **{name: getattr(rows, name) for name in MIXING_ROW_FIELDS},
                connected=connected[connected % count == node],
                waiting_rounds=waiting.sent[is_mine],
                waiting_senders=waiting.senders[is_mine],
                reads=np.union1d(rows.senders[rows.sent == server_round], kept),
            )
        return self._build_node_messages(contents, MERGE_MESSAGE_TYPE, server_round, grid)

    def step(self, server_round: int, replies: Iterable[Message | Reply]) -> GossipRoundResult:
        """Finish a gossip round after the clients have averaged their models, and return the round's details."""
        current = self._get_round_in_progress(server_round)
        assert current.cohort is not None, "the training replies must be received first"
        assert current.exchange is not None, "`configure_neighbor_averaging` must be called first"
        self.state = current.state
        return GossipRoundResult(
            invited=Cohort(server_round, current.plan.training),
            cohort=current.cohort,
            exchange=current.exchange,
            train_replies=current.trained,
            merge_replies=decode_replies(replies),
            failures=current.failures,
            num_offers=current.num_offers,
        )

    def configure_evaluate(
        self, server_round: int, arrays: ArrayRecord, config: ConfigRecord, grid: Grid
    ) -> Iterable[Message]:
        """Ask each node to publish the sum of its clients' models."""
        command = encode_node_command("total", {"round": server_round}, counted=self.counted)
        return self._build_node_messages(dict.fromkeys(range(self.num_nodes), command), "evaluate", 0, grid)

    def configure_evaluate_models(
        self, server_round: int, grid: Grid, *, fetch_mean: bool = False
    ) -> Iterable[Message]:
        """Ask each node to score its models, and node 0 also the mean model, which it returns with `fetch_mean`."""
        request = {"round": server_round, "mean": fetch_mean}
        sampled = self.sample_evaluated_clients(server_round)
        contents = {
            node: encode_node_command(
                "judge", request, clients=sampled[sampled % self.num_nodes == node], counted=self.counted
            )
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
        size = self.rule.evaluate_nodes
        if size is None or size >= len(self.counted):
            return self.counted
        generator = rng.create_generator(self.environment_info.seed, "gossip.sample", round)
        return np.sort(generator.choice(self.counted, size, replace=False))

    def _get_round_in_progress(self, round: int) -> _RoundInProgress:
        assert self._round is not None, "`configure_train` must be called first"
        assert self._round.plan.round == round, "the call belongs to another round"
        return self._round

    def _build_node_messages(self, contents: Mapping[int, Any], kind: str, round: int, grid: Grid) -> list[Message]:
        ids = sorted(grid.get_node_ids())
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
        decoded.append(GossipReply(int(values["node"]), values, arrays))
    return tuple(sorted(decoded, key=lambda reply: reply.node))
