"""The section `groups`: named groups of clients, with their own availability, speeds and local steps.

Their availability is `participation: {kind: groups}` in another spelling.
"""

from __future__ import annotations

import logging
import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field, fields, replace
from typing import Annotated, Any

import numpy as np
from annotated_types import Ge

from fedsim.core import EnvironmentInfo, ScenarioError
from fedsim.core.local_training import GroupLengths, LocalTrainingConfig
from fedsim.core.rng import derive_rng_key
from fedsim.participation.clock import VirtualClock
from fedsim.participation.config import Participation
from fedsim.participation.devices import Devices
from fedsim.participation.membership import (
    GroupMembers,
    Membership,
    NamedGroupEnvironment,
    assign_clients,
    check_group_keys,
    check_group_members,
    compute_boundaries,
    find_listed_clients,
)
from fedsim.participation.processes import AnyParticipation
from fedsim.participation.processes.groups import ClientGroup, Groups
from fedsim.participation.speeds import Speeds, resolve_speeds

log = logging.getLogger(__name__)

Key = tuple[str, ...]
_NAME = re.compile(r"\w([\w -]{0,58}\w)?")


@dataclass(frozen=True, kw_only=True)
class GroupDevices:
    """A group's speeds: each a number, a list with one entry per member, or a distribution. Null keeps `devices`."""

    steps_per_s: Speeds | None = None
    """The compute speed, in local steps per second."""
    up_bytes_per_s: Speeds | None = None
    """The upload bandwidth, in bytes per second."""
    down_bytes_per_s: Speeds | None = None
    """The download bandwidth, in bytes per second."""


@dataclass(frozen=True, kw_only=True)
class GroupTraining:
    """The length of a group's local training. Either key replaces both `client.local_steps` and `local_epochs`."""

    local_steps: Annotated[int, Ge(1)] | None = None
    """SGD steps per round."""
    local_epochs: Annotated[int, Ge(1)] | None = None
    """Passes over the client's examples per round."""

    def find_problems(self) -> Iterator[tuple[str, str]]:
        """Yield (key, message) if both keys are set."""
        if self.local_steps is not None and self.local_epochs is not None:
            yield "local_epochs", "give local_steps or local_epochs, not both"


@dataclass(frozen=True, kw_only=True)
class NamedGroup(GroupMembers):
    """A named group of clients. What it does not set comes from the top level of the scenario.

    Groups without a list `clients` get the unlisted clients in order, so the first group has the lowest IDs.
    """

    participation: AnyParticipation | None = None
    """The group's own availability. Its lists number the members from 0, and its files refer to the clients of the
    whole run. With null, the top-level `participation` applies. Its `modulate` and `select` apply to all groups."""
    devices: GroupDevices | None = None
    """The group's own speeds."""
    client: GroupTraining | None = None
    """The group's own number of local steps or epochs."""

    @property
    def speeds(self) -> dict[str, Speeds]:
        """The speeds that the group sets, by key."""
        return {key: value for key, value in vars(self.devices or GroupDevices()).items() if value is not None}

    @property
    def length(self) -> tuple[int | None, int | None]:
        """The group's local epochs and steps. Both are None if it sets neither."""
        return (None, None) if self.client is None else (self.client.local_epochs, self.client.local_steps)


GroupsByName = Mapping[str, NamedGroup]


@dataclass(frozen=True, kw_only=True)
class NamedGroups(Groups):
    """The `kind: groups` that named groups stand for. Its errors name the keys that the user wrote."""

    names: tuple[str, ...] = field(default=(), metadata={"internal": True})

    @property
    def _environment_class(self) -> type[NamedGroupEnvironment]:
        return NamedGroupEnvironment

    def locate(self, path: Key) -> Key:
        """Translate the key of a scenario with this `participation` to that of the scenario with named groups."""
        match path:
            case ("participation", "groups", index, "process", *rest):
                is_own = not self.groups[int(index)].spans_all_clients
                return (*(("groups", self.names[int(index)]) if is_own else ()), "participation", *rest)
            case ("participation", "groups", index, *rest):
                return ("groups", self.names[int(index)], *rest)
            case ("participation", "groups" | "kind"):
                return ("groups",)
        return path

    def raise_if_invalid(self, world: EnvironmentInfo) -> None:
        problems = (*self.find_problems(), *self.find_problems_in(world))
        _raise_any((self.locate(("participation", *key.split("."))), text) for key, text in problems)

    def find_problems(self) -> Iterator[tuple[str, str]]:
        return check_group_keys(self.groups)


