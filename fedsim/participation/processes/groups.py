"""Groups of clients that have their own participation processes, and that may join late or leave early."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field
from functools import cached_property
from typing import Annotated, Literal

import numpy as np
from annotated_types import MinLen

from fedsim.core import EnvironmentInfo, ParticipationProcess
from fedsim.core.contracts import Ids, Vector
from fedsim.participation import periodicity
from fedsim.participation.config import Participation, build_nested_process_environment, prefix_error_keys_with_section
from fedsim.participation.membership import (
    GroupEnvironment,
    GroupMembers,
    Membership,
    assign_clients,
    check_group_keys,
    check_group_members,
    compute_boundaries,
)
from fedsim.participation.processes import AnyParticipation
from fedsim.participation.sampling_design import (
    SamplingDesign,
    get_design_of_part,
    restrict,
)


@dataclass(frozen=True, kw_only=True)
class ClientGroup(GroupMembers):
    """A group of clients with its own participation process, which can join the run late or leave it early.

    Groups without a list `clients` get the unlisted clients in order. A group's process numbers its clients from 0, so
    a list of probabilities or a schedule refers to the group's own clients.
    """

    process: AnyParticipation
    """The participation process of the clients in this group."""
    spans_all_clients: bool = field(default=False, repr=False, metadata={"internal": True})
    """Whether `process` is the scenario's own, which runs on all clients. The group then takes its members from it."""


@dataclass(frozen=True)
class ClientGroupsProcess:
    """Combines the participants of several groups of clients, each of which has its own participation process."""

    groups: tuple[ClientGroup, ...]
    parts: tuple[ParticipationProcess, ...]
    group_boundaries: tuple[int, ...]
    order: Ids | None = field(default=None, compare=False)

    @cached_property
    def membership(self) -> Membership:
        """Who is in which group."""
        return Membership(self.group_boundaries, self.order)

    @property
    def num_clients(self) -> int:
        """The total number of clients."""
        return self.group_boundaries[-1]

    @cached_property
    def sampling_design(self) -> SamplingDesign | None:
        """The designs of the groups, if all have one. Those that follow the scenario's own process share its draw."""
        designs = []
        sharing = []
        shared = None
        for k, (group, part) in enumerate(zip(self.groups, self.parts, strict=True)):
            design = get_design_of_part(part)
            if design is None:
                return None
            if group.spans_all_clients:
                shared = design
                sharing.append(self.membership.get_members(k))
            else:
                designs.append((self.membership.get_members(k), design))
        if shared is not None:
            members = np.concatenate(sharing)
            designs.append((members, restrict(shared, members)))
        return SamplingDesign.of_groups(designs)

    def cohort(self, round: int) -> Ids:
        """Return the IDs of a round's participants, from all client groups that have joined and not left."""
        cohorts = [np.zeros(0, np.int64)]
        everyone = None
        for k, (group, part) in enumerate(zip(self.groups, self.parts, strict=True)):
            if not group.is_active(round):
                continue
            if group.spans_all_clients:
                everyone = part.cohort(round) if everyone is None else everyone
                cohorts.append(everyone[self.membership.labels[everyone] == k])
            else:
                places = self.group_boundaries[k] + part.cohort(round)
                cohorts.append(places if self.order is None else self.order[places])
        cohort = np.concatenate(cohorts)
        return cohort if self.order is None else np.sort(cohort, kind="stable")

    @property
    def _are_all_groups_always_active(self) -> bool:
        return all(group.joins_at == 1 and group.leaves_at is None for group in self.groups)

    @property
    def period(self) -> int | None:
        """The number of rounds after which the participation probabilities of all client groups repeat.

        It is None if a group's period is unknown, or if a group joins late or leaves early.
        """
        periods = [periodicity.get_participation_period(part) for part in self.parts]
        return periodicity.compute_common_period(periods) if self._are_all_groups_always_active else None

    def expected(self, round: int) -> Vector | None:
        """Return each client's participation probability in one round, or None if it is unknown for a group."""
        return self._join([periodicity.get_round_probabilities(part, round) for part in self.parts])

    @property
    def probabilities(self) -> Vector | None:
        """Each client's participation probability. None if it is unknown, or if a group joins late or leaves."""
        return self._join([part.probabilities for part in self.parts]) if self._are_all_groups_always_active else None

    def _join(self, parts: list[Vector | None]) -> Vector | None:
        joined = np.empty(self.num_clients)
        for k, (group, part) in enumerate(zip(self.groups, parts, strict=True)):
            if part is None:
                return None
            members = slice(*self.group_boundaries[k : k + 2]) if self.order is None else self.membership.get_members(k)
            joined[members] = part[members] if group.spans_all_clients else part
        return joined


