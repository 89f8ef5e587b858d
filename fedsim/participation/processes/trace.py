"""Client availability from a recorded trace of time windows."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Annotated, Literal

import numpy as np
from annotated_types import Ge, Gt

from fedsim.core import EnvironmentInfo, ScenarioError
from fedsim.core.client_names import UNKNOWN, ClientIds
from fedsim.core.config.input_files import InputPath, resolve_path
from fedsim.core.config.serialization import ADDED_LATER
from fedsim.core.contracts import Ids, Vector
from fedsim.participation import fedscale
from fedsim.participation.config import Participation
from fedsim.participation.membership import NamedGroupEnvironment, get_file_scope
from fedsim.participation.numeric_table import read_client_table
from fedsim.tabular.numbers import DecimalMark


@dataclass(frozen=True, eq=False)
class AvailabilityTraceProcess:
    """Replays a recorded trace of the time windows in which each client is available.

    A client takes part in a round if the round starts inside one of the client's windows. Round 1 starts at `offset_s`
    seconds, and each round lasts `round_s` seconds. The trace can be repeated when it ends.
    """

    # A window is [start, end). If `cycle` is set, the trace restarts at the time `begin_s` after `length_s` seconds.
    # `length_s` is one number, or one per client.
    #
    # The windows of all clients are stored together. Those of client `clients[k]` have the indices window_offsets[k] to
    # window_offsets[k + 1] - 1, and are sorted and disjoint.

    num_clients: int
    round_s: float
    offset_s: float
    begin_s: float
    length_s: float | Vector
    cycle: bool
    clients: Ids
    window_offsets: Ids
    start_s: Vector
    end_s: Vector
    probabilities: None = None

    def cohort(self, round: int) -> Ids:
        """Return the IDs of the clients that are available at the start of a round, by a vectorized binary search."""
        now = self.compute_round_times(np.full(len(self.clients), round))
        low, high = self.window_offsets[:-1].copy(), self.window_offsets[1:].copy()
        while (low < high).any():  # `low` ends at the first window that starts after now.
            middle = (low + high) // 2
            # A finished search may point past the last window. The mask keeps it unchanged.
            started = (low < high) & (self.start_s[np.minimum(middle, len(self.start_s) - 1)] <= now)
            low, high = np.where(started, middle + 1, low), np.where(started | (low >= high), high, middle)
        inside = (low > self.window_offsets[:-1]) & (now < self.end_s[np.maximum(low - 1, 0)])
        return self.clients[inside]

    def compute_round_times(self, rounds: Ids) -> Vector:
        """Return the time in the availability trace, in seconds, at which each of the given rounds starts."""
        now = self.offset_s + (rounds - 1).astype(np.float64) * self.round_s
        return self.begin_s + np.fmod(now - self.begin_s, self.length_s) if self.cycle else now


@dataclass(frozen=True, kw_only=True)
class Trace(Participation):
    """Client availability from a recorded trace, such as FedScale's device traces.

    The file is a table with the columns client, start_s and end_s. Each row is a time window [start_s, end_s) in which
    a client is available. Rows may be in any order, and a client's windows are merged if they touch or overlap. A
    client without a window is never available.

    A round uses the clients that are available when it starts. Round 1 starts at `offset_s` seconds, and each round
    lasts `round_s` seconds.

    The file can also be FedScale's `client_behave_trace`. Client i is then its i-th device, unless the data's client
    names are among its keys. Each device's windows repeat, with the period given in its `finish_time` field.
    """

    kind: Literal["trace"] = "trace"
    file: InputPath
    """The availability trace: a table (CSV, Excel or JSON Lines) or FedScale's trace file. The path is relative to the
    scenario file."""
    round_s: Annotated[float, Gt(0)]
    """The number of seconds in the trace from the start of one round to the start of the next."""
    offset_s: Annotated[float, Ge(0)] = 0.0
    """The time in the trace, in seconds, at which round 1 starts."""
    cycle: bool = True
    """Whether to repeat the trace when it ends. With `false`, no client is available afterward. The trace normally
    restarts at time 0. It restarts at its own beginning if `offset_s` skips more time than the trace lasts, as with
    Unix timestamps."""
    length_s: Annotated[float, Gt(0)] | None = None
    """The number of seconds after which the trace repeats. By default, it repeats after its last availability
    window."""
    decimal: DecimalMark | None = field(default=None, metadata=ADDED_LATER)
    """The decimal separator in `file`. It is needed only if numbers such as 1,234 are ambiguous."""
    client_ids: ClientIds | None = field(default=None, metadata=ADDED_LATER)
    """Whether `file` gives the data's client names, or positions from 0. By default, names are tried first."""

    def build_unmodified_process(self, world: EnvironmentInfo) -> AvailabilityTraceProcess:
        """Read the availability trace and build its process. Raise ScenarioError with the line of each invalid row."""
        path = resolve_path(self.file, world.folder)
        if fedscale.is_pickled(path):
            owners, start, end, lengths = fedscale.read_availability_windows(path, world, self.client_ids)
            ids = np.unique(owners)
            return self._build_process(
                world, 0.0, lengths[ids] if self.length_s is None else self.length_s, owners, start, end
            )
        scope, _ = get_file_scope(world)
        table = read_client_table(path, ("start_s", "end_s"), scope, self.client_ids, self.decimal)
        clients, start, end = table.columns["client"], table.columns["start_s"], table.columns["end_s"]
        skipped = min(self.offset_s, float(start.min()))
        begin = skipped if skipped > end.max() - skipped else 0.0
        length = float(end.max()) - begin if self.length_s is None else self.length_s
        problems = [
            *table.build_invalid_row_errors(
                start < 0, "start_s", lambda row: f"must be at least 0, got {start[row]:g}"
            ),
            *table.build_invalid_row_errors(
                end <= start, "end_s", lambda row: f"must come after start_s ({start[row]:g}), got {end[row]:g}"
            ),
        ]
        if self.cycle:
            problems += table.build_invalid_row_errors(
                end - begin > length,
                "end_s",
                lambda row: f"must not exceed length_s ({length:g}), got {end[row] - begin:g}",
            )
        table.raise_if_rows_invalid(problems)
        owners = clients.astype(np.int64)
        if isinstance(world, NamedGroupEnvironment):
            owners = world.renumber(owners)
        own = owners != UNKNOWN
        if not own.any():
            raise ScenarioError(f"{path}: lists none of the group's clients; name or number them as in the whole run")
        return self._build_process(world, begin, length, owners[own], start[own], end[own])

    def _build_process(
        self, world: EnvironmentInfo, begin: float, length: float | Vector, owners: Ids, start: Vector, end: Vector
    ) -> AvailabilityTraceProcess:
        owners, start, end = merge_availability_windows(owners, start, end)
        ids, first = np.unique(owners, return_index=True)
        bounds = np.append(first, len(owners)).astype(np.int64)
        clock = self.round_s, self.offset_s, begin, length, self.cycle
        return AvailabilityTraceProcess(world.num_clients, *clock, ids, bounds, start, end)

    def find_problems_in(self, world: EnvironmentInfo) -> Iterator[tuple[str, str]]:
        """Yield (key, error message) for each error in the availability trace file."""
        try:
            self.build_unmodified_process(world)
        except ScenarioError as error:
            yield from (("file", line) for line in str(error).splitlines())

    def explain_no_participants(self, world: EnvironmentInfo, rounds: int) -> str | None:
        """Return a reason if the trace has no available client in the first `rounds` rounds, and None otherwise."""
        process = self.build_unmodified_process(world)
        last_round_s = self.offset_s + (rounds - 1) * self.round_s
        if rounds > _MAX_CHECKED_ROUNDS:
            return None
        if not isinstance(process.length_s, float):  # Each client has its own cycle.
            if any(process.cohort(round).size for round in range(1, rounds + 1)):
                return None
            return f"none of the {rounds:,} rounds starts inside an availability window; change offset_s or round_s"
        times = process.compute_round_times(np.arange(1, rounds + 1))
        # A client is available at t if more windows have started than ended.
        started = np.searchsorted(np.sort(process.start_s), times, side="right")
        ended = np.searchsorted(np.sort(process.end_s), times, side="right")
        if (started > ended).any():
            return None
        first_start, end = process.start_s.min(), process.end_s.max()
        if first_start > last_round_s:
            text = f"the first window starts at {first_start:.15g} s, after the last round at {last_round_s:.15g} s"
            return f"{text}: use offset_s"
        if not self.cycle and self.offset_s >= end:
            text = f"the last window ends at {end:.15g} s, before round 1 at {self.offset_s:.15g} s"
            return f"{text}: lower offset_s, or give cycle: true"
        return f"none of the {rounds:,} rounds starts inside an availability window; change offset_s or round_s"


