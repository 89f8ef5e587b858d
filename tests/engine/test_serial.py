"""The serial grid: fixed nodes, replies in request order, and idempotent retries."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from flwr.app import ConfigRecord, Message

from fedsim.api import read
from fedsim.backends import flower_arrays
from fedsim.backends.grid import NodeGrid
from fedsim.engine.experiment import Experiment, build_experiment
from fedsim.engine.run.open_backend import open_training_backend
from fedsim.server.strategy import RuleStrategy

SCENARIO: dict[str, Any] = {
    "name": "grid",
    "seed": 2,
    "rounds": 4,
    "data": {"dataset": "digits", "clients": 11, "partition": {"kind": "dirichlet", "alpha": 0.5}},
    "model": {"name": "linear"},
    "client": {"local_steps": 2, "batch_size": 8, "lr": 0.2},
    "participation": {"kind": "schedule", "cohorts": [[0, 1, 3, 6, 9], [1, 5], [], [0, 2, 3]]},
    "strategy": {"name": "fedstale", "probabilities": "estimated"},
    "engine": {"kind": "serial", "nodes": 3},
}


class Server:
    """A strategy and a grid, driven message by message."""

    def __init__(self, experiment: Experiment, grid: NodeGrid) -> None:
        self.grid = grid
        self.strategy: RuleStrategy = experiment.create_server_strategy(experiment.create_participation_simulator())
        self.strategy.initialize_state(experiment.trainer.create_initial_model())

    @property
    def params(self) -> bytes:
        assert self.strategy.state is not None
        return self.strategy.state.params.tobytes()

    def ask(self, round: int) -> list[Message]:
        assert self.strategy.state is not None
        model = flower_arrays.build_array_record(params=self.strategy.state.params)
        return list(self.strategy.configure_train(round, model, ConfigRecord(), self.grid))


@pytest.fixture
def experiment() -> Experiment:
    return build_experiment(read(SCENARIO, {}))


@pytest.fixture
def server(experiment: Experiment, tmp_path: Path) -> Iterator[Server]:
    with open_training_backend(experiment, tmp_path) as grid:
        yield Server(experiment, grid)


def nodes(grid: NodeGrid, messages: list[Message]) -> list[int]:
    return [grid.get_destination_node(message) for message in messages]


def test_only_nodes_with_participants_get_a_message(server: Server) -> None:
    assert nodes(server.grid, server.ask(1)) == [0, 1]  # 0, 3, 6, 9 live on node 0, 1 on node 1
    server.strategy.aggregate_train(1, server.grid.send_and_receive(server.ask(1)))
    assert nodes(server.grid, server.ask(2)) == [1, 2]
    server.strategy.aggregate_train(2, server.grid.send_and_receive(server.ask(2)))
    assert server.ask(3) == []


def test_node_ids_are_the_same_in_every_round_and_grid(server: Server) -> None:
    assert list(server.grid.get_node_ids()) == [1, 2, 3]


def test_replies_follow_order_of_requested_ids(server: Server) -> None:
    ids = list(server.grid.push_messages(server.ask(1)))
    replies = list(server.grid.pull_messages(ids[::-1]))
    assert [reply.metadata.reply_to_message_id for reply in replies] == ids[::-1]


def test_the_order_in_which_replies_arrive_changes_no_result(experiment: Experiment, tmp_path: Path) -> None:
    ends = []
    for direction in (1, -1):
        with open_training_backend(experiment, tmp_path) as grid:
            server = Server(experiment, grid)
            for round in range(1, 5):
                replies = list(grid.send_and_receive(server.ask(round)))
                server.strategy.aggregate_train(round, replies[::direction])
            ends.append(server.params)
    assert ends[0] == ends[1]


def test_repeated_round_updates_state_once(experiment: Experiment, tmp_path: Path) -> None:
    ends = []
    for repetitions in (1, 3):
        with open_training_backend(experiment, tmp_path) as grid:
            server = Server(experiment, grid)
            for round in range(1, 5):
                for _ in range(repetitions):
                    replies = list(grid.send_and_receive(server.ask(round)))
                server.strategy.aggregate_train(round, replies)
            ends.append((server.params, grid.recompute_stored_update_sum(experiment.population.weights).tobytes()))
    assert ends[0] == ends[1]


def test_running_mean_matches_stored_updates(server: Server, experiment: Experiment) -> None:
    for round in range(1, 5):
        server.strategy.aggregate_train(round, server.grid.send_and_receive(server.ask(round)))
    assert server.strategy.state is not None
    audited = server.grid.recompute_stored_update_sum(experiment.population.weights)
    np.testing.assert_allclose(server.strategy.state.rule.mean, audited, atol=1e-12)
    assert np.linalg.norm(audited) > 0.01
