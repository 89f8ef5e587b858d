"""The immutable events that a run emits. The database, the console and experiment trackers all receive them.

Events are idempotent: a value is identified by (run, round, metric), so receiving an event twice changes nothing.
A run that returns to a checkpoint emits `RolledBack` and then reports the following rounds again.
"""

from __future__ import annotations

import os
import time
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

import numpy.typing as npt

Vectors = Mapping[str, npt.NDArray[Any]]


def new_run_id() -> str:
    """Return a random id for a new run. A resumed run keeps its id.

    Returns
    -------
    A string of 16 hexadecimal digits.

    Examples
    --------
    >>> len(new_run_id())
    16
    """
    return os.urandom(8).hex()


@dataclass(frozen=True, kw_only=True)
class RunStarted:
    """The event that a run emits when it starts or resumes.

    Attributes
    ----------
    run : the run's id.
    name, strategy, seed : the scenario's name, the strategy's name and the random seed.
    num_clients, rounds : the number of clients and the planned number of rounds.
    scenario : the resolved scenario as YAML text.
    scenario_hash, schedule_hash : hashes of the run's settings and of its sequence of participating clients.
    versions : the versions of fedsim, Python and the libraries that affect numerical results.
    folder, store : the run folder and the database address, for display.
    wall_time : the time of the event, in seconds since the Unix epoch.

    Examples
    --------
    >>> RunStarted(run="a1", name="demo", strategy="fedavg", seed=0, num_clients=10, rounds=5).strategy
    'fedavg'
    """

    run: str
    name: str
    strategy: str
    seed: int
    num_clients: int
    rounds: int
    scenario: str = ""
    scenario_hash: str = ""
    schedule_hash: str = ""
    versions: Mapping[str, str] = field(default_factory=dict)
    folder: str = ""
    store: str = ""
    wall_time: float = field(default_factory=time.time)


@dataclass(frozen=True, kw_only=True)
class RoundDone:
    """The event that a run emits after each training round, with the round's metrics.

    Attributes
    ----------
    run, round : the run's id and the number of the round.
    values : the round's metrics by name.
    vectors : arrays by name, such as the ids of the `participants`.
    wall_time : the time of the event, in seconds since the Unix epoch.

    Examples
    --------
    >>> RoundDone(run="a1", round=1, values={"train_loss": 0.5}).values["train_loss"]
    0.5
    """

    run: str
    round: int
    values: Mapping[str, float]
    vectors: Vectors = field(default_factory=dict)
    wall_time: float = field(default_factory=time.time)


@dataclass(frozen=True, kw_only=True)
class Evaluated:
    """The event that a run emits after it has evaluated the model, with metrics such as the test accuracy.

    Evaluation runs in parallel with training, so this event may arrive after the `RoundDone` events of later rounds.

    Attributes
    ----------
    run, round : the run's id and the round after which the model was evaluated. Round 0 is the initial model.
    values : the evaluation metrics by name.
    vectors : arrays by name, such as per-client scores.
    wall_time : the time of the event, in seconds since the Unix epoch.

    Examples
    --------
    >>> Evaluated(run="a1", round=0, values={"test_accuracy": 0.1}).values["test_accuracy"]
    0.1
    """

    run: str
    round: int
    values: Mapping[str, float]
    vectors: Vectors = field(default_factory=dict)
    wall_time: float = field(default_factory=time.time)


@dataclass(frozen=True, kw_only=True)
class Notice:
    """The event that a run emits when something unexpected happens, such as a client's crash or a lost worker process.

    The results database treats two notices as duplicates if they differ only in their message and time. When a run
    returns to a checkpoint, the database discards the notices about individual clients in the rounds after that
    checkpoint. It keeps all other notices.

    Attributes
    ----------
    run, round : the run's id and the round in which it happened.
    kind : crash, raised, non-finite, timeout, retry, host-lost, rollback, or a similar name.
    text : the message for the user.
    client, host : the client's id or the worker process's name, if the notice is about one of them.
    attempt : the number that distinguishes repeated retries in one round.
    wall_time : the time of the event, in seconds since the Unix epoch.

    Examples
    --------
    >>> Notice(run="a1", round=3, kind="crash", text="the client's training failed", client=7).client
    7
    """

    run: str
    round: int
    kind: str
    text: str
    client: int | None = None
    host: str | None = None
    attempt: int = 0
    wall_time: float = field(default_factory=time.time)


@dataclass(frozen=True, kw_only=True)
class RolledBack:
    """The event that a run emits when it returns to a checkpoint. Receivers should discard the results of later rounds.

    Attributes
    ----------
    run, round : the run's id and the last round that remains valid.
    wall_time : the time of the event, in seconds since the Unix epoch.

    Examples
    --------
    >>> RolledBack(run="a1", round=10).round
    10
    """

    run: str
    round: int
    wall_time: float = field(default_factory=time.time)


@dataclass(frozen=True, kw_only=True)
class RunEnded:
    """The last event that a run emits, with its final status and summary.

    Attributes
    ----------
    run : the run's id.
    status : completed, stopped, diverged, interrupted or failed.
    summary : the content of summary.json.
    wall_time : the time of the event, in seconds since the Unix epoch.

    Examples
    --------
    >>> RunEnded(run="a1", status="completed", summary={"rounds": 5}).status
    'completed'
    """

    run: str
    status: str
    summary: Mapping[str, Any] = field(default_factory=dict)
    wall_time: float = field(default_factory=time.time)


Event = RunStarted | RoundDone | Evaluated | Notice | RolledBack | RunEnded

STATUSES = ("completed", "stopped", "diverged", "interrupted", "failed")
