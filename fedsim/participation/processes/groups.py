"""Groups of clients that have their own participation processes, and that may join late or leave early."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from math import fsum
from typing import Annotated, Literal

import numpy as np
from annotated_types import Ge, Gt, Le, MinLen

from fedsim.core import Process, World
from fedsim.core.contracts import Ids, Vector
from fedsim.participation import rhythm
from fedsim.participation.config import Participation, build_part_world, prefix_problems
from fedsim.participation.processes import AnyParticipation


@dataclass(frozen=True, kw_only=True)
class Group:
    """One group of clients: its size, its process, and the rounds in which it exists.

    Groups get consecutive client ids in the order in which they are listed. A group's process numbers its clients from
    0, so a list of probabilities or a schedule refers to the group's own clients.
    """

    process: AnyParticipation
    """The process of the group's clients."""
    share: Annotated[float, Gt(0), Le(1)] | None = None
    """The fraction of all clients. Give `share` or `size`; one group may give neither and gets the rest."""
    size: Annotated[int, Ge(1)] | None = None
    """Number of clients."""
    joins_at: Annotated[int, Ge(1)] = 1
    """First round in which the group exists."""
    leaves_at: Annotated[int, Ge(1)] | None = None
    """The first round in which the group no longer exists; null means that it never leaves."""

    def exists(self, round: int) -> bool:
        """Return whether the group has joined and not left."""
        return self.joins_at <= round and (self.leaves_at is None or round < self.leaves_at)


@dataclass(frozen=True)
class GroupsProcess:
    """The union of the groups' cohorts; group k has the ids starts[k] .. starts[k + 1] - 1."""

    groups: tuple[Group, ...]
    parts: tuple[Process, ...]
    starts: tuple[int, ...]

    @property
    def num_clients(self) -> int:
        """The number of clients."""
        return self.starts[-1]

    def cohort(self, round: int) -> Ids:
        """Return the participants of all groups that exist in this round."""
        places = zip(self.groups, self.parts, self.starts[:-1], strict=True)
        found = [start + part.cohort(round) for group, part, start in places if group.exists(round)]
        # The list is empty before any group has joined.
        return np.concatenate([np.zeros(0, np.int64), *found])

    @property
    def _all_groups_are_permanent(self) -> bool:
        return all(group.joins_at == 1 and group.leaves_at is None for group in self.groups)

    @property
    def period(self) -> int | None:
        """The common period of all groups in rounds. None if one is unknown, or if a group joins late or leaves."""
        return (
            rhythm.compute_common_period([rhythm.get_period(part) for part in self.parts])
            if self._all_groups_are_permanent
            else None
        )

    def expected(self, round: int) -> Vector | None:
        """Return each client's probability in a round (N,), or None if a group's process does not provide it."""
        return _concatenate_if_known([rhythm.get_round_probabilities(part, round) for part in self.parts])

    @property
    def probabilities(self) -> Vector | None:
        """Each client's probability (N,). None if it is unknown for a group, or if a group joins late or leaves."""
        return (
            _concatenate_if_known([part.probabilities for part in self.parts])
            if self._all_groups_are_permanent
            else None
        )


def _concatenate_if_known(parts: list[Vector | None]) -> Vector | None:
    known = [part for part in parts if part is not None]
    return np.concatenate(known) if len(known) == len(parts) else None


@dataclass(frozen=True, kw_only=True)
class Groups(Participation):
    """The clients are split into groups, each with its own process and its own rounds of joining and leaving.

    Give the groups by share or by size; one group may give neither and gets the rest. With shares, the boundaries are
    at round(N * cumulative share). Rounds are counted from the start of the run for every group.
    """

    kind: Literal["groups"] = "groups"
    groups: Annotated[tuple[Group, ...], MinLen(1)]
    """The groups in the order of their clients' ids."""

    def bare(self, world: World) -> GroupsProcess:
        """Build the process."""
        self.check(world)
        starts = self.starts(world.num_clients)
        parts = tuple(group.process.process(inner) for group, inner in zip(self.groups, self.inner(world), strict=True))
        return GroupsProcess(self.groups, parts, starts)

    def starts(self, num_clients: int) -> tuple[int, ...]:
        """Return the first id of each group, and N.

        >>> from fedsim.participation.processes.full import Full
        >>> Groups(groups=(Group(share=0.25, process=Full()), Group(process=Full()))).starts(10)
        (0, 2, 10)
        """
        by_size = any(group.size is not None for group in self.groups)
        parts = [group.size if by_size else group.share for group in self.groups]
        given: list[float] = [part for part in parts if part is not None]
        rest = max((num_clients if by_size else 1.0) - fsum(given), 0.0)
        ends = np.cumsum([rest if part is None else part for part in parts])
        bounds = np.rint(ends if by_size else ends * num_clients).astype(int).tolist()
        return (0, *bounds)

    def problems(self) -> Iterator[tuple[str, str]]:
        """Yield (key, message) for groups that do not add up, and for what is wrong in their processes."""
        if not self.groups:
            yield "groups", "needs at least one group"
        open_groups = [k for k, group in enumerate(self.groups) if group.share is None and group.size is None]
        if len(open_groups) > 1:
            yield f"groups.{open_groups[1]}", "only one group may leave out share and size (it takes the rest)"
        shares = [group.share for group in self.groups if group.share is not None]
        if shares and any(group.size is not None for group in self.groups):
            yield "groups", "give shares or sizes, not both"
        total = fsum(shares)
        if shares and (total > 1 + 1e-9 or (not open_groups and total < 1 - 1e-9)):
            yield "groups", f"the shares add up to {total:g} instead of 1"
        for k, group in enumerate(self.groups):
            if group.leaves_at is not None and group.leaves_at <= group.joins_at:
                yield f"groups.{k}.leaves_at", f"must come after joins_at ({group.joins_at}), got {group.leaves_at}"
            yield from prefix_problems(f"groups.{k}.process", group.process.problems())

    def problems_in(self, world: World) -> Iterator[tuple[str, str]]:
        """Yield (key, message) if the sizes do not add up to N, a group is empty, or a process does not fit."""
        if any(True for _ in self.problems()):
            return
        starts = self.starts(world.num_clients)
        if starts[-1] != world.num_clients:
            yield "groups", f"the sizes add up to {starts[-1]}, but there are {world.num_clients} clients"
            return
        for k, group in enumerate(self.groups):
            if starts[k] == starts[k + 1]:
                yield (
                    f"groups.{k}",
                    f"this group gets none of the {world.num_clients} clients; change the shares or sizes",
                )
                continue
            yield from prefix_problems(f"groups.{k}.process", group.process.misfits(self.inner(world)[k]))

    def nobody_comes(self, world: World, rounds: int) -> str | None:
        """Return why all groups are empty: they join after the last round, or their processes are always empty."""
        late = [group.joins_at for group in self.groups if group.joins_at > rounds]
        if len(late) == len(self.groups):
            return f"the first group joins in round {min(late)}, after the last round {rounds}: lower joins_at"
        places = zip(self.groups, self.inner(world), strict=True)
        why = [group.process.nobody_comes(inner, rounds) for group, inner in places if group.joins_at <= rounds]
        return None if None in why else why[0]

    def inner(self, world: World) -> list[World]:
        """Return the `World` (seed and clients) in which each group's process is built."""
        starts = self.starts(world.num_clients)
        return [build_part_world(world, k, starts[k], starts[k + 1] - starts[k]) for k in range(len(self.groups))]
