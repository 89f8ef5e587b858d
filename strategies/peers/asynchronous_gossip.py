"""Asynchronous gossip: clients train on their own clocks, and messages can be delayed or lost.

Time advances in ticks. A client trains after a random interval and sends its model to its neighbors. The model arrives
after a delay, and waits in the receiver's buffer until the buffer holds enough models to merge.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Annotated, Literal

import numpy as np
from annotated_types import Ge, Le, Len

from fedsim.core import rng
from fedsim.core.config.tagged_unions import TaggedConfigUnion
from fedsim.core.contracts import Ids

Ticks = Annotated[int, Ge(0)]


@dataclass(frozen=True, kw_only=True)
class ConstantMessageDelay:
    """A gossip message delay that is the same for every message."""

    kind: Literal["constant"] = "constant"
    ticks: Ticks = 0
    """The delay in ticks. With 0, a message arrives in the tick in which it was sent."""

    def draw(self, seed: int, round: int, senders: Ids, receivers: Ids) -> Ids:
        return np.full(len(senders), self.ticks, np.int64)


@dataclass(frozen=True, kw_only=True)
class UniformMessageDelay:
    """A gossip message delay that is drawn uniformly from a range, separately for each message."""

    kind: Literal["uniform"] = "uniform"
    low: Ticks = 0
    """Shortest delay in ticks."""
    high: Ticks
    """Longest delay in ticks."""

    def find_problems(self) -> Iterator[tuple[str, str]]:
        if self.low > self.high:
            yield "high", f"must be at least low ({self.low}), got {self.high}"

    def draw(self, seed: int, round: int, senders: Ids, receivers: Ids) -> Ids:
        uniform = rng.draw_uniforms(rng.derive_rng_key(seed, "gossip.delay", round), senders, receivers)
        return self.low + np.floor(uniform * (self.high - self.low + 1)).astype(np.int64)


@dataclass(frozen=True, kw_only=True)
class AsynchronousGossip:
    """Asynchronous gossip: clients train and average at their own pace. Time advances by one tick per round."""

    interval: Annotated[tuple[Annotated[int, Ge(1)], ...], Len(2, 2)] = (1, 1)
    """The range [lowest, highest] from which the number of ticks until a client's next training is drawn."""
    buffer: Annotated[int, Ge(1)] = 1
    """A client merges when it has received this many models."""
    delay: Annotated[ConstantMessageDelay | UniformMessageDelay, TaggedConfigUnion("kind")] = field(
        default_factory=ConstantMessageDelay
    )
    """The delay of a message."""
    loss: Annotated[float, Ge(0), Le(1)] = 0.0
    """The probability that a message is lost."""
    max_waiting: Annotated[int, Ge(0)] | None = None
    """The most models that wait at one client for a later tick; the oldest are dropped. null keeps all. No model waits
    for a client that has left for good, whether by `leaves_at`, a schedule or a trace."""

    def find_problems(self) -> Iterator[tuple[str, str]]:
        if self.interval[0] > self.interval[1]:
            yield "interval", f"must be [lowest, highest] with lowest <= highest, got {list(self.interval)}"
        if self.max_waiting is not None and self.max_waiting < self.buffer - 1:
            text = f"must be at least {self.buffer - 1}, so that a buffer of {self.buffer} can fill"
            yield "max_waiting", f"{text}, got {self.max_waiting}"

    def create_training_schedule(self, seed: int, num_clients: int) -> ClientTrainingSchedule:
        """Draw the round (tick) in which each client first trains in asynchronous gossip."""
        # All clocks are due at tick 0, which draws their first interval.
        return self._draw_training_intervals(
            seed, ClientTrainingSchedule(np.zeros(num_clients, np.int64), np.zeros(num_clients, np.int64)), 0
        )

    def advance_training_schedule(
        self, seed: int, clocks: ClientTrainingSchedule, tick: int
    ) -> tuple[ClientTrainingSchedule, Ids]:
        """Return the next schedule, and the clients whose turn it is. An absent client skips its turn."""
        return self._draw_training_intervals(seed, clocks, tick), np.flatnonzero(clocks.due == tick)

    def _draw_training_intervals(self, seed: int, clocks: ClientTrainingSchedule, tick: int) -> ClientTrainingSchedule:
        clients = np.arange(len(clocks.due))
        # The draw depends on the client's number of earlier intervals, so it does not change while the client waits.
        uniform = rng.draw_uniforms(rng.derive_rng_key(seed, "gossip.interval"), clients, clocks.turns)
        low, high = self.interval
        wait = low + np.floor(uniform * (high - low + 1)).astype(np.int64)
        is_due = clocks.due == tick
        return ClientTrainingSchedule(np.where(is_due, tick + wait, clocks.due), clocks.turns + is_due)


@dataclass(frozen=True)
class ClientTrainingSchedule:
    """The tick at which each client trains next, and how many intervals it has drawn."""

    due: Ids
    turns: Ids


@dataclass(frozen=True)
class PendingMessages:
    """Gossip messages that were sent but are not averaged into a model yet. Each array has one entry per message.

    Attributes
    ----------
    senders, receivers : client ids.
    sent, arrival : the ticks at which each message was sent and at which it arrives.
    out_degrees : the number of clients that the same model was sent to, each counted with its weight.
    """

    senders: Ids
    receivers: Ids
    sent: Ids
    arrival: Ids
    out_degrees: Ids

    @staticmethod
    def empty() -> PendingMessages:
        return PendingMessages(*(np.zeros(0, np.int64) for _ in range(5)))

    def __len__(self) -> int:
        return len(self.senders)

    def select(self, chosen: Ids) -> PendingMessages:
        return PendingMessages(**{name: values[chosen] for name, values in vars(self).items()})

    def concatenate(self, other: PendingMessages) -> PendingMessages:
        return PendingMessages(**{name: np.append(values, vars(other)[name]) for name, values in vars(self).items()})
