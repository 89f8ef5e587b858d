"""Decide which device of a log drives which client: by their names, or at random."""

from __future__ import annotations

from functools import lru_cache

import numpy as np

from fedsim.core import EnvironmentInfo, Problem, ScenarioError
from fedsim.core.client_names import UNKNOWN, ClientIds, ClientMatch, ClientNames
from fedsim.core.contracts import Ids, Vector
from fedsim.core.rng import create_generator
from fedsim.participation.membership import NamedGroupEnvironment, get_file_scope
from fedsim.participation.traces.log import DeviceLog
from fedsim.participation.traces.options import DAY_S
from fedsim.participation.traces.sessions import Sessions
from fedsim.tabular.skipped_rows import warn_about_reading

_REMEDY = "`assign: random` deals the devices to the clients"


def match_devices(
    log: DeviceLog, world: EnvironmentInfo, ids: ClientIds | None, *, starts_online: bool
) -> tuple[Sessions, Ids, Ids]:
    """Return sessions, the clients that have a device in them, and those devices."""
    scope, _ = get_file_scope(world)
    match = _match_names(log, scope.client_names, scope.num_clients, ids)
    owners = np.array(match.positions, np.int64)
    unknown = np.flatnonzero(owners == UNKNOWN)
    if len(unknown):
        first = unknown[log.lines[unknown].argmin()]
        example = f"{log.names[first][:40]} does not exist ({match.allowed.partition('; if the data')[0]})"
        if len(unknown) == len(owners):
            text = f"{example}, and no other device is a client; {_REMEDY}"
            raise ScenarioError([Problem(str(log.path), int(log.lines[first]), 1, "client", text)])
        counted = f"devices without data are left out: {len(unknown):,} of {len(owners):,}"
        warn_about_reading(log.path, f"{counted}; in line {log.lines[first]}, the client {example}; {_REMEDY}")
    warn_about_reading(log.path, match.warning)
    if isinstance(world, NamedGroupEnvironment):
        owners = np.where(owners == UNKNOWN, UNKNOWN, world.renumber(owners))
    listed = np.flatnonzero(owners != UNKNOWN)
    if not len(listed):
        raise ScenarioError(f"{log.path}: lists none of the group's clients; name or number them as in the whole run")
    clients, places = np.unique(owners[listed], return_index=True)
    if len(clients) == len(listed) and not starts_online:
        return log.sessions, clients, listed[places]
    # One client has several spellings, such as 7 and 07, or the unlisted clients need a session.
    everyone = np.arange(world.num_clients)
    always = np.setdiff1d(everyone, clients) if starts_online else everyone[:0]
    owners = owners[log.sessions.devices]
    is_own = owners != UNKNOWN
    sessions = Sessions.merge(
        world.num_clients,
        np.append(owners[is_own], always),
        np.append(log.sessions.start_s[is_own], np.full(len(always), -np.inf)),
        np.append(log.sessions.end_s[is_own], np.full(len(always), log.last_s)),
    )
    return sessions, everyone, everyone


@lru_cache(maxsize=4)
def _match_names(log: DeviceLog, names: ClientNames, count: int, ids: ClientIds | None) -> ClientMatch:
    return names.find(log.names, count, ids)


def deal_devices(lengths_s: Vector, world: EnvironmentInfo) -> tuple[Ids, Vector]:
    """Return each client's device, and the seconds by which it is ahead of it. Only copies are ahead.

    `lengths_s` has the seconds after which each device repeats.
    """
    generator = create_generator(world.seed, "participation.trace.assign")
    copies, places = np.divmod(generator.permutation(world.num_clients), len(lengths_s))
    devices = generator.permutation(len(lengths_s))[places]
    other_days = lengths_s[devices] // DAY_S - 1
    first_day = np.floor(generator.random(len(lengths_s))[devices] * other_days)
    # The copies of a device take different days, as long as there are any.
    days = 1 + (first_day + copies) % np.maximum(other_days, 1)
    shifts_s = np.where(other_days > 0, days * DAY_S, generator.random(world.num_clients) * lengths_s[devices])
    return devices, np.where(copies > 0, shifts_s, 0.0)
