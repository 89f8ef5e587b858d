"""Run Flower's built-in strategies on fedsim's back ends, with fedsim's participation."""

from __future__ import annotations

import logging
import random
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import Any

import numpy as np
from flwr.app import ArrayRecord, ConfigRecord, Message, MetricRecord, RecordDict
from flwr.serverapp import Grid

from fedsim.backends import flower_arrays, flower_records
from fedsim.backends.flower_strategy_messages import ARRAYS, METRICS, params_to_named_arrays
from fedsim.backends.grid import cast_replies_to_flower_messages
from fedsim.backends.step_limit import add_step_limit
from fedsim.core import Cohort, Failure, Layout, Reply, ScenarioError
from fedsim.core.aggregation_requests import sum_statistics_exactly
from fedsim.core.attackers import Attackers
from fedsim.core.contracts import Ids, Parameters
from fedsim.core.messages import BUFFERS
from fedsim.core.rng import derive_rng_key
from fedsim.flower_private import AppExitException
from fedsim.models.lora.factors import AdapterLayout
from fedsim.plugins.randomness import restoring_global_generators
from fedsim.server.base import RoundResult, ServerState, ServerStrategy
from fedsim.server.lora import measure_lora_aggregation_error
from fedsim.server.model_buffers import drop_poisoners
from fedsim.strategies.flower import builtin
from fedsim.strategies.stock import StockFlowerStrategy


class FlowerBuiltinStrategy(ServerStrategy):
    """Runs one of Flower's built-in strategies in fedsim. Each client appears to Flower as a separate node.

    It converts between fedsim's flat parameter vector and Flower's named arrays. The Flower strategy sees only the
    trainable parameters. Buffers, such as batch norm statistics, are sent separately. They are averaged with each
    client weighted by its number of examples, as Flower does, but without attackers that poison their batches.
    """

    def __init__(
        self,
        config: StockFlowerStrategy,
        layout: Layout,
        participation: Callable[[int], Ids],
        seed: int,
        adapters: AdapterLayout | None = None,
        attackers: Attackers | None = None,
        limit_steps: Callable[[int, Ids], Ids | None] | None = None,
    ) -> None:
        self._limit_steps = limit_steps
        logging.getLogger("flwr").setLevel(logging.WARNING)
        self.config = config
        self.name = config.flower
        self.flower_strategy: Any = builtin.build_strategy(config)
        sampler: Any = getattr(self.flower_strategy, builtin.INNER, self.flower_strategy)
        self.min_clients = max(1, sampler.min_train_nodes, sampler.min_available_nodes)
        self.layout = layout
        self.participation = participation
        self.seed = seed
        self.attackers = attackers
        self.adapters = adapters if adapters is not None and adapters.layer_names else None
        self._cohort = Cohort(0, np.zeros(0, np.int64))
        self._first_node_id = 0

    def initialize_state(self, params: Parameters) -> ServerState:
        """Return the server's state before round 1. The Flower strategy is created again to reset its state."""
        self.flower_strategy = builtin.build_strategy(self.config)
        self.state = ServerState(params.astype(np.float32, copy=False), None, None)
        return self.state

    def configure_train(
        self, server_round: int, arrays: ArrayRecord, config: ConfigRecord, grid: Grid
    ) -> Iterable[Message]:
        """Have the Flower strategy build a round's training messages. It sees only the available clients."""
        state = self.state
        assert state is not None, "`initialize_state` must be called first"
        self._cohort = Cohort(server_round, self.participation(server_round))
        if len(self._cohort) < self.min_clients:  # Flower would wait forever for more clients to connect.
            return []
        nodes = sorted(grid.get_node_ids())
        self._first_node_id = nodes[0]  # The nodes have consecutive ids, in the order of the clients.
        model = params_to_named_arrays(self.layout, state.params)
        with _seed_global_generators(self.seed, server_round):
            messages = list(
                self.flower_strategy.configure_train(
                    server_round, model, config, _AvailableClientsGrid(grid, self._cohort, nodes)
                )
            )
        clients = np.array([message.metadata.dst_node_id - nodes[0] for message in messages], np.int64)
        steps = None if self._limit_steps is None else self._limit_steps(server_round, clients)
        for position, message in enumerate(messages):
            _add_model_buffers(message.content, self.layout, state.params)
            if steps is not None:
                message.content = add_step_limit(message.content, int(steps[position]))
        return sorted(messages, key=lambda message: message.metadata.dst_node_id)

    def aggregate_train(
        self, server_round: int, replies: Iterable[Message]
    ) -> tuple[ArrayRecord | None, MetricRecord | None]:
        """Aggregate the clients' replies with the wrapped Flower strategy, and return its model and metrics."""
        _, averaged, metrics = self._aggregate_in_client_order(server_round, replies)
        return averaged, metrics

    def step(self, server_round: int, replies: Iterable[Message | Reply]) -> RoundResult:
        """Aggregate a round's replies with the Flower strategy, and return the round's details for the metrics."""
        return self._aggregate_in_client_order(server_round, cast_replies_to_flower_messages(replies))[0]

    def _aggregate_in_client_order(
        self, server_round: int, replies: Iterable[Message]
    ) -> tuple[RoundResult, ArrayRecord | None, MetricRecord | None]:
        """Aggregate the replies in the order of the clients, so that the sums do not depend on arrival order."""
        assert self.state is not None
        before = self.state.params
        messages = sorted(replies, key=lambda message: message.metadata.src_node_id)
        failed = [message.content for message in messages if flower_records.ACTION_RECORD in message.content]
        ordered = [message for message in messages if flower_records.ACTION_RECORD not in message.content]
        client_buffers = [_pop_model_buffers(message.content) for message in ordered]
        received = [
            self._convert_flower_reply(server_round, message, before[: self.layout.size]) for message in ordered
        ]
        averaged = None
        metrics = None
        if ordered:
            try:
                with _seed_global_generators(self.seed, server_round):
                    averaged, metrics = self.flower_strategy.aggregate_train(server_round, ordered)
            except AppExitException as error:
                raise ScenarioError(f"strategy.flower: {self.name} failed in round {server_round}: {error}") from error
        params, buffers = np.split(before, [self.layout.size])
        old = params
        if averaged is not None:
            params = self.layout.flatten({name: array.numpy() for name, array in averaged.items()})
        clients = np.array([reply.node for reply in received], np.int64)
        shares = np.array([reply.statistics["examples"] for reply in received], np.float64)
        honest = drop_poisoners(shares, self.attackers, clients, server_round)
        if len(buffers) and honest.sum() > 0:
            rows = np.array([row for row in client_buffers if row is not None], np.float64)
            buffers = (np.einsum("i,ij->j", honest, rows) / honest.sum()).astype(np.float32)
        self.state = ServerState(np.concatenate([params, buffers]) if len(buffers) else params, None, None)
        deltas = [reply.sums["delta"] for reply in received]
        reports = {}
        if self.adapters is not None:
            reports["lora"] = measure_lora_aggregation_error(self.adapters, before, np.array(deltas), shares)
        outcome = RoundResult(
            invited=self._cohort,
            cohort=Cohort(server_round, clients, sum_statistics_exactly(reply.statistics for reply in received)),
            previous_rule_state=None,
            update=params.astype(np.float64) - old if received else None,
            cohort_sum=np.sum(deltas, axis=0) if deltas else None,
            replies=tuple(received),
            failures=tuple(Failure(**flower_records.decode_node_command(content)[1]) for content in failed),
            reports=reports,
        )
        return outcome, averaged, metrics

    def _convert_flower_reply(self, round: int, message: Message, before: Parameters) -> Reply:
        """Convert a client's Flower reply to a fedsim `Reply` with the client's update and loss, for the metrics."""
        content = message.content
        local = {name: array.numpy() for name, array in content.array_records[ARRAYS].items()}
        delta = self.layout.flatten(local).astype(np.float64) - before
        client = message.metadata.src_node_id - self._first_node_id
        metrics = content.metric_records[METRICS]
        examples = float(np.sum(metrics["num-examples"]))
        loss = float(np.sum(metrics["train_loss"]))
        statistics = {"clients": 1.0, "examples": examples, "loss": loss, "delta_square": float(delta @ delta)}
        return Reply(client, round, np.array([client]), {"delta": delta}, statistics)


