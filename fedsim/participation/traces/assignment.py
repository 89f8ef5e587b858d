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
from fedsim.participation.traces.options import DAY_S, WEEK_S
from fedsim.participation.traces.replay import AvailabilityTraceProcess
from fedsim.participation.traces.sessions import Sessions
from fedsim.tabular.skipped_rows import warn_about_reading

_REMEDY = "`assign: random` gives each client a device that is chosen at random"


def match_devices(
    log: DeviceLog, world: EnvironmentInfo, ids: ClientIds | None, *, starts_online: bool
) -> tuple[Sessions, Ids, Ids]:
    """Return sessions, the clients that have a device in them, and those devices."""
    scope, _ = get_file_scope(world)
    match = _match_names(log, scope.client_names, scope.num_clients, ids)
    owners = np.array(match.positions, np.int64)
    unknown = np.flatnonzero(owners < 0)
    if len(unknown):
        strangers = np.flatnonzero(owners == UNKNOWN)
        shown = strangers if len(strangers) else unknown
        first = shown[log.lines[shown].argmin()]
        example = f"{log.names[first][:40]} has no training row"
        if len(strangers):
            example = f"{log.names[first][:40]} does not exist ({match.allowed.partition('; if the data')[0]})"
        if len(unknown) == len(owners):
            text = f"{example}, and no other device is a client; {_REMEDY}"
            raise ScenarioError([Problem(str(log.path), int(log.lines[first]), 1, "client", text)])
        counted = f"devices without training data are left out: {len(unknown):,} of {len(owners):,}"
        where = f"in line {log.lines[first]}, " if log.lines[first] else ""
        # If every client is in the log, a random device would only separate its availability from its data.
        has_all_clients = np.isin(np.arange(scope.num_clients), owners).all()
        advice = "every client has its own device" if has_all_clients else _REMEDY
        owners[unknown] = UNKNOWN
        warn_about_reading(log.path, f"{counted}; {where}the client {example}; {advice}")
    warn_about_reading(log.path, match.confirm(log.path))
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


def choose_shift_unit(lengths_s: Vector) -> float:
    """Return a week if the log has at least three, and otherwise a day."""
    return WEEK_S if lengths_s.min() >= 3 * WEEK_S else DAY_S


def deal_devices(lengths_s: Vector, world: EnvironmentInfo) -> tuple[Ids, Vector]:
    """Return each client's device, and the seconds by which it is ahead of it. Only copies are ahead.

    `lengths_s` has the seconds after which each device repeats.
    """
    generator = create_generator(world.seed, "participation.trace.assign")
    copies, places = np.divmod(generator.permutation(world.num_clients), len(lengths_s))
    devices = generator.permutation(len(lengths_s))[places]
    unit_s = choose_shift_unit(lengths_s)
    choices = lengths_s[devices] // unit_s - 1
    first = np.floor(generator.random(len(lengths_s))[devices] * choices)
    # The copies of a device take different shifts, as long as there are any.
    units = 1 + (first + copies) % np.maximum(choices, 1)
    shifts_s = np.where(choices > 0, units * unit_s, generator.random(world.num_clients) * lengths_s[devices])
    return devices, np.where(copies > 0, shifts_s, 0.0)


def warn_about_copies(trace: AvailabilityTraceProcess) -> None:
    """Warn if copies of a device coincide, or move its weekdays."""
    if not trace.shifts_s.any():
        return
    remedy = f"use a longer log, or at most {trace.sessions.num_devices:,} clients"
    # Complex numbers sort much faster than rows.
    if repeated := len(trace.devices) - len(np.unique(trace.devices + 1j * trace.shifts_s)):
        fact = f"{repeated:,} of {trace.num_clients:,} clients come and go exactly as another does"
        warn_about_reading(trace.log.path, f"copies of a device coincide, so {fact}; {remedy}")
    if trace.shift_unit_s == DAY_S and _has_weekly_rhythm(trace):
        cause = "they are shifted by days, and a shift by weeks needs three whole weeks"
        warn_about_reading(trace.log.path, f"copies of the devices blur the log's weekly rhythm: {cause}; {remedy}")


def _has_weekly_rhythm(trace: AvailabilityTraceProcess) -> bool:
    """Return whether the time online differs between weekdays by a quarter, and by more than chance."""
    # A log of one week seldom reaches the end of its last day.
    days = min(int(trace.lengths_s.min() // DAY_S), 21)
    if days < 6:
        return False
    devices = np.arange(trace.sessions.num_devices)
    starts = np.repeat(trace.begin_s + DAY_S * np.arange(days)[:, None], len(devices), axis=1)
    seconds = trace.sessions.sum_seconds(devices, starts, starts + DAY_S)
    weekdays = np.arange(days) % 7
    means = np.bincount(weekdays, seconds.mean(axis=1)) / np.bincount(weekdays)
    effects = means[weekdays] - seconds.mean()
    residuals = seconds - seconds.mean(axis=0) - effects[:, None]
    between = len(devices) * (effects**2).sum() / (len(means) - 1)
    within = (residuals**2).sum() / max(1, seconds.size - len(devices) - len(means) + 1)
    # In this analysis of variance, chance gives a ratio of 4 in about one of a thousand large logs.
    return bool(means.min() < 0.75 * means.max() and between > 4 * within)
