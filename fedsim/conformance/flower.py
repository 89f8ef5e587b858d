"""Conformance checks for a Flower strategy. They exchange Flower messages on a small quadratic problem."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import Any

import numpy as np
from flwr.app import Array, ArrayRecord, ConfigRecord, Message, MetricRecord, RecordDict
from flwr.serverapp import Grid
from flwr.serverapp.strategy import Strategy

from fedsim import flower_private
from fedsim.conformance.simulator import Verdict, set_check_name
from fedsim.core.aggregation_requests import Vector
from fedsim.flower_private import TaskIdentity
from fedsim.plugins.randomness import restoring_global_generators, seed_global_random_generators

StrategyFactory = Callable[[], Strategy]
CLIENTS = 8
ROUNDS = 4
TOLERANCE = 1e-5
CENTERS = np.random.default_rng(2).normal(size=(CLIENTS, 5)).astype(np.float32)
SHAPES = {"a": (3,), "b": (2, 1)}


class _FakeFlowerGrid(Grid):
    """A fake Flower `Grid` for testing a Flower strategy without real clients.

    It only lists node ids and sends no messages. The conformance checks create the clients' replies themselves.
    """

    def set_run(self, run: Any) -> None:
        """Do nothing. Flower's `Grid` interface requires this method, but the conformance checks start no run."""

    @property
    def run(self) -> Any:
        return None

    def create_message(self, *args: Any, **kwargs: Any) -> Message:
        raise NotImplementedError

    def get_node_ids(self) -> Iterable[int]:
        return range(1, CLIENTS + 1)

    def push_messages(self, messages: Iterable[Message]) -> Iterable[str]:
        raise NotImplementedError

    def pull_messages(self, message_ids: Iterable[str]) -> Iterable[Message]:
        raise NotImplementedError

    def send_and_receive(self, messages: Iterable[Message], *, timeout: float | None = None) -> Iterable[Message]:
        raise NotImplementedError


@contextmanager
def silenced_flower_log() -> Iterator[None]:
    """Silence Flower's log, except for errors."""
    logger = logging.getLogger("flwr")
    before = logging.getLogger("flwr").level
    logger.setLevel(logging.ERROR)
    try:
        yield
    finally:
        logger.setLevel(before)


@contextmanager
def _isolate_flower_and_rng_globals() -> Iterator[None]:
    """Set the global variables that Flower needs to create messages outside a run, inside a `with` block.

    Afterward, these variables and the global random generators are restored.
    """
    with flower_private.restoring_task_identity(), silenced_flower_log(), restoring_global_generators():
        TaskIdentity.task_id = 1
        TaskIdentity.run_id = 1
        TaskIdentity.node_id = 1
        yield


def _build_array_record(values: Vector) -> ArrayRecord:
    a, b = np.split(values.astype(np.float32), [3])
    return ArrayRecord({"a": Array(a), "b": Array(b.reshape(2, 1))})


def _flatten_array_record(record: ArrayRecord) -> Vector:
    return np.concatenate([record[name].numpy().ravel() for name in SHAPES]).astype(np.float64)


def _build_client_replies(messages: Iterable[Message]) -> list[Message]:
    """Simulate the clients' replies to a Flower strategy, for a conformance check.

    Each client returns a model that has moved a third of the way to the client's own optimum.
    """
    replies = []
    for message in sorted(messages, key=lambda one: one.metadata.dst_node_id):
        client = message.metadata.dst_node_id - 1
        (arrays,) = message.content.array_records.values()
        start = _flatten_array_record(arrays)
        reported = MetricRecord({"num-examples": client + 1, "train_loss": 1.0 + client})
        content = RecordDict(
            {"arrays": _build_array_record(start + (CENTERS[client] - start) / 3), "metrics": reported}
        )
        replies.append(Message(content, reply_to=message))
    return replies


def _run_flower_strategy_rounds(
    create_strategy: StrategyFactory, order: Callable[[list[Message]], list[Message]] = list, empty: int = 0
) -> list[Any]:
    """Run a Flower strategy, and return each round's aggregated arrays, or None for a round without a result.

    `empty` is the number of a round in which no client replies.
    """
    with _isolate_flower_and_rng_globals():
        strategy = create_strategy()
        params = np.zeros(5)
        records = []
        for round in range(1, ROUNDS + 1):
            seed_global_random_generators(round)
            messages = list(
                strategy.configure_train(
                    round, _build_array_record(params), ConfigRecord({"lr": 0.1}), _FakeFlowerGrid()
                )
            )
            replies = [] if round == empty else order(_build_client_replies(messages))
            averaged, _ = strategy.aggregate_train(round, replies)
            records.append(averaged)
            params = params if averaged is None else _flatten_array_record(averaged)
    return records


