"""Build the schedule on which client updates arrive at an asynchronous (buffered) server, and check it."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from itertools import islice

from fedsim.core import EnvironmentInfo, ParticipationProcess, ScenarioError
from fedsim.core.config.input_files import resolve_path
from fedsim.core.contracts import Ids
from fedsim.participation.buffered.arrival_schedule import UpdateArrivalSchedule
from fedsim.participation.buffered.arrival_schedule_file import read_arrival_schedule
from fedsim.participation.buffered.config import BufferedServer
from fedsim.participation.buffered.job_durations import JobDurations, predict_job_messages
from fedsim.participation.buffered.recorded_schedule import build_schedule_from_arrival_list
from fedsim.participation.buffered.simulated_schedule import SimulatedAsyncSchedule
from fedsim.participation.faults import Faults
from fedsim.participation.simulator import ParticipationSimulator

MAX_CHECKED_ARRIVALS = 20_000
"""The number of arrivals of a simulated schedule that are checked before training."""


def build_arrival_schedule(
    server: BufferedServer,
    environment: ParticipationSimulator,
    info: EnvironmentInfo,
    faults: Faults | None,
    limits: Ids | None = None,
) -> UpdateArrivalSchedule:
    """Return the schedule on which client updates arrive at an asynchronous server.

    The schedule is read from `server.file`, taken from `server.arrivals`, or simulated. `environment` supplies the
    clients' availability, their devices, their numbers of local steps and the message sizes.

    Raises
    ------
    ScenarioError : the scenario's `server` section does not fit the number of clients.
    """
    if problems := [f"server.{key}: {message}" for key, message in server.find_problems_in(info)]:
        raise ScenarioError("\n".join(problems))
    if server.file is not None:
        return read_arrival_schedule(resolve_path(server.file, info.folder), info.num_clients).drop_stale_updates(
            server.max_staleness
        )
    assert environment.clock is not None, "a buffered server always has a clock"
    durations = JobDurations(
        replace(environment.clock, jitter=0.0),
        environment.local_steps,
        environment.account,
        predict_job_messages(environment.account, 1),
    )
    if server.arrivals is not None:
        listed = build_schedule_from_arrival_list(server.arrivals, info.num_clients, durations)
        return listed.drop_stale_updates(server.max_staleness)
    shorten = None if environment.partial_work is None else partial(durations.shorten, environment.partial_work)
    return SimulatedAsyncSchedule(server, environment.process, environment.clock, durations, faults, limits, shorten)


def check_arrival_schedule(schedule: UpdateArrivalSchedule, rounds: int) -> None:
    """Raise ScenarioError if too few client updates will arrive for an asynchronous server to make `rounds` steps.

    The server makes one step each time its buffer of updates is full.
    """
    if isinstance(schedule, SimulatedAsyncSchedule):
        probabilities = schedule.process.probabilities
        if probabilities is not None and not probabilities.any():
            raise ScenarioError("server.buffer: the buffer can never fill, because no client is ever available")
        rounds = min(rounds, 1 + MAX_CHECKED_ARRIVALS // (schedule.server.buffer or 1))
    for _ in islice(schedule.steps(), rounds):
        continue


def is_arrival_schedule_synchronous(server: BufferedServer, process: ParticipationProcess) -> bool:
    """Return whether the schedule on which updates reach an asynchronous server is equivalent to synchronous training.

    The schedule is the scenario's `server.arrivals`. It is equivalent if no update is stale, and if server step t
    receives exactly the clients that the participation process `process` samples for round t.
    """
    return server.arrivals is not None and all(
        sorted(pairs) == [(client, version) for client in process.cohort(version + 1).tolist()]
        for version, pairs in enumerate(server.arrivals)
    )
