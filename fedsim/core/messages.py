"""The messages between the server and the nodes (groups of clients): one task and one reply per node and round."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

import numpy as np
import numpy.typing as npt

from fedsim.core.aggregation_requests import NodeRequest, Sums
from fedsim.core.client_hooks import MAX_STEPS, NO_INSTRUCTIONS, ClientInstructions
from fedsim.core.contracts import Ids, Parameters

BUFFERS = "model.buffers"
"""The reserved name of the sum of the clients' buffers (b,), which is requested along with the rule's sums."""

LORA_CARRY_FACTORS = "model.lora.carry"
"""The reserved name of per-client factors that rescale the LoRA entries of stored updates not trained in a round."""

TRIAL_ROWS = "unsent trial rows"
"""The reserved name of the vector that a hook shows in a trial, and of the request for it."""


@dataclass(frozen=True)
class Failure:
    """The failure of one client in one round.

    Attributes
    ----------
    client : the client's id.
    kind : `raised`, `non-finite`, `shape`, `timeout`, `host`, `crash` or `message_loss`.
    text : the error message.

    Examples
    --------
    >>> Failure(client=3, kind="timeout", text="took longer than 5 s").kind
    'timeout'
    """

    client: int
    kind: str
    text: str


BATCH_OF_ONE_ADVICE = (
    "batch normalization needs at least two examples; set `client.drop_last: true` to skip a last batch of one example"
)
"""Advice for batch norm failing on a batch of one example. It replaces the usual advice to skip failed clients."""


class ClientTrainingJob(NamedTuple):
    """One client's training job in buffered asynchronous training, as it is sent to the worker.

    Attributes
    ----------
    number : the number that identifies the job.
    client : the client's id.
    version : the version of the global model that the client starts from.
    repeat : how many earlier jobs of this client started from the same version.
    slot : a worker may train a job before its simulated arrival time. It then keeps the update at this index of its
        storage. The value -1 means that the job is trained only at its arrival time.
    """

    number: int
    client: int
    version: int
    repeat: int = 0
    slot: int = -1


@dataclass(frozen=True)
class AsyncTrainingJobs:
    """The training jobs that the server sends to a worker in buffered asynchronous training, as in FedBuff.

    Each job is one client's local training, and starts from its own version of the global model. The server sends these
    jobs as part of its task for one server step.

    Attributes
    ----------
    arrivals : the jobs whose updates reach the server in this step, one for each client of the task.
    early_jobs : jobs that the worker trains in advance, sorted by client. The worker keeps their updates until their
        simulated arrival time.
    models : maps each model version that a job starts from to that model's flat vector.
    instructions : the extra data that the strategy sends with each model version, such as a control variate. Values
        that differ per client are in the task itself.
    """

    arrivals: tuple[ClientTrainingJob, ...]
    early_jobs: tuple[ClientTrainingJob, ...]
    models: Mapping[int, Parameters]
    instructions: Mapping[int, ClientInstructions]


@dataclass(frozen=True)
class Task:
    """The work that the server sends to one node (a group of clients) in one round.

    Attributes
    ----------
    round : the round number. The first round is 1.
    params : the global model as a flat vector, including buffers.
    clients : the ascending ids of the node's participants.
    sums : the sums to compute, by name.
    store_updates : whether each client stores its update after the round.
    attempt : how many times this task was sent before.
    crashed : clients that crashed their worker earlier in this round. They are reported as failed and not trained.
    instructions : the data that the strategy sends along with the model.
    all_clients : the ascending ids of all the node's clients. Set only if a sum covers all stored updates.
    buffered : the jobs and model versions of an asynchronous step. `params` is then empty, and `clients` can repeat.
    receivers : the ascending ids of the node's clients that store `params` as their own model before the round.
    offline : the ascending ids of the node's absent clients, if these train too. They send nothing.
    from_trial : the arrays that the server computed from a trial of this round. It is empty in the trial itself, whose
        reply also has the rows that a hook returns as `TRIAL_ROWS`.
    offline_steps : with partial work, the local steps for which each of the `offline` clients has time.

    Examples
    --------
    >>> from fedsim.core import LinearSum
    >>> task = Task(1, np.zeros(10, np.float32), np.array([0, 4]), {"update": LinearSum(np.ones(2))})
    >>> task.clients_to_train.tolist()
    [0, 4]
    """

    round: int
    params: Parameters
    clients: Ids
    sums: Mapping[str, NodeRequest]
    store_updates: bool = False
    attempt: int = 0
    crashed: tuple[Failure, ...] = ()
    instructions: ClientInstructions = NO_INSTRUCTIONS
    all_clients: Ids | None = None
    buffered: AsyncTrainingJobs | None = None
    receivers: Ids | None = None
    offline: Ids | None = None
    from_trial: Mapping[str, Parameters] | None = None
    offline_steps: Ids | None = field(default=None, kw_only=True)

    @property
    def is_trial(self) -> bool:
        """Whether the task will be sent again, which discards all that it stores."""
        return self.from_trial is not None and not self.from_trial

    def for_absent_clients(self, clients: Ids) -> Task:
        """Return the task of clients that train in this round, but send nothing."""
        limits = {}
        if self.offline is not None and self.offline_steps is not None:
            limits[MAX_STEPS] = self.offline_steps[self.offline.searchsorted(clients)].astype(np.float64)
        silent = ClientInstructions(self.instructions.shared, limits, skips_communication=True)
        return Task(self.round, self.params, clients, {}, instructions=silent)

    @property
    def clients_to_train(self) -> Ids:
        """The ascending ids of all clients that a worker may train when it receives this task from the server."""
        if self.buffered is None:
            return self.clients
        return np.union1d(self.clients, [job.client for job in self.buffered.early_jobs]).astype(np.int64)


@dataclass(frozen=True)
class Reply:
    """The result that one node (a group of clients) returns to the server in one round.

    Attributes
    ----------
    node, round : the node's index and the round number.
    clients : the ascending ids of the clients that succeeded.
    sums : the requested sums over these clients, by name.
    statistics : counts, sums and sums of squares, which can be added across nodes.
    failures : the clients that failed.
    seconds : the node's wall-clock time in each phase.
    scalars : for each of `clients`, the decoded float32 scalars that it sent instead of a vector. Empty if clients send
        vectors.
    jobs : in asynchronous training, the job number of each of `clients`, which are then in no fixed order.
    postponed : the jobs that failed when they were trained ahead of their arrival. They have no stored update.
    added_bytes : the size of the sums that are missing here, because they were added to those of the first reply.

    Examples
    --------
    >>> Reply(node=0, round=1, clients=np.array([0, 4]), sums={"update": np.zeros(10)}).failures
    ()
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
    added_bytes: int = 0
