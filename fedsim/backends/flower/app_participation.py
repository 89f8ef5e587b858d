"""Simulate client availability for an existing Flower app, and record the participants and metrics of its rounds.

If the ServerApp uses `Strategy.start`, its rounds are those of Flower's loop. In a custom loop, each batch of training
messages counts as one round. A strategy may wait for more nodes than are available. Each extra poll then advances the
participation process by one round, and later rounds continue from there.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import wraps
from typing import Any

import numpy as np
from flwr.app import ArrayRecord, Message, MessageType
from flwr.serverapp.strategy import Strategy

from fedsim.core import ParticipationProcess
from fedsim.core.contracts import Ids
from fedsim.system.patching import replacing

POLLS_PER_ROUND = 2
"""How often a Flower strategy polls the nodes to configure a round. Any further poll means that it is waiting."""
CONFIGURE_METHODS = ("configure_train", "configure_evaluate")
AGGREGATE_METHODS = {"aggregate_train": "client", "aggregate_evaluate": "evaluate"}
"""The strategy's aggregation methods, each with the group under which its metrics are logged."""


@dataclass
class FlowerAppRoundRecord:
    """What happened in one round of a Flower app: which nodes were available, were asked to train, replied or failed.

    Round 0 is the evaluation before training. `metrics` holds the strategy's metrics by group: `client` for training,
    `evaluate` for evaluation on the clients, and `server` for evaluation on the server.
    """

    round: int
    available: Ids
    invited: set[int] = field(default_factory=set)
    replied: set[int] = field(default_factory=set)
    failed: dict[int, str] = field(default_factory=dict)
    metrics: dict[str, dict[str, float]] = field(default_factory=dict)


