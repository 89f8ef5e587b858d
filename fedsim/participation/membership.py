"""Which clients belong to which group: the keys that say so, and their result."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from math import fsum
from typing import Annotated

import numpy as np
from annotated_types import Ge, Gt, Le, MinLen

from fedsim.core import EnvironmentInfo
from fedsim.core.client_labels import ClientLabels, DataEnvironment
from fedsim.core.client_names import UNKNOWN, UNTRAINED, ClientIds, ClientMatch, ClientNames
from fedsim.core.contracts import Ids, Vector


@dataclass(frozen=True, kw_only=True)
class GroupMembers:
    """The keys that say who is in a group, and when."""

    share: Annotated[float, Gt(0), Le(1)] | None = None
    """The fraction of all clients that belong to this group. Give `share`, `size` or `clients`. One group may omit all
    three, and then gets the remaining clients."""
    size: Annotated[int, Ge(1)] | None = None
    """The number of clients in this group."""
    joins_at: Annotated[int, Ge(1)] = 1
    """The first round in which this group's clients can take part."""
    leaves_at: Annotated[int, Ge(1)] | None = None
    """The first round in which this group's clients no longer take part. With null, they never leave."""
    clients: Annotated[tuple[int | str, ...], MinLen(1)] | None = field(default=None, repr=False)
    """The group's clients, by their names in the data or by their positions from 0."""
    client_ids: ClientIds | None = field(default=None, repr=False)
    """Whether `clients` gives names or positions. By default, names are tried first."""

    def is_active(self, round: int) -> bool:
        """Return whether this group has joined the run in a round, and has not left yet."""
        return self.joins_at <= round and (self.leaves_at is None or round < self.leaves_at)


@dataclass(frozen=True, eq=False)
class Membership:
    """Group k has the clients `order[boundaries[k]:boundaries[k + 1]]`. An `order` of None is 0, 1, 2, ..."""

    boundaries: tuple[int, ...]
    order: Ids | None = None

    def get_members(self, group: int) -> Ids:
        """Return a group's clients, in the order in which its own lists refer to them."""
        first, end = self.boundaries[group : group + 2]
        return np.arange(first, end) if self.order is None else self.order[first:end]

    def count_members(self, clients: Ids) -> Ids:
        """Return how many of these ascending clients are in each group."""
        if self.order is None:
            return np.diff(clients.searchsorted(self.boundaries))
        return np.bincount(self.labels[clients], minlength=len(self.boundaries) - 1)

    def sum_by_group(self, values: Vector) -> Vector:
        """Add up one value per client within each group."""
        return np.add.reduceat(values if self.order is None else values[self.order], self.boundaries[:-1])

    @cached_property
    def labels(self) -> Ids:
        """The group of each client, (N,)."""
        sizes = np.diff(self.boundaries)
        labels = np.arange(len(sizes)).repeat(sizes)
        if self.order is not None:
            labels[self.order] = labels.copy()
        return labels


@dataclass(frozen=True, kw_only=True)
class GroupEnvironment(EnvironmentInfo):
    """A group's clients, numbered from 0. They are the `members` of the `outer` environment."""

    outer: EnvironmentInfo
    members: Ids = field(compare=False)

    @classmethod
    def create(cls, outer: EnvironmentInfo, members: Ids, seed: int) -> GroupEnvironment:
        """Return the environment of some of `outer`'s clients."""
        counts = outer.label_counts
        return cls(
            seed,
            len(members),
            None if counts is None else lambda: np.asarray(counts())[members],
            outer.folder,
            outer.input_hash,
            client_names=outer.client_names.select(members.tolist()),
            is_stored=outer.is_stored,
            outer=outer,
            members=members,
        )


class NamedGroupEnvironment(GroupEnvironment):
    """The environment of a named group, whose files refer to the clients of the whole run."""

    def renumber(self, clients: Ids) -> Ids:
        """Return the position in the group of each of the run's `clients`, or UNKNOWN."""
        positions = np.full(self.outer.num_clients, UNKNOWN)
        positions[self.members] = np.arange(self.num_clients)
        return positions[clients]


def get_file_scope(world: EnvironmentInfo) -> tuple[EnvironmentInfo, Ids]:
    """Return the environment that a file's labels refer to, and the positions of `world`'s clients in it."""
    if isinstance(world, NamedGroupEnvironment):
        return world.outer, world.members
    return world, np.arange(world.num_clients)


