"""The immutable events that a run emits. The database, the console and all other sinks are fed from them.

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
    """Return a new random run id of 16 hexadecimal digits. A resumed run keeps its id.

    Examples
    --------
    >>> len(new_run_id())
    16
    """
    return os.urandom(8).hex()


@dataclass(frozen=True, kw_only=True)
class RunStarted:
    """A run has started or resumed.

    Attributes
    ----------
    run : the run id.
    scenario : the resolved scenario as YAML text.
    versions : versions of fedsim, Python and the libraries that affect numerical results.
    folder, store : the run folder and the database address, for display.
    wall_time : seconds since the epoch, as in all events.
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
    """A training round has finished.

    Attributes
    ----------
    values : the round's metrics by name.
    vectors : per-client arrays (ids, ages, ...) by name.
    """

    run: str
    round: int
    values: Mapping[str, float]
    vectors: Vectors = field(default_factory=dict)
    wall_time: float = field(default_factory=time.time)


@dataclass(frozen=True, kw_only=True)
class Evaluated:
    """The model was evaluated after a round. Round 0 is the initial model.

    This event may arrive after the `RoundDone` events of later rounds. The attributes are those of `RoundDone`.
    """

    run: str
    round: int
    values: Mapping[str, float]
    vectors: Vectors = field(default_factory=dict)
    wall_time: float = field(default_factory=time.time)


@dataclass(frozen=True, kw_only=True)
class Notice:
    """Something unexpected happened, such as a crash, a retry, a rollback or a lost host.

    `kind` is crash, raised, non-finite, timeout, retry, host-lost, rollback, or a similar name. A notice is identified
    by all fields except `text` and `wall_time`, so repeated retries in one round differ in `attempt`. A rollback
    discards the notices about clients in the rounds that it undoes. Other notices are kept.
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
    """The run returned to the state after `round`. Sinks should discard what they received for later rounds."""

    run: str
    round: int
    wall_time: float = field(default_factory=time.time)


@dataclass(frozen=True, kw_only=True)
class RunEnded:
    """A run has ended.

    Attributes
    ----------
    status : completed, stopped, diverged, interrupted or failed.
    summary : the content of summary.json.
    """

    run: str
    status: str
    summary: Mapping[str, Any] = field(default_factory=dict)
    wall_time: float = field(default_factory=time.time)


Event = RunStarted | RoundDone | Evaluated | Notice | RolledBack | RunEnded

STATUSES = ("completed", "stopped", "diverged", "interrupted", "failed")