def combine_participation(top: Participation, groups: GroupsByName | None) -> Participation:
    """Return the availability of all clients. It is `top` itself if no group changes it."""
    if not groups or not any(g.participation or g.joins_at > 1 or g.leaves_at for g in groups.values()):
        return top
    common = replace(top, modulate=None, select=None)
    parts = tuple(
        ClientGroup(
            process=group.participation or common,
            spans_all_clients=group.participation is None,
            **{key.name: getattr(group, key.name) for key in fields(GroupMembers)},
        )
        for group in groups.values()
    )
    return NamedGroups(groups=parts, names=tuple(groups), modulate=top.modulate, select=top.select)


def combine_devices(top: Devices | None, groups: GroupsByName | None) -> Devices | None:
    """Return `top`, or the default devices if only a group has speeds."""
    return Devices() if top is None and any(group.speeds for group in (groups or {}).values()) else top


def apply_group_speeds(clock: VirtualClock, groups: GroupsByName, membership: Membership) -> VirtualClock:
    """Return the clock with the speeds that the groups set."""
    speeds: dict[str, Any] = {key: getattr(clock, key).copy() for group in groups.values() for key in group.speeds}
    for k, group in enumerate(groups.values()):
        for key, value in group.speeds.items():
            members = membership.get_members(k)
            seed = derive_rng_key(clock.seed, "devices.group", k)
            speeds[key][members] = resolve_speeds(value, seed, key, len(members))
    return replace(clock, **speeds)


def apply_group_lengths(
    work: LocalTrainingConfig, groups: GroupsByName | None, membership: Membership | None
) -> LocalTrainingConfig:
    """Return the settings of local training with the epochs and steps that the groups set."""
    lengths = tuple(group.length for group in (groups or {}).values())
    if membership is None or not any(map(any, lengths)):
        return work
    # Groups of one length draw their batches together. Each host gets the labels, so they are kept small.
    distinct = tuple(dict.fromkeys(lengths))
    labels = np.array([distinct.index(length) for length in lengths], np.min_scalar_type(len(distinct)))
    return replace(work, group_lengths=GroupLengths(labels[membership.labels], distinct))


def check_named_groups(groups: GroupsByName, world: EnvironmentInfo | None) -> Iterator[tuple[Key, str]]:
    """Yield (key, message) for invalid names, members and speeds. `world` is None if the clients are not known yet."""
    names = list(groups)
    listed = list(groups.values())
    for name in names:
        if not _NAME.fullmatch(name):
            yield ("groups", name), "a group's name may have up to 60 letters, digits, spaces, _ and -; rename it"
    problems = list(check_group_keys(listed))
    if world is not None and not problems:
        problems = list(check_group_members(listed, world)) or list(_check_speed_lists(listed, world))
    for key, message in problems:
        section, *inner = key.split(".")
        yield (section, names[int(inner[0])], *inner[1:]) if inner else (section,), message


def _check_speed_lists(groups: list[NamedGroup], world: EnvironmentInfo) -> Iterator[tuple[str, str]]:
    ends = compute_boundaries(groups, world.num_clients, world.client_names)
    for k, group in enumerate(groups):
        size = ends[k + 1] - ends[k]
        for key, value in group.speeds.items():
            if isinstance(value, tuple) and len(value) != size:
                yield f"groups.{k}.devices.{key}", f"the list has {len(value)} entries for the group's {size} clients"


def find_members(groups: GroupsByName, world: EnvironmentInfo) -> Membership:
    """Return who is in which group. Raise ScenarioError if the groups do not fit the clients."""
    _raise_any(check_named_groups(groups, world))
    for name, group in groups.items():
        if group.clients and (warning := find_listed_clients(group, world).confirm(f"groups.{name}.clients")):
            log.warning("groups.%s.clients: %s", name, warning)
    return assign_clients(list(groups.values()), world)


def _raise_any(problems: Iterator[tuple[Key, str]]) -> None:
    if lines := dict.fromkeys(f"{'.'.join(key)}: {message}" for key, message in problems):
        raise ScenarioError("\n".join(lines))