@dataclass(frozen=True, kw_only=True)
class Groups(Participation):
    """The clients are split into groups, each with its own participation process and times to join and leave.

    Each group gives its `share` of the clients, its `size` or its `clients`. One group may omit them, and then gets the
    remaining clients. Shares are converted to client IDs by rounding the cumulative share times the number of clients.
    The top-level section `groups` does the same with names, and also sets speeds and local steps.

    All groups count rounds from the start of the run, even if they join later.
    """

    kind: Literal["groups"] = "groups"
    groups: Annotated[tuple[ClientGroup, ...], MinLen(1)]
    """The groups of clients. The first group gets the lowest client IDs."""

    def build_unmodified_process(self, world: EnvironmentInfo) -> ClientGroupsProcess:
        """Build each group's participation process, and combine them into one process for all clients."""
        self.raise_if_invalid(world)
        membership = assign_clients(self.groups, world)
        parts = tuple(
            group.process.process(inner)
            for group, inner in zip(self.groups, self.build_environment_per_group(world), strict=True)
        )
        return ClientGroupsProcess(self.groups, parts, membership.boundaries, membership.order)

    def compute_client_id_boundaries(self, num_clients: int) -> tuple[int, ...]:
        """Return 0 and the groups' cumulative sizes. Unless a group lists its clients, these are their first IDs.

        >>> from fedsim.participation.processes.full import Full
        >>> config = Groups(groups=(ClientGroup(share=0.25, process=Full()), ClientGroup(process=Full())))
        >>> config.compute_client_id_boundaries(10)
        (0, 2, 10)
        """
        return compute_boundaries(self.groups, num_clients)

    def find_problems(self) -> Iterator[tuple[str, str]]:
        """Yield (key, error message) if the shares of the client groups do not add up to 1, or a group is invalid."""
        if not self.groups:
            yield "groups", "needs at least one group"
        if any(group.share for group in self.groups) and any(group.size for group in self.groups):
            yield "groups", "give shares or sizes, not both: use either `share` or `size` for all groups"
        yield from check_group_keys(self.groups)
        for k, group in enumerate(self.groups):
            yield from prefix_error_keys_with_section(f"groups.{k}.process", group.process.find_problems())

    def find_problems_in(self, world: EnvironmentInfo) -> Iterator[tuple[str, str]]:
        """Yield (key, error message) if the groups and their processes do not match the number of clients."""
        if any(True for _ in self.find_problems()):
            return
        if problems := list(check_group_members(self.groups, world)):
            yield from problems
            return
        for k, (group, inner) in enumerate(zip(self.groups, self.build_environment_per_group(world), strict=True)):
            yield from prefix_error_keys_with_section(
                f"groups.{k}.process", group.process.find_client_count_problems(inner)
            )

    def explain_no_participants(self, world: EnvironmentInfo, rounds: int) -> str | None:
        """Return a reason if no group ever has a participant, for example because all groups join too late."""
        if any(check_group_members(self.groups, world)):
            return None
        late = [group.joins_at for group in self.groups if group.joins_at > rounds]
        if len(late) == len(self.groups):
            return f"the first group joins in round {min(late)}, after the last round {rounds}: lower joins_at"
        pairs = zip(self.groups, self.build_environment_per_group(world), strict=True)
        reasons = [
            group.process.explain_no_participants(inner, rounds) for group, inner in pairs if group.joins_at <= rounds
        ]
        return None if None in reasons else reasons[0]

    @property
    def _environment_class(self) -> type[GroupEnvironment]:
        return GroupEnvironment

    def build_environment_per_group(self, world: EnvironmentInfo) -> list[EnvironmentInfo]:
        """Return the random seed and the subset of clients for each client group's own participation process."""
        membership = assign_clients(self.groups, world)
        return [
            world
            if group.spans_all_clients
            else self._environment_class.create(
                world, membership.get_members(k), build_nested_process_environment(world, k).seed
            )
            for k, group in enumerate(self.groups)
        ]
