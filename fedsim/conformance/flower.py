"""Checks for a Flower strategy. They run on quadratics with Flower's own messages, without an engine."""

from __future__ import annotations

import logging
import random
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import Any

import numpy as np
from flwr.app import Array, ArrayRecord, ConfigRecord, Message, MetricRecord, RecordDict
from flwr.serverapp import Grid
from flwr.serverapp.strategy import Strategy
from flwr.supercore.task_identity import TaskIdentity

from fedsim.conformance.play import Verdict
from fedsim.core.sums import Vector

Makes = Callable[[], Strategy]
CLIENTS, ROUNDS, NEAR = 8, 4, 1e-5
CENTERS = np.random.default_rng(2).normal(size=(CLIENTS, 5)).astype(np.float32)
SHAPES = {"a": (3,), "b": (2, 1)}


class _ClientListGrid(Grid):
    """A grid that only lists its clients. The checks answer the strategy's messages directly."""

    def set_run(self, run: Any) -> None:
        """Do nothing: there is no run."""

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
    logger, before = logging.getLogger("flwr"), logging.getLogger("flwr").level
    logger.setLevel(logging.ERROR)
    try:
        yield
    finally:
        logger.setLevel(before)


@contextmanager
def _isolate_global_state() -> Iterator[None]:
    """Give messages a sender, silence the log, and restore the global random generators afterwards."""
    state, numpy_state = random.getstate(), np.random.get_state()  # noqa: NPY002
    identity = TaskIdentity._task_id, TaskIdentity._run_id, TaskIdentity._node_id  # the public ones raise when unset
    TaskIdentity.task_id, TaskIdentity.run_id, TaskIdentity.node_id = 1, 1, 1
    try:
        with silenced_flower_log():
            yield
    finally:
        TaskIdentity._task_id, TaskIdentity._run_id, TaskIdentity._node_id = identity
        random.setstate(state)
        np.random.set_state(numpy_state)  # noqa: NPY002


def _build_array_record(values: Vector) -> ArrayRecord:
    a, b = np.split(values.astype(np.float32), [3])
    return ArrayRecord({"a": Array(a), "b": Array(b.reshape(2, 1))})


def _flatten_record(record: ArrayRecord) -> Vector:
    return np.concatenate([record[name].numpy().ravel() for name in SHAPES]).astype(np.float64)


def _build_replies(messages: Iterable[Message]) -> list[Message]:
    """Return the clients' replies: each moves a third of the way to its optimum, without clipping."""
    found = []
    for message in sorted(messages, key=lambda one: one.metadata.dst_node_id):
        client = message.metadata.dst_node_id - 1
        (arrays,) = message.content.array_records.values()
        start = _flatten_record(arrays)
        reported = MetricRecord({"num-examples": client + 1, "train_loss": 1.0 + client})
        content = RecordDict(
            {"arrays": _build_array_record(start + (CENTERS[client] - start) / 3), "metrics": reported}
        )
        found.append(Message(content, reply_to=message))
    return found


def _run_rounds(made: Makes, order: Callable[[list[Message]], list[Message]] = list, empty: int = 0) -> list[Any]:
    """Return the aggregated record of each round, or None. In round `empty`, no client replies."""
    with _isolate_global_state():
        strategy, params, found = made(), np.zeros(5), []
        for round in range(1, ROUNDS + 1):
            random.seed(round)
            np.random.seed(round)  # noqa: NPY002
            messages = list(
                strategy.configure_train(
                    round, _build_array_record(params), ConfigRecord({"lr": 0.1}), _ClientListGrid()
                )
            )
            replies = [] if round == empty else order(_build_replies(messages))
            averaged, _ = strategy.aggregate_train(round, replies)
            found.append(averaged)
            params = params if averaged is None else _flatten_record(averaged)
    return found


def _get_final_model(found: list[Any]) -> Vector:
    there = [one for one in found if one is not None]
    return _flatten_record(there[-1]) if there else np.zeros(5)


def check_repeatable(made: Makes) -> Verdict:
    """*repeatable*: with the same replies and global seeds, a new instance gives bitwise identical results."""
    one, other = _get_final_model(_run_rounds(made)), _get_final_model(_run_rounds(made))
    same = one.tobytes() == other.tobytes()
    return Verdict("repeatable", same, f"two runs of {ROUNDS} rounds are {float(np.abs(one - other).max()):.1e} apart")


def check_shapes(made: Makes) -> Verdict:
    """*fixed keys*: the aggregated arrays are finite, and have the names and shapes of the model."""
    for round, record in enumerate(_run_rounds(made), 1):
        if record is None:
            return Verdict("fixed keys", holds=False, seen=f"round {round}: the strategy returned no model")
        got = {name: array.numpy() for name, array in record.items()}
        good = {name: a.shape for name, a in got.items()} == SHAPES and all(a.dtype.kind == "f" for a in got.values())
        if not good or not all(np.isfinite(a).all() for a in got.values()):
            reported = {name: (str(a.dtype), a.shape) for name, a in got.items()}
            return Verdict("fixed keys", holds=False, seen=f"round {round}: {reported}")
        kinds = ", ".join(sorted({str(a.dtype) for a in got.values()}))
    return Verdict("fixed keys", holds=True, seen=f"{len(SHAPES)} arrays, {kinds}, in {ROUNDS} rounds")


def order_of_replies(made: Makes) -> Verdict:
    """*order*: the order of the replies affects only rounding."""
    one, other = (
        _get_final_model(_run_rounds(made)),
        _get_final_model(_run_rounds(made, order=lambda replies: replies[::-1])),
    )
    off = float(np.abs(one - other).max())
    return Verdict("order", off < NEAR, f"with the replies reversed, the model differs by {off:.1e}")


def check_no_mutation(made: Makes) -> Verdict:
    """*pure*: the strategy modifies neither the model nor the replies that it receives."""
    with _isolate_global_state():
        strategy, model = made(), _build_array_record(np.zeros(5))
        replies = _build_replies(strategy.configure_train(1, model, ConfigRecord({"lr": 0.1}), _ClientListGrid()))
        before = [_flatten_record(one.content.array_records["arrays"]).tobytes() for one in replies]
        strategy.aggregate_train(1, replies)
    after = [one.content.array_records.get("arrays") for one in replies]
    changed = sum(now is None or _flatten_record(now).tobytes() != was for now, was in zip(after, before, strict=True))
    same = not _flatten_record(model).any()
    seen = f"{changed} of {len(replies)} replies were modified; the model was {'unchanged' if same else 'modified'}"
    return Verdict("pure", same and not changed, seen)


def check_empty_round(made: Makes) -> Verdict:
    """*empty rounds*: the strategy handles a round without replies, and the model stays finite."""
    end = _get_final_model(_run_rounds(made, empty=2))
    return Verdict(
        "empty rounds",
        bool(np.isfinite(end).all()),
        f"no replies in round 2; the model ended at {np.round(end, 4).tolist()}",
    )


FLOWER_LAWS = (check_repeatable, check_no_mutation, check_shapes, order_of_replies, check_empty_round)
"""The checks for a Flower strategy."""