def _get_final_model(records: list[Any]) -> Vector:
    models = [one for one in records if one is not None]
    return _flatten_array_record(models[-1]) if models else np.zeros(5)


@set_check_name("repeatable")
def check_repeatable(create_strategy: StrategyFactory) -> Verdict:
    """Check that two instances of a Flower strategy give identical results for the same replies and seeds."""
    one = _get_final_model(_run_flower_strategy_rounds(create_strategy))
    other = _get_final_model(_run_flower_strategy_rounds(create_strategy))
    same = one.tobytes() == other.tobytes()
    return Verdict("repeatable", same, f"two runs of {ROUNDS} rounds are {float(np.abs(one - other).max()):.1e} apart")


@set_check_name("fixed keys")
def check_aggregated_array_shapes(create_strategy: StrategyFactory) -> Verdict:
    """Check that a Flower strategy's aggregated arrays are finite, and have the model's names and shapes."""
    for round, record in enumerate(_run_flower_strategy_rounds(create_strategy), 1):
        if record is None:
            return Verdict("fixed keys", holds=False, observed=f"round {round}: the strategy returned no model")
        arrays = {name: array.numpy() for name, array in record.items()}
        good = {name: a.shape for name, a in arrays.items()} == SHAPES and all(
            a.dtype.kind == "f" for a in arrays.values()
        )
        if not good or not all(np.isfinite(a).all() for a in arrays.values()):
            reported = {name: (str(a.dtype), a.shape) for name, a in arrays.items()}
            return Verdict("fixed keys", holds=False, observed=f"round {round} returned the arrays {reported}")
        kinds = ", ".join(sorted({str(a.dtype) for a in arrays.values()}))
    return Verdict("fixed keys", holds=True, observed=f"{len(SHAPES)} arrays, {kinds}, in {ROUNDS} rounds")


@set_check_name("order")
def check_reply_order_invariance(create_strategy: StrategyFactory) -> Verdict:
    """Check that the order of the clients' replies changes a Flower strategy's result only by rounding."""
    one = _get_final_model(_run_flower_strategy_rounds(create_strategy))
    other = _get_final_model(_run_flower_strategy_rounds(create_strategy, order=lambda replies: replies[::-1]))
    difference = float(np.abs(one - other).max())
    return Verdict("order", difference < TOLERANCE, f"with the replies reversed, the model differs by {difference:.1e}")


@set_check_name("pure")
def check_inputs_not_mutated(create_strategy: StrategyFactory) -> Verdict:
    """Check that a Flower strategy modifies neither the model nor the replies that it receives."""
    with _isolate_flower_and_rng_globals():
        strategy = create_strategy()
        model = _build_array_record(np.zeros(5))
        replies = _build_client_replies(
            strategy.configure_train(1, model, ConfigRecord({"lr": 0.1}), _FakeFlowerGrid())
        )
        before = [_flatten_array_record(one.content.array_records["arrays"]).tobytes() for one in replies]
        strategy.aggregate_train(1, replies)
    after = [one.content.array_records.get("arrays") for one in replies]
    changed = sum(
        now is None or _flatten_array_record(now).tobytes() != was for now, was in zip(after, before, strict=True)
    )
    same = not _flatten_array_record(model).any()
    observed = f"{changed} of {len(replies)} replies were modified; the model was {'unchanged' if same else 'modified'}"
    return Verdict("pure", same and not changed, observed)


@set_check_name("empty rounds")
def check_empty_round(create_strategy: StrategyFactory) -> Verdict:
    """Check that a Flower strategy handles a round without replies, and the model stays finite."""
    end = _get_final_model(_run_flower_strategy_rounds(create_strategy, empty=2))
    return Verdict(
        "empty rounds",
        bool(np.isfinite(end).all()),
        f"no replies in round 2; the model ended at {np.round(end, 4).tolist()}",
    )


FLOWER_CHECKS = (
    check_repeatable,
    check_inputs_not_mutated,
    check_aggregated_array_shapes,
    check_reply_order_invariance,
    check_empty_round,
)
"""The checks for a Flower strategy."""