_MAX_CHECKED_ROUNDS = 1_000_000
"""Runs with more rounds than this skip the check that at least one client is ever available."""


def merge_availability_windows(clients: Ids, start: Vector, end: Vector) -> tuple[Ids, Vector, Vector]:
    """Sort availability windows by client and time, and merge a client's windows that touch or overlap.

    >>> clients, starts, ends = np.array([1, 0, 1]), np.array([5.0, 0.0, 2.0]), np.array([9.0, 1.0, 5.0])
    >>> [column.tolist() for column in merge_availability_windows(clients, starts, ends)]
    [[0, 1], [0.0, 2.0], [1.0, 9.0]]
    """
    order = np.lexsort((start, clients))
    clients, start, end = clients[order], start[order], end[order]
    rank = np.cumsum(np.concatenate([[0], np.diff(clients) != 0]))
    latest_end = _running_max_per_group(rank, end)
    opens = np.concatenate([[True], (np.diff(rank) != 0) | (start[1:] > latest_end[:-1])])
    firsts = np.flatnonzero(opens)
    last = np.append(firsts[1:], len(clients)) - 1
    return clients[firsts], start[firsts], latest_end[last]


def _running_max_per_group(group: Ids, values: Vector) -> Vector:
    """Return the cumulative maximum of `values`, computed separately for each group.

    `group` holds the group ID of each value, and must be sorted.
    """
    # This is used to merge each client's overlapping availability windows. It works on the integer ranks of the values,
    # so that no floating-point precision is lost.
    sorted_values, rank = np.unique(values, return_inverse=True)
    lifted = np.maximum.accumulate(group * len(sorted_values) + rank)
    return np.asarray(sorted_values[lifted - group * len(sorted_values)], dtype=np.float64)
