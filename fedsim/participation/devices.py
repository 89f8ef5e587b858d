"""The `devices:` section of a scenario: the clients' device speeds, and how the server handles stragglers."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from math import ceil
from typing import Annotated, Literal

import numpy as np
from annotated_types import Ge, Gt, Le

from fedsim.core import EnvironmentInfo, ParticipationProcess, ScenarioError
from fedsim.core.client_names import ClientIds
from fedsim.core.config.explicit_keys import TracksExplicitKeys
from fedsim.core.config.input_files import InputPath, resolve_path
from fedsim.core.contracts import Vector
from fedsim.participation.client_selection import ClientSelection
from fedsim.participation.clock import VirtualClock
from fedsim.participation.config import Participation
from fedsim.participation.membership import assign_clients
from fedsim.participation.processes.groups import Groups
from fedsim.participation.processes.uniform import Uniform
from fedsim.participation.selector import Selector
from fedsim.participation.speeds import Speeds, check_speeds, resolve_speeds
from fedsim.tabular.numbers import DecimalMark

_SPEEDS = ("steps_per_s", "up_bytes_per_s", "down_bytes_per_s")


@dataclass(frozen=True, kw_only=True)
class Devices(TracksExplicitKeys):
    """The clients' compute speed and bandwidth, and how the server handles stragglers.

    Each client has three speeds: `steps_per_s`, `up_bytes_per_s` and `down_bytes_per_s`. Give each as a number, a list
    with one entry per client, or a distribution (`law`). Alternatively, read all three from one of these files:

    - A table with one row per client. It has a column `client` and one column for each speed.
    - FedScale's device file, `client_device_capacity`. Client i gets the speeds of the i-th device, unless the data's
      client names are among its keys.

    A client needs time to download, train and upload. If a strategy sends more data, more clients therefore miss the
    server's deadline.

    If a group has its own `uniform` or `select`, and the top level has no `select`, `invite` applies to that group
    separately. The server invites `invite` times the `size` of the group's sample, but at most all members, and keeps
    the fastest `size` replies. All other clients compete with each other. For example, with a top-level `uniform` of 10
    and a group of five hospitals that are always available, the server keeps 10 replies in all, including the
    hospitals'. If a round has no sample size, the server keeps at least one reply.

    With `late: partial`:

    - The virtual clock, drift corrections and DP-SGD's epsilon count the steps that a client actually took. A custom
      rule reads them from `cohort.steps`.
    - Clients that train while they are absent, as in FedPBC, transfer nothing. They take as many steps as fit into the
      whole deadline, which may be none.
    - `privacy.budget` plans with an upper bound on a client's steps: as many as would fit without any download or
      upload. With `jitter`, it plans with all configured steps.
    - A personalization phase with its own length, such as FedRep's `head_epochs`, is never shortened, so all of it must
      fit before the deadline.
    - In zeroth-order training, a client sets aside the time to upload the results of all configured steps, even if it
      takes fewer.
    - In gossip, only the training must fit before the deadline.
    """

    file: InputPath | None = None
    """Read the speeds from this file: a table (CSV, Excel or JSON Lines) or FedScale's device file. The path is
    relative to the scenario file."""
    batch_size: Annotated[int, Ge(1)] | None = None
    """The number of examples per local step. It is needed only with FedScale's device file, which gives the time per
    example."""
    steps_per_s: Speeds = 100.0
    """A client's compute speed, in local SGD steps per second."""
    up_bytes_per_s: Speeds = 1e6
    """A client's upload bandwidth, in bytes per second."""
    down_bytes_per_s: Speeds = 1e7
    """A client's download bandwidth, in bytes per second."""
    jitter: Annotated[float, Ge(0), Le(10)] = 0.0
    """How much a client's time varies randomly from round to round: the standard deviation of the logarithm of that
    time."""
    deadline_s: Annotated[float, Gt(0)] | None = None
    """The deadline of a round, in simulated seconds. The server drops later replies, and these clients count as
    absent."""
    invite: Annotated[float, Ge(1)] = 1.0
    """The over-selection factor: the server invites more clients than it needs and keeps the fastest replies. With
    `uniform` participation or `select`, it invites ceil(invite * size) clients and keeps `size` replies. Otherwise, it
    invites all n available clients and keeps floor(n / invite) replies. A group with its own `uniform` or `select`
    keeps its own `size`, unless the top level has `select`. A lot decides between replies that arrive together."""
    decimal: DecimalMark | None = None
    """The decimal separator in `file`. It is needed only if numbers such as 1,234 are ambiguous."""
    encoding: str | None = field(default=None, repr=False)
    """The text encoding of `file`, such as cp1252 or utf-16, if it is not UTF-8."""
    client_ids: ClientIds | None = None
    """Whether `file` gives the data's client names, or positions from 0. By default, names are tried first."""
    late: Literal["drop", "partial"] = "drop"
    """What happens to a client that is too slow for `deadline_s`. With `partial`, it takes the whole local steps that
    fit between its download and its upload, and is absent only if none fits."""

    @property
    def can_drop_clients(self) -> bool:
        """Whether a deadline or over-selection can discard replies, which lowers the participation probabilities."""
        return self.deadline_s is not None or self.invite > 1

    def count_invited_clients(self, size: int) -> int:
        """Return how many clients the server invites to get `size` replies. Over-selection invites extra clients."""
        return ceil(round(self.invite * size, 9))  # Round first, because 1.1 * 50 is 55.00000000000001

    def build_clock(self, world: EnvironmentInfo) -> VirtualClock:
        """Build the clock that simulates the clients' timing. Raise ScenarioError if the speeds are invalid."""
        problems = [*self.find_problems(), *self._check_speed_list_lengths(world)]
        if problems:
            raise ScenarioError("\n".join(f"devices.{key}: {message}" for key, message in problems))
        speeds = (
            self._read_speeds_file(world)
            if self.file is not None
            else [resolve_speeds(getattr(self, name), world.seed, name, world.num_clients) for name in _SPEEDS]
        )
        steps, up, down = speeds
        return VirtualClock(
            world.seed, steps, up, down, deadline_s=self.deadline_s, over_selection=self.invite, jitter=self.jitter
        )

    def find_problems(self) -> Iterator[tuple[str, str]]:
        """Yield (key, error message) for device options that are invalid regardless of the number of clients."""
        if self.late == "partial" and self.deadline_s is None:
            yield "late", "no client is late without a deadline; set `deadline_s`, or use `late: drop`"
        explicit = {name for name in _SPEEDS if self.was_key_set_by_user(name)}
        if len(explicit) == len(_SPEEDS):  # A stored scenario lists all three, at their defaults.
            explicit = set()
        for name in _SPEEDS:
            yield from ((f"{name}.{key}".rstrip("."), message) for key, message in check_speeds(getattr(self, name)))
            if self.file is not None and (name in explicit or getattr(self, name) != getattr(Devices, name)):
                yield name, "cannot be combined with `file`, which already gives this speed; remove one of them"

    def find_problems_in(self, world: EnvironmentInfo) -> Iterator[tuple[str, str]]:
        """Yield (key, error message) for speed lists of the wrong length, and for each error in the device file."""
        from fedsim.participation import fedscale

        yield from self._check_speed_list_lengths(world)
        pickled = self.file is not None and fedscale.is_pickled(resolve_path(self.file, world.folder))
        batch = self._check_fedscale_batch_size(pickled)
        if batch is not None:
            yield "batch_size", batch
        elif self.file is not None:
            try:
                self._read_speeds_file(world)
            except ScenarioError as error:
                yield from (("file", line) for line in str(error).splitlines())

    def _check_fedscale_batch_size(self, pickled: bool) -> str | None:
        """Return an error message if `devices.batch_size` is missing although speeds come from a FedScale device file.

        Setting it without such a file is an error too.
        """
        if pickled and self.batch_size is None:
            return "is required, because FedScale's file gives milliseconds per example"
        return "is for FedScale's device file only; remove it" if self.batch_size is not None and not pickled else None

    def _check_speed_list_lengths(self, world: EnvironmentInfo) -> Iterator[tuple[str, str]]:
        for name in _SPEEDS:
            value = getattr(self, name)
            if isinstance(value, (tuple, list)) and len(value) != world.num_clients:
                yield name, f"the list has {len(value)} entries, but there are {world.num_clients} clients"

    def _read_speeds_file(self, world: EnvironmentInfo) -> list[Vector]:
        from fedsim.participation import fedscale

        path = resolve_path(str(self.file), world.folder)
        if fedscale.is_pickled(path):
            if self.batch_size is None:
                raise ScenarioError(f"devices.batch_size: {self._check_fedscale_batch_size(True)}")
            return fedscale.read_speeds(path, world, self.batch_size, self.client_ids)
        from fedsim.participation.numeric_table import find_client_rows, read_client_table

        table = read_client_table(path, _SPEEDS, world, self.client_ids, self.decimal, self.encoding)
        problems = []
        for name in _SPEEDS:
            problems += table.build_invalid_row_errors(table.columns[name] <= 0, name, lambda row: "must be positive")
        order = find_client_rows(table, np.arange(world.num_clients), world, problems)
        return [table.columns[name][order] for name in _SPEEDS]


