"""Find the clients that a participation process will never choose again, however long the run is extended."""

from __future__ import annotations

from dataclasses import replace
from functools import partial

import numpy as np

from fedsim.core.contracts import ParticipationProcess, Vector
from fedsim.core.rng import Mask
from fedsim.participation.attackers import ProcessWithAttackers
from fedsim.participation.client_selection import ClientSamplingProcess
from fedsim.participation.held_out_clients import ProcessWithoutHeldOutClients
from fedsim.participation.modulations.config import TimeVaryingParticipation
from fedsim.participation.processes.all_of import CohortIntersectionProcess
from fedsim.participation.processes.groups import ClientGroupsProcess
from fedsim.participation.processes.schedule import CohortFileReplayProcess, CohortListReplayProcess
from fedsim.participation.processes.trace import AvailabilityTraceProcess
from fedsim.participation.selector import ProcessWithoutProbabilities, SelectedAhead
from fedsim.participation.traces.nesting import find_traces
from fedsim.participation.training_limits import ProcessWithTrainingLimits


class Departures:
    """Tells who has left for good: by `leaves_at`, at the end of a trace, or with a spent privacy budget.

    With `rounds`, a trace that would repeat only after that round counts as one that ends. Only warnings may use this,
    because no result may depend on the length of the run.
    """

    def __init__(self, process: ParticipationProcess, rounds: int | None = None) -> None:
        self._find_last_rounds = partial(find_last_rounds, process, tight=True, rounds=rounds)
        self._last_rounds = self._find_last_rounds()
        self._follows_training = any(one.trace.timetable is not None for one in find_traces(process))
        self._budgets = process if isinstance(process, ProcessWithTrainingLimits) else None
        self.are_possible = self._budgets is not None or bool(np.isfinite(self._last_rounds).any())

    def find_departed(self, round: int) -> Mask:
        """Return the clients that are absent from this round on."""
        if self._follows_training and self.are_possible:
            self._last_rounds = self._find_last_rounds()
        departed = self._last_rounds < round
        return departed if self._budgets is None else departed | self._budgets.find_spent(round)


def find_last_rounds(process: ParticipationProcess, *, tight: bool = False, rounds: int | None = None) -> Vector:
    """Return for each client a round after which it is certainly absent, or infinity if none is known.

    Without `tight`, a trace gets a spare round, on which the mail in gossip's checkpoints depends.
    """
    find = partial(find_last_rounds, tight=tight, rounds=rounds)
    last: Vector = np.full(process.num_clients, np.inf)
    match process:
        case ClientGroupsProcess():
            for k, (group, part) in enumerate(zip(process.groups, process.parts, strict=True)):
                members = process.membership.get_members(k)
                own = find(part)[members if group.spans_all_clients else slice(None)]
                last[members] = np.minimum(own, (group.leaves_at or np.inf) - 1)
        case CohortIntersectionProcess():
            last = np.min([find(part) for part in process.parts], axis=0)
        case CohortListReplayProcess():
            last[~np.isin(np.arange(len(last)), np.concatenate(process.cohorts))] = 0
        case CohortFileReplayProcess():
            last[np.unpackbits(np.bitwise_or.reduce(process.saved.matrix), count=len(last)) == 0] = 0
        case AvailabilityTraceProcess():
            last[:] = 0
            last[process.clients] = _find_ends_of_trace(process, tight, rounds)
        case ClientSamplingProcess() | TimeVaryingParticipation() | SelectedAhead() | ProcessWithoutProbabilities():
            last = find(process.inner)
        case ProcessWithTrainingLimits() | ProcessWithoutHeldOutClients():
            last = find(process.process)
        case ProcessWithAttackers():
            last = find(process.process)
            last[process.always_present] = np.inf
    return last


def _find_ends_of_trace(trace: AvailabilityTraceProcess, tight: bool, rounds: int | None) -> Vector:
    if trace.timetable is not None:
        # No round starts earlier than at a fixed pace. The slots so far tighten that bound.
        bound = _find_ends_of_trace(replace(trace, timetable=None), tight, None)
        slots = trace.timetable.slots
        return np.where(bound <= slots[-1], slots.searchsorted(bound), bound) if tight and len(slots) else bound
    first_s = trace.compute_round_times(1)
    end_s = trace.sessions.find_ends(trace.devices, np.full(len(first_s), np.inf))
    last: Vector = np.ceil((end_s - first_s) / trace.round_s) + 1
    if tight:
        # The quotient can round either way, so the start times decide, as they do for a cohort.
        for _ in range(2):
            last -= first_s + (last - 1) * trace.round_s >= end_s
    again_s = trace.begin_s + trace.lengths_s
    if trace.cycle:
        unshifted_s = trace.begin_s + np.fmod(trace.offset_s - trace.begin_s, trace.lengths_s)
        reach_s = np.maximum(first_s, unshifted_s) + ((rounds or np.inf) - 1) * trace.round_s
        last[reach_s >= again_s] = np.inf
    else:
        # A copy goes back to earlier days until the trace ends.
        last = np.where(trace.shifts_s > 0, np.ceil((again_s - trace.offset_s) / trace.round_s) + 1, last)
    return np.where(np.isfinite(end_s), last, 0)
