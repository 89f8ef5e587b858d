"""Asynchronous server schedules that are listed in `server.arrivals` or read from a file, and not simulated."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace

from fedsim.core import ScenarioError
from fedsim.participation.buffered.arrival_schedule import ServerStep, TrainingJob
from fedsim.participation.buffered.job_durations import JobSeconds


@dataclass(frozen=True, eq=False)
class RecordedAsyncSchedule:
    """A fixed list of the aggregation steps of an asynchronous server, which is replayed instead of simulated."""

    num_clients: int
    recorded_steps: tuple[ServerStep, ...]
    scenario_key: str  # The setting that supplied the list, for error messages.

    def steps(self) -> Iterator[ServerStep]:
        """Yield the aggregation steps of an asynchronous server from a fixed, recorded schedule.

        Raise ScenarioError if a step beyond the last one is requested.
        """
        yield from self.recorded_steps
        raise ScenarioError(
            f"rounds: must not exceed the {len(self.recorded_steps)} server steps of {self.scenario_key}"
        )

    def drop_stale_updates(self, max_staleness: int | None) -> RecordedAsyncSchedule:
        """Return a copy of the schedule in which updates older than `max_staleness` are dropped.

        The number and the times of the server steps do not change.
        """
        if max_staleness is None:
            return self

        def drop(step: ServerStep) -> ServerStep:
            oldest = step.number - 1 - max_staleness
            fresh = tuple(job for job in step.arrived if job.version >= oldest)
            stale = tuple(job for job in step.arrived if job.version < oldest)
            return replace(step, arrived=fresh, dropped=step.dropped + stale)

        return replace(self, recorded_steps=tuple(map(drop, self.recorded_steps)))


def build_schedule_from_arrival_list(
    arrivals: Sequence[Sequence[tuple[int, int]]], num_clients: int, durations: JobSeconds
) -> RecordedAsyncSchedule:
    """Build an asynchronous server's schedule from the (client, model version) pairs in `server.arrivals`.

    A pair says that the client trains from that version of the global model, starting as soon as the version exists.
    The server takes each step as soon as all clients listed for that step are done.

    Parameters
    ----------
    arrivals : for each step, the pairs (client, version).
    durations : a job's seconds from dispatch to arrival.

    >>> arrivals = [[(0, 0)], [(1, 0)], [(0, 1)]]
    >>> schedule = build_schedule_from_arrival_list(arrivals, 2, lambda client, *_: [1.0, 2.5][client])
    >>> [(step.time_s, step.cohort.staleness.tolist()) for step in schedule.recorded_steps]
    [(1.0, [0]), (2.5, [1]), (2.5, [1])]
    """
    times = [0.0]
    repeats = Counter[tuple[int, int]]()
    number = 0
    dispatched: list[list[TrainingJob]] = [[] for _ in arrivals]
    arrived: list[list[TrainingJob]] = [[] for _ in arrivals]
    has_uploaded: set[int] = set()
    for step, pairs in enumerate(arrivals):
        times.append(times[-1])
        for client, version in pairs:
            times[-1] = max(times[-1], times[version] + durations(client, version, client not in has_uploaded))
            has_uploaded.add(client)
        for client, version in pairs:
            job = TrainingJob(number, client, version, repeats[client, version], times[version], times[-1])
            repeats[client, version] += 1
            number += 1
            dispatched[version].append(job)
            arrived[step].append(job)
    steps = (ServerStep(k + 1, times[k + 1], tuple(dispatched[k]), tuple(arrived[k])) for k in range(len(arrivals)))
    return RecordedAsyncSchedule(num_clients, tuple(steps), "server.arrivals")
