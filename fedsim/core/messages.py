"""The messages between the engine and the nodes: one task and one reply per node and round."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

import numpy as np
import numpy.typing as npt

from fedsim.core.client_hooks import NOTHING, Order
from fedsim.core.contracts import Ids, Parameters
from fedsim.core.sums import Sent, Sums

BUFFERS = "model.buffers"
"""The reserved name of the sum of the clients' buffers (b,), which is requested along with the rule's sums."""

CARRY = "model.lora.carry"
"""The reserved name of the per-client factors in an `Order` that rescale the paused entries of stored updates."""

PAYLOAD = "payload_bytes"
"""The statistic that counts uploaded bytes when clients do not send full model-sized vectors."""


@dataclass(frozen=True)
class Failure:
    """The failure of one client in one round.

    Attributes
    ----------
    client : the client's id.
    kind : `raised`, `non-finite`, `shape`, `timeout`, `host`, `crash` or `message_loss`.
    text : the error message.
    """

    client: int
    kind: str
    text: str


LAST_OF_ONE = (
    "batch normalization needs at least two examples; set `client.drop_last: true` to skip a last batch of one example"
)
"""Advice for batch norm failing on a batch of one example. It replaces the usual advice to skip failed clients."""


class Assignment(NamedTuple):
    """One client's training job under a buffered asynchronous server, as it is sent to the client's node.

    Attributes
    ----------
    number, client, version, repeat : see `fedsim.participation.buffered.jobs.Job`.
    slot : where the node keeps the update from its training until its arrival; -1 if it trains when it arrives.
    """

    number: int
    client: int
    version: int
    repeat: int = 0
    slot: int = -1


@dataclass(frozen=True)
class BufferedWork:
    """The part of a `Task` for buffered asynchronous training, where each client starts from its own model version.

    Attributes
    ----------
    arrivals : the job of each of the task's clients.
    ahead : the jobs to train first and store in their slots, in ascending order of clients. They may arrive later.
    models : the parameters (d + b,) of the versions that jobs train from now.
    orders : what the strategy sent along with these versions, if anything. The task's order has the numbers per client.
    """

    arrivals: tuple[Assignment, ...]
    ahead: tuple[Assignment, ...]
    models: Mapping[int, Parameters]
    orders: Mapping[int, Order]


@dataclass(frozen=True)
class Task:
    """One node's work in one round.

    Attributes
    ----------
    round : the round number, from 1.
    params : (d + b,) the global model.
    clients : the ascending ids of the node's participants.
    sums : the sums to compute, by name.
    remember : whether each client stores its delta as h_i after the round.
    attempt : how many times this task was sent before.
    struck : clients that crashed their worker earlier in this round. They are reported as failed and not trained.
    order : the data that the strategy sends along with the model.
    everyone : the ascending ids of all the node's clients. Set only if a sum covers all stored updates.
    buffered : the jobs and model versions of a buffered server's step. `params` is then empty, and `clients` can
        repeat.
    receivers : the ascending ids of the node's clients that store `params` as their own model before the round.
    offline : the ascending ids of the node's absent clients, if these train too. They send nothing.
    """

    round: int
    params: Parameters
    clients: Ids
    sums: Mapping[str, Sent]
    remember: bool = False
    attempt: int = 0
    struck: tuple[Failure, ...] = ()
    order: Order = NOTHING
    everyone: Ids | None = None
    buffered: BufferedWork | None = None

    @property
    def trainees(self) -> Ids:
        """The ascending ids of all clients that this task may train."""
        if self.buffered is None:
            return self.clients
        return np.union1d(self.clients, [job.client for job in self.buffered.ahead]).astype(np.int64)

    receivers: Ids | None = None
    offline: Ids | None = None


@dataclass(frozen=True)
class Reply:
    """One node's result in one round.

    Attributes
    ----------
    node, round : the node's index and the round number.
    clients : the ascending ids of the clients that succeeded.
    sums : the requested sums over these clients, by name.
    statistics : counts, sums and sums of squares, which can be added across nodes.
    failures : the clients that failed.
    seconds : the node's wall-clock time in each phase.
    scalars : for each of `clients`, the decoded (n,) float32 scalars that it sent instead of a vector. Empty if clients
        send vectors.
    jobs : under a buffered server, the number of the job of each of `clients`, which are then in no fixed order.
    postponed : the jobs that failed when they were trained ahead of their arrival. They have no stored update.
    """

    node: int
    round: int
    clients: Ids
    sums: Sums
    statistics: Mapping[str, float] = field(default_factory=dict)
    failures: tuple[Failure, ...] = ()
    seconds: Mapping[str, float] = field(default_factory=dict)
    scalars: tuple[npt.NDArray[np.float32], ...] = ()
    jobs: tuple[int, ...] = ()
    postponed: tuple[int, ...] = ()
