"""Find the clients that a participation process will never choose again, however long the run is extended."""

from __future__ import annotations

import numpy as np

from fedsim.core.contracts import ParticipationProcess, Vector
from fedsim.participation.client_selection import ClientSamplingProcess
from fedsim.participation.modulations.config import TimeVaryingParticipation
from fedsim.participation.processes.all_of import CohortIntersectionProcess
from fedsim.participation.processes.groups import ClientGroupsProcess
from fedsim.participation.processes.schedule import CohortFileReplayProcess, CohortListReplayProcess
from fedsim.participation.processes.trace import AvailabilityTraceProcess
from fedsim.participation.selector import ProcessWithoutProbabilities, SelectedAhead
from fedsim.participation.training_limits import ProcessWithTrainingLimits


def find_last_rounds(process: ParticipationProcess) -> Vector:
    """Return for each client a round after which it is certainly absent, or infinity if none is known."""
    last: Vector = np.full(process.num_clients, np.inf)
    match process:
        case ClientGroupsProcess():
            for k, (group, part) in enumerate(zip(process.groups, process.parts, strict=True)):
                members = process.membership.get_members(k)
                own = find_last_rounds(part)[members if group.spans_all_clients else slice(None)]
                last[members] = np.minimum(own, (group.leaves_at or np.inf) - 1)
        case CohortIntersectionProcess():
            last = np.min([find_last_rounds(part) for part in process.parts], axis=0)
        case CohortListReplayProcess():
            last[~np.isin(np.arange(len(last)), np.concatenate(process.cohorts))] = 0
        case CohortFileReplayProcess():
            last[np.unpackbits(np.bitwise_or.reduce(process.saved.matrix), count=len(last)) == 0] = 0
        case AvailabilityTraceProcess():
            end_s = process.end_s[process.window_offsets[1:] - 1]
            last[:] = 0
            last[process.clients] = (
                np.inf if process.cycle else np.ceil((end_s - process.offset_s) / process.round_s) + 1
            )
        case ClientSamplingProcess() | TimeVaryingParticipation() | SelectedAhead() | ProcessWithoutProbabilities():
            last = find_last_rounds(process.inner)
        case ProcessWithTrainingLimits():
            last = find_last_rounds(process.process)
    return last
