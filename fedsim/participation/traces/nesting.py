"""What the traces inside a run's process say about its clients, also within groups, `all_of` and a selection."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from sys import maxsize

import numpy as np

from fedsim.core.client_names import UNKNOWN
from fedsim.core.contracts import Ids, ParticipationProcess, Vector
from fedsim.core.rng import Mask
from fedsim.participation.attackers import ProcessWithAttackers
from fedsim.participation.held_out_clients import ProcessWithoutHeldOutClients
from fedsim.participation.processes.all_of import CohortIntersectionProcess
from fedsim.participation.processes.groups import ClientGroupsProcess
from fedsim.participation.traces.replay import AvailabilityTraceProcess
from fedsim.participation.training_limits import ProcessWithTrainingLimits

_WRAPPED = ("inner", "process", "later")
"""The attributes under which fedsim's processes hold the one that they modify."""


@dataclass(frozen=True, eq=False)
class PlacedTrace:
    """A trace, the run's ID of each of its clients (UNKNOWN if it does not drive that one), and when it applies."""

    trace: AvailabilityTraceProcess
    ids: Ids
    rounds: range = range(1, maxsize)


def find_traces(process: ParticipationProcess) -> Iterator[PlacedTrace]:
    """Yield the traces inside a process."""
    if isinstance(process, AvailabilityTraceProcess):
        yield PlacedTrace(process, np.arange(process.num_clients))
    elif isinstance(process, CohortIntersectionProcess):
        for part in process.parts:
            yield from find_traces(part)
    elif isinstance(process, ClientGroupsProcess):
        for k, (group, part) in enumerate(zip(process.groups, process.parts, strict=True)):
            for one in find_traces(part):
                members = process.membership.get_members(k)
                if group.spans_all_clients:
                    ids = np.where(np.isin(one.ids, members), one.ids, UNKNOWN)
                else:
                    ids = np.where(one.ids == UNKNOWN, UNKNOWN, members[one.ids])
                rounds = range(max(one.rounds.start, group.joins_at), min(one.rounds.stop, group.leaves_at or maxsize))
                yield PlacedTrace(one.trace, ids, rounds)
    elif isinstance(process, ProcessWithAttackers):
        for one in find_traces(process.process):
            yield replace(one, ids=np.where(np.isin(one.ids, process.always_present), UNKNOWN, one.ids))
    elif (inner := _unwrap(process)) is not None:
        yield from find_traces(inner)


def _unwrap(process: ParticipationProcess) -> ParticipationProcess | None:
    # A plugin may do anything with a process that it holds.
    names = _WRAPPED if type(process).__module__.startswith("fedsim.") else ()
    return next((getattr(process, name) for name in names if hasattr(process, name)), None)


def find_next_slots(process: ParticipationProcess, round: int, slot: int) -> Vector:
    """Extend `AvailabilityTraceProcess.find_next_slots` to a whole process, for the clients that a round may use.

    A client without a trace is always online, whether or not its own process then draws it.
    """
    if isinstance(process, AvailabilityTraceProcess):
        return process.find_next_slots(slot)
    slots: Vector = np.full(process.num_clients, float(slot))
    if isinstance(process, CohortIntersectionProcess):
        slots = np.max([find_next_slots(part, round, slot) for part in process.parts], axis=0)
    elif isinstance(process, ClientGroupsProcess):
        slots[:] = np.inf
        for k, (group, part) in enumerate(zip(process.groups, process.parts, strict=True)):
            if group.is_active(round):
                members = process.membership.get_members(k)
                slots[members] = find_next_slots(part, round, slot)[members if group.spans_all_clients else slice(None)]
    elif (inner := _unwrap(process)) is not None:
        slots = find_next_slots(inner, round, slot)
    match process:
        case ProcessWithAttackers():
            slots[process.always_present] = slot
        case ProcessWithoutHeldOutClients():
            slots[process.held_out] = np.inf
        case ProcessWithTrainingLimits():
            slots[process.find_spent(round)] = np.inf
    return slots


def list_joining_rounds(process: ParticipationProcess) -> Iterator[int]:
    """Yield the round in which each group inside a process joins."""
    if isinstance(process, ClientGroupsProcess):
        yield from (group.joins_at for group in process.groups)
    if isinstance(process, ClientGroupsProcess | CohortIntersectionProcess):
        for part in process.parts:
            yield from list_joining_rounds(part)
    elif (inner := _unwrap(process)) is not None:
        yield from list_joining_rounds(inner)


def list_dropout_traces(process: ParticipationProcess) -> list[PlacedTrace]:
    """Return the traces whose devices can leave during a round."""
    return [one for one in find_traces(process) if one.trace.dropouts]


def find_dropouts(traces: Sequence[PlacedTrace], round: int, selected: Ids, needed_s: Vector | None) -> Mask:
    """Mark the `selected` clients that leave within `needed_s` seconds, or else within the round."""
    leaves = np.zeros(len(selected), bool)
    for one in traces:
        ids = one.ids[one.trace.clients]
        places = np.flatnonzero(np.isin(ids, selected))
        rows = selected.searchsorted(ids[places])
        needed = one.trace.round_s if needed_s is None else needed_s[rows]
        leaves[rows] |= one.trace.compute_seconds_left(round, places) < needed
    return leaves


def compute_time_online(process: ParticipationProcess) -> Vector | None:
    """Return each client's share of time online, or None without a trace.

    A client of a group without a trace has its probability. The share is NaN if it is unknown, as under two traces.
    """
    return _compute_shares(process) if any(find_traces(process)) else None


def choose_ranking(process: ParticipationProcess, probabilities: Vector | None) -> Vector | None:
    """Return the rates that sort the clients into tenths: their `probabilities`, or else their time online."""
    if probabilities is not None:
        return probabilities
    shares = compute_time_online(process)
    return None if shares is None or np.isnan(shares).any() else shares


def _compute_shares(process: ParticipationProcess) -> Vector:
    shares = np.full(process.num_clients, np.nan)
    if isinstance(process, AvailabilityTraceProcess):
        return process.compute_shares()
    if isinstance(process, ClientGroupsProcess):
        for k, (group, part) in enumerate(zip(process.groups, process.parts, strict=True)):
            members = process.membership.get_members(k)
            shares[members] = _compute_shares(part)[members if group.spans_all_clients else slice(None)]
    elif not any(find_traces(process)):
        shares[:] = np.nan if process.probabilities is None else process.probabilities
    elif isinstance(process, CohortIntersectionProcess):
        traced, *others = (part for part in process.parts if any(find_traces(part)))
        shares = shares if others else _compute_shares(traced)
    elif (inner := _unwrap(process)) is not None:
        shares = _compute_shares(inner)
    if isinstance(process, ProcessWithAttackers):
        shares[process.always_present] = 1
    return shares