def build_process_and_clock(
    participation: Participation, devices: Devices | None, world: EnvironmentInfo
) -> tuple[ParticipationProcess, VirtualClock | None]:
    """Build the participation process and, if the scenario has device speeds, the clock that simulates timing.

    If the server invites extra clients to avoid waiting for stragglers, the returned process selects them too.
    """
    # A file of saved participants therefore lists all invited clients.
    if devices is None:
        return participation.process(world), None
    clock = devices.build_clock(world)
    participation, clock = invite_more(participation, devices, clock, world)
    return participation.process(world), clock


def invite_more(
    participation: Participation, devices: Devices, clock: VirtualClock, world: EnvironmentInfo
) -> tuple[Participation, VirtualClock]:
    """Enlarge the draws by `devices.invite`, and tell the clock how many replies to keep."""
    if devices.invite == 1:
        return participation, clock
    if (size := _get_size(participation)) is not None:
        invited = devices.count_invited_clients(size)
        if invited > world.num_clients:
            text = f"{devices.invite:g} x {size} = {invited} clients, but there are {world.num_clients}"
            raise ScenarioError(f"devices.invite: is too large: the server would invite {text}")
        participation = _set_size(participation, invited)
        clock = replace(clock, target_cohort_size=size)
    elif isinstance(participation, Groups):
        participation, clock = _invite_within_groups(participation, devices, clock, world)
    return participation, clock