def compute_boundaries(
    groups: Sequence[GroupMembers], num_clients: int, names: ClientNames | None = None
) -> tuple[int, ...]:
    """Return 0 and the cumulative sizes of the groups. Cumulative shares are rounded, so that no client is lost.

    With `names`, the listed users without a training row do not count.

    >>> compute_boundaries([GroupMembers(size=2), GroupMembers(), GroupMembers(share=0.3)], 10)
    (0, 2, 7, 10)
    """
    counts = np.array([group.size or len(group.clients or ()) for group in groups], object)
    shares = np.array([group.share or 0.0 for group in groups])
    is_open = (counts == 0) & (shares == 0)
    if not counts.any():
        shares[is_open] = max(1.0 - fsum(shares), 0.0)
    if names is not None and names.users is not None:
        for k, group in enumerate(groups):
            counts[k] -= _find_listed(group, names, num_clients).positions.count(UNTRAINED)
    by_share = np.rint(np.cumsum(shares) * num_clients).astype(int).tolist()
    counts[is_open] = max(num_clients - counts.sum() - by_share[-1], 0)
    return (0, *(np.cumsum(counts) + by_share).tolist())


def find_listed_clients(group: GroupMembers, world: EnvironmentInfo) -> ClientMatch:
    """Find the clients that a group lists."""
    return _find_listed(group, world.client_names, world.num_clients)


def _find_listed(group: GroupMembers, names: ClientNames, count: int) -> ClientMatch:
    return names.find([str(label) for label in group.clients or ()], count, group.client_ids)


def assign_clients(groups: Sequence[GroupMembers], world: EnvironmentInfo) -> Membership:
    """Give valid groups the clients that they list, and deal the others out in order."""
    boundaries = compute_boundaries(groups, world.num_clients, world.client_names)
    if not any(group.clients for group in groups):
        return Membership(boundaries)
    order = np.full(world.num_clients, UNKNOWN)
    for group, first in zip(groups, boundaries, strict=False):
        if group.clients:
            members = [client for client in find_listed_clients(group, world).positions if client != UNTRAINED]
            order[first : first + len(members)] = members
    is_free = order == UNKNOWN
    order[is_free] = np.delete(np.arange(world.num_clients), order[~is_free])
    return Membership(boundaries, order)


def check_group_keys(groups: Sequence[GroupMembers]) -> Iterator[tuple[str, str]]:
    """Yield (key, message) for keys that conflict whatever the clients are."""
    has_open_group = False
    for k, group in enumerate(groups):
        given = [key for key in ("share", "size", "clients") if getattr(group, key) is not None]
        if len(given) > 1:
            yield f"groups.{k}.{given[1]}", f"cannot be combined with `{given[0]}`; set one of them to null"
        if not given and has_open_group:
            text = "only one group may omit both `share` and `size`; that group gets the remaining clients"
            yield f"groups.{k}", text
        has_open_group |= not given
        if group.leaves_at is not None and group.leaves_at <= group.joins_at:
            yield f"groups.{k}.leaves_at", f"must come after joins_at ({group.joins_at}), got {group.leaves_at}"
    total = fsum(group.share or 0.0 for group in groups)
    if total > 1 + 1e-9 or (0 < total < 1 - 1e-9 and all(group.share for group in groups)):
        yield "groups", f"the shares add up to {total:g} instead of 1"


def check_group_members(groups: Sequence[GroupMembers], world: EnvironmentInfo) -> Iterator[tuple[str, str]]:
    """Yield (key, message) unless each client is in one group, and each group has a client."""
    listed: set[int] = set()
    for k, group in enumerate(groups):
        if group.clients is None:
            continue
        match = find_listed_clients(group, world)
        for index, (label, client) in enumerate(zip(group.clients, match.positions, strict=True)):
            if client == UNKNOWN:
                yield f"groups.{k}.clients.{index}", f"{label} does not exist ({match.allowed})"
            elif client in listed and client != UNTRAINED:
                yield f"groups.{k}.clients.{index}", f"{label} is listed twice; a client belongs to one group"
            listed.add(client)
    ends = compute_boundaries(groups, world.num_clients, world.client_names)
    if ends[-1] != world.num_clients:
        remedy = "; add a group without a size for the others" if ends[-1] < world.num_clients else ""
        yield "groups", f"the sizes add up to {ends[-1]}, but there are {world.num_clients} clients{remedy}"
        return
    for k in np.flatnonzero(np.diff(ends) == 0).tolist():
        yield f"groups.{k}", f"this group gets none of the {world.num_clients} clients; change the shares or sizes"


def read_labels(world: EnvironmentInfo) -> ClientLabels | None:
    """Return the labels of an environment's clients, or None if they have none or it cannot see them."""
    if isinstance(world, GroupEnvironment):
        labels = read_labels(world.outer)
        return None if labels is None else labels.select(world.members)
    if isinstance(world, DataEnvironment):
        return world.read_labels()
    return None if world.label_counts is None else ClientLabels.of_classes(np.asarray(world.label_counts()))