class FlowerAppParticipationTracker:
    """Decides which nodes of a Flower app are available in each round, and records who trained and with what metrics.

    The callback `on_round_end` receives the `FlowerAppRoundRecord` of each round when that round ends.
    """

    def __init__(
        self, process: ParticipationProcess, on_round_end: Callable[[FlowerAppRoundRecord], None] | None = None
    ) -> None:
        self.process = process
        self.params: dict[str, Any] = {}
        self._on_round_end = on_round_end
        self._extra_rounds = 0
        self._batches = 0
        self._round: int | None = None
        self._polls: int | None = None
        self._current: FlowerAppRoundRecord | None = None
        self._lock = threading.RLock()  # reentrant, because `list_available_nodes` calls `close` with the lock held

    @contextmanager
    def selecting_round_clients(self, round: int) -> Iterator[None]:
        """Return a context manager to use while a Flower strategy selects its clients for the round `round`.

        That round becomes the current round. If the strategy asks for the available nodes repeatedly inside the `with`
        block, fedsim assumes that it is waiting for more clients.
        """
        with self._lock:
            self._round = round
            self._polls = 0
        try:
            yield
        finally:
            self._polls = None

    def list_available_nodes(self, *, is_poll: bool) -> Ids:
        """Return the nodes (simulated clients) that are available to a Flower ServerApp in the current round.

        Pass `is_poll=True` when the ServerApp itself asks for this list. If the ServerApp asks repeatedly, it is
        waiting for more nodes to connect. fedsim then samples the next round's availability, so that the wait can end.
        """
        with self._lock:
            round = self._batches + 1 if self._round is None else self._round
            if is_poll and self._polls is not None:
                self._extra_rounds += self._polls >= POLLS_PER_ROUND
                self._polls += 1
            available = self.process.cohort(round + self._extra_rounds)
            if round and (self._current is None or self._current.round < round):
                self.close()
                self._current = FlowerAppRoundRecord(round, available)
            # No node has been asked yet, so use the availability from the strategy's latest poll.
            elif self._current is not None and not self._current.invited:
                self._current.available = available
            return available

    def record_selected_node(self, message: Message, node: int) -> None:
        """Record that a Flower ServerApp asked a node to train in this round. Other messages to nodes are ignored."""
        if message.metadata.message_type.startswith(MessageType.TRAIN) and self._current is not None:
            with self._lock:
                self._current.invited.add(node)

    def count_round_if_train_messages(self, messages: Iterable[Message]) -> None:
        """Advance the round counter if a batch of messages from a Flower ServerApp includes a training message.

        Some ServerApps have their own training loop and do not call Flower's `Strategy.start`. fedsim infers their
        round numbers from this counter.
        """
        self._batches += any(message.metadata.message_type.startswith(MessageType.TRAIN) for message in messages)

    def record_training_reply(self, node: int, reply: Message) -> None:
        """Record a node's reply to a training message."""
        with self._lock:
            if self._current is None or not reply.metadata.message_type.startswith(MessageType.TRAIN):
                return
            if reply.has_error():
                self._current.failed[node] = str(reply.error.reason)
            else:
                self._current.replied.add(node)

    def record_metrics(self, kind: str, numbers: Mapping[str, Any] | None, round: int) -> None:
        """Record the metrics that a Flower app reported for one round.

        `kind` is `client` for training metrics, `evaluate` for evaluation on the clients, or `server` for evaluation on
        the server.
        """
        scalars = {name: float(value) for name, value in (numbers or {}).items() if not isinstance(value, list)}
        with self._lock:
            if round == 0 and self._on_round_end is not None:
                self._on_round_end(FlowerAppRoundRecord(0, np.zeros(0, np.int64), metrics={kind: scalars}))
            elif self._current is not None and self._current.round == round:
                self._current.metrics.setdefault(kind, {}).update(scalars)

    def close(self) -> None:
        """End the current round, and pass its participants and metrics to the `on_round_end` callback."""
        with self._lock:
            if self._current is not None and self._on_round_end is not None:
                self._on_round_end(self._current)
            self._current = None

    @contextmanager
    def recording_strategy_rounds(self) -> Iterator[None]:
        """Patch Flower's `Strategy.start` within the block, to record its rounds, metrics and final model."""
        participation = self
        start = Strategy.start

        @wraps(start)
        def start_and_record(strategy: Strategy, grid: Any, initial_arrays: Any, *args: Any, **kwargs: Any) -> Any:
            # The positional parameters of Flower's `start`, in order.
            names = ("num_rounds", "timeout", "train_config", "evaluate_config", "evaluate_fn")
            options = {**dict(zip(names, args, strict=False)), **kwargs}
            evaluate = options.get("evaluate_fn")
            if evaluate is not None:
                options["evaluate_fn"] = lambda round, arrays: participation._evaluate_and_record_metrics(
                    evaluate, round, arrays
                )
            for method in CONFIGURE_METHODS:
                setattr(strategy, method, participation._wrap_configure_to_track_round(getattr(strategy, method)))
            for method, kind in AGGREGATE_METHODS.items():
                setattr(
                    strategy, method, participation._wrap_aggregate_to_record_metrics(getattr(strategy, method), kind)
                )
            try:
                result = start(strategy, grid, initial_arrays, **options)
            finally:
                for method in (*CONFIGURE_METHODS, *AGGREGATE_METHODS):
                    # The wrappers were set on the instance, so removing them restores the class's methods.
                    vars(strategy).pop(method, None)
                participation._round = None
            participation._store_final_model(result.arrays)
            return result

        with replacing(Strategy, start=start_and_record):
            yield

    def _wrap_configure_to_track_round(self, configure: Callable[..., Any]) -> Callable[..., Any]:
        @wraps(configure)
        def configure_round(server_round: int, *args: Any, **kwargs: Any) -> Any:
            with self.selecting_round_clients(server_round):
                # Consume a generator here, or it would run after the block has ended.
                return list(configure(server_round, *args, **kwargs))

        return configure_round

    def _wrap_aggregate_to_record_metrics(self, aggregate: Callable[..., Any], kind: str) -> Callable[..., Any]:
        @wraps(aggregate)
        def aggregate_round(server_round: int, replies: Any) -> Any:
            result = aggregate(server_round, replies)
            # `aggregate_train` returns (arrays, metrics), and `aggregate_evaluate` only metrics.
            self.record_metrics(kind, result[1] if isinstance(result, tuple) else result, server_round)
            return result

        return aggregate_round

    def _evaluate_and_record_metrics(self, evaluate: Callable[..., Any], round: int, arrays: ArrayRecord) -> Any:
        result = evaluate(round, arrays)
        self.record_metrics("server", result, round)
        return result

    def _store_final_model(self, arrays: ArrayRecord | None) -> None:
        self.params = {} if arrays is None else {name: np.array(array.numpy()) for name, array in arrays.items()}