def _invite_within_groups(
    participation: Groups, devices: Devices, clock: VirtualClock, world: EnvironmentInfo
) -> tuple[Groups, VirtualClock]:
    """Enlarge each draw of a fixed size, at most to all of its clients, and let the clock keep the written size."""
    participation.raise_if_invalid(world)
    labels = assign_clients(participation.groups, world).labels
    groups = list(participation.groups)
    for k, group in enumerate(groups):
        if (size := _get_size(group.process)) is None:
            continue
        if group.spans_all_clients:
            count = world.num_clients
            clock = replace(clock, target_cohort_size=size)
        else:
            count = int((labels == k).sum())
            clock = replace(clock, quotas=(*clock.quotas, (labels == k, size)))
        groups[k] = replace(group, process=_set_size(group.process, min(count, devices.count_invited_clients(size))))
    return replace(participation, groups=tuple(groups)), clock


def _get_size(participation: Participation) -> int | None:
    if isinstance(participation.select, Selector | ClientSelection):
        return participation.select.size
    return participation.size if isinstance(participation, Uniform) else None


def _set_size(participation: Participation, size: int) -> Participation:
    if isinstance(participation.select, Selector | ClientSelection):
        return replace(participation, select=replace(participation.select, size=size))
    assert isinstance(participation, Uniform)
    return replace(participation, size=size)
