"""Run a strategy on prescribed client updates, through the real server, messages and nodes."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

import numpy as np
from flwr.app import ConfigRecord, Message, RecordDict

from fedsim.backends import flower_arrays, flower_records
from fedsim.backends.grid import NodeGrid
from fedsim.clients.kernels import LaneResult
from fedsim.clients.kernels.kernel_selection import KernelChoice
from fedsim.clients.memory import Memory
from fedsim.clients.node import Node
from fedsim.clients.queries import call_node
from fedsim.core import ClientHooks, Cohort, Layout, LocalTrainingConfig, Population, Rule
from fedsim.server.base import RoundResult
from fedsim.server.strategy import RuleStrategy

Deltas = Callable[[int, int], Sequence[float]]


class ScriptedTrainer:
    """A trainer that returns a prescribed update for each round and client, one client at a time.

    It imitates two local steps at a learning rate of 0.1, each of which also applies a correction's gradient shift.
    """

    work = LocalTrainingConfig(local_steps=2, lr=0.1)
    kernel_choice = KernelChoice("scripted", 1, "")

    def __init__(self, deltas: Deltas, size: int) -> None:
        self.deltas = deltas
        self.layout = Layout(("w",), ((size,),))

    def get_learning_rate(self, round: int) -> float:
        return 0.1

    def compute_full_gradients(self, params: Any, clients: Any, round: int) -> Any:
        return np.stack([params - np.float32(client) for client in clients])

    def compute_losses(self, params: Any, clients: Any) -> Any:
        return 1.0 + clients

    def compute_fisher(self, params: Any, deltas: Any, clients: Any, personal: Any = None) -> Any:
        return np.ones(deltas.shape, np.float32)

    def compute_effective_step_size(self, round: int, steps: Any) -> Any:
        return 0.1 * steps

    def train_lanes(
        self, params: Any, clients: Any, round: int, build_adjustments: Any = None, **unused: Any
    ) -> Iterator[LaneResult]:
        for client in clients:
            delta = np.array([self.deltas(round, int(client))], np.float32)
            if build_adjustments is not None:
                adjustments = build_adjustments(np.array([client]))
                shift = 0.0 if adjustments.shift is None else 0.1 * adjustments.shift
                halfway = delta / 2 - shift
                delta = adjustments.lr_factor * (delta - 2 * shift - 0.1 * adjustments.proximal_mu * halfway)
                delta = (delta if adjustments.start is None else delta + adjustments.start - params).astype(np.float32)
            yield LaneResult(np.array([client]), delta, np.zeros(1), np.full(1, 2), np.ones(1, np.int64))


class ScriptedGrid(NodeGrid):
    """Nodes with scripted training; `order` shuffles the order in which replies come back."""

    def __init__(
        self,
        deltas: Deltas,
        size: int,
        nodes: int,
        dtype: Any = "float32",
        order: Callable[[list[Any]], list[Any]] = list,
        hooks: Sequence[ClientHooks] = (),
    ) -> None:
        super().__init__(nodes)
        trainer: Any = ScriptedTrainer(deltas, size)
        names = ["delta", *(name for hook in hooks for name in hook.stored_vectors)]
        self.nodes = [
            Node(k, trainer, {name: Memory(size, dtype, name=name) for name in names}, hooks=hooks)
            for k in range(nodes)
        ]
        self.order = order
        self.waiting: dict[str, tuple[int, RecordDict]] = {}

    def submit_messages(self, batch: dict[str, Message]) -> None:
        self.waiting.update({key: (self.get_destination_node(m), m.content) for key, m in batch.items()})

    def gather_replies(self, message_ids: Sequence[str]) -> dict[str, RecordDict]:
        calls = {key: self.waiting.pop(key) for key in message_ids}
        return {
            key: flower_records.encode_reply(self.nodes[node].train(flower_records.decode_task(content)))
            for key, (node, content) in calls.items()
        }

    def pull_messages(self, message_ids: Any) -> Any:
        return self.order(list(super().pull_messages(message_ids)))

    def call_nodes(self, method: str, arguments: Mapping[int, Sequence[Any]]) -> dict[int, Any]:
        return {node: call_node(self.nodes[node], method, given) for node, given in arguments.items()}

    def describe_backend_settings(self) -> dict[str, Any]:
        return {}

    def close(self) -> None:
        pass


def population(
    count: int, probabilities: Sequence[float] | None = None, weights: Sequence[float] | None = None
) -> Population:
    return Population(
        np.ones(count, np.int64),
        np.full(count, 1.0 / count) if weights is None else np.asarray(weights, np.float64),
        None if probabilities is None else np.asarray(probabilities, np.float64),
    )


def run_scripted(
    rule: Rule,
    all_clients: Population,
    cohorts: Sequence[Sequence[int]],
    deltas: Deltas,
    *,
    size: int = 1,
    nodes: int = 2,
    start: Sequence[float] | None = None,
    **grid_options: Any,
) -> tuple[list[np.ndarray[Any, Any]], RuleStrategy, ScriptedGrid]:
    """Return the parameters after each round, the strategy and the grid."""
    strategy = RuleStrategy(
        rule,
        all_clients,
        lambda round: np.array(cohorts[(round - 1) % len(cohorts)], np.int64),
        nodes,
        has_rounded_memories=grid_options.get("dtype", "float32") != "float32",
    )
    hooks = [hook for hook in (rule, rule.get_correction()) if hook is not None and not hook.has_no_hooks]
    grid = ScriptedGrid(deltas, size, nodes, hooks=hooks, **grid_options)
    strategy.initialize_state(np.zeros(size, np.float32) if start is None else np.asarray(start, np.float32))
    return advance(strategy, grid, range(1, len(cohorts) + 1)), strategy, grid


def advance(strategy: RuleStrategy, grid: NodeGrid, rounds: range) -> list[np.ndarray[Any, Any]]:
    trajectory = []
    for round in rounds:
        run_round(strategy, grid, round)
        assert strategy.state is not None
        trajectory.append(strategy.state.params.copy())
    return trajectory


def run_round(strategy: RuleStrategy, grid: NodeGrid, round: int) -> RoundResult:
    """Run one more round and return its result."""
    assert strategy.state is not None
    model = flower_arrays.build_array_record(params=strategy.state.params)
    messages = strategy.configure_train(round, model, ConfigRecord(), grid)
    return strategy.step(round, grid.send_and_receive(messages))


def from_table(table: Mapping[int, Mapping[int, float]]) -> Deltas:
    """Return a function that looks up scalar updates in a table {round: {client: update}}."""
    return lambda round, client: [table[round][client]]


def round_of(cohort: Sequence[int], number: int = 1) -> Cohort:
    return Cohort(number, np.array(cohort, np.int64))