class _AvailableClientsGrid:
    """A view of a Flower `Grid` in which only the clients that are available in this round are connected."""

    def __init__(self, grid: Grid, cohort: Cohort, nodes: list[int]) -> None:
        self._grid = grid
        self._ids = [nodes[client] for client in cohort.clients]

    def get_node_ids(self) -> Iterable[int]:
        return list(self._ids)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._grid, name)


@contextmanager
def _seed_global_generators(seed: int, round: int) -> Iterator[None]:
    """Seed the global random generators, which Flower's strategies use, and restore them afterward."""
    number = derive_rng_key(seed, "stock", round)
    with restoring_global_generators():
        random.seed(number)
        np.random.seed(number % 2**32)  # noqa: NPY002 - Flower draws its privacy noise from this generator
        yield


def _add_model_buffers(content: RecordDict, layout: Layout, params: Parameters) -> None:
    """Add a model's buffers, such as batch norm statistics, to a training message of the Flower strategy."""
    if layout.buffers.size:
        content[BUFFERS] = flower_arrays.build_array_record(**{BUFFERS: params[layout.size :]})


def _pop_model_buffers(content: RecordDict) -> Parameters | None:
    """Remove and return the model's buffers, such as batch norm statistics, from a client's Flower reply.

    Flower's built-in strategies are given only the trainable parameters.
    """
    record: Any = content.pop(BUFFERS, None)
    return None if record is None else record[BUFFERS].numpy()
