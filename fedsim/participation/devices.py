"""The section `devices:`: the speeds of the clients' devices, and how the server handles stragglers."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from math import ceil
from typing import Annotated

import numpy as np
from annotated_types import Ge, Gt, Le

from fedsim.core import Process, ScenarioError, World
from fedsim.core.config.explicit_keys import TracksExplicitKeys
from fedsim.core.config.inputs import InputPath, place_of
from fedsim.core.config.plain import LATER
from fedsim.core.contracts import Vector
from fedsim.participation import fedscale
from fedsim.participation.clock import VirtualClock
from fedsim.participation.config import Participation
from fedsim.participation.processes.uniform import Uniform
from fedsim.participation.select import Select
from fedsim.participation.speeds import Speeds, check_speeds, resolve_speeds
from fedsim.participation.table import read_table, unknown_clients
from fedsim.tabular.numbers import DecimalMark

_SPEEDS = ("steps_per_s", "up_bytes_per_s", "down_bytes_per_s")


@dataclass(frozen=True, kw_only=True)
class Devices(TracksExplicitKeys):
    """The clients' compute speed and bandwidth, and how the server handles stragglers.

    Each speed is a number, a list with one entry per client, or a distribution (`law`). Alternatively, all three come
    from a file. The file is a table with the columns client, steps_per_s, up_bytes_per_s and down_bytes_per_s and one
    row per client, or FedScale's `client_device_capacity`, in which client i is the i-th device.

    A client's time covers its local steps, its download and its upload. With a deadline, a strategy that sends more
    vectors therefore loses more clients.
    """

    file: InputPath | None = None
    """A table (CSV, Excel or JSON Lines) or FedScale's file, relative to the scenario file; replaces the speeds."""
    batch_size: Annotated[int, Ge(1)] | None = None
    """The examples per local step. Only FedScale's file needs it, because that file gives the time per example."""
    steps_per_s: Speeds = 100.0
    """Local SGD steps per second."""
    up_bytes_per_s: Speeds = 1e6
    """Bandwidth from the client to the server."""
    down_bytes_per_s: Speeds = 1e7
    """Bandwidth from the server to the client."""
    jitter: Annotated[float, Ge(0), Le(10)] = 0.0
    """The standard deviation of the logarithm of a client's time, from round to round."""
    deadline_s: Annotated[float, Gt(0)] | None = None
    """Replies after this virtual time are dropped, and the client counts as absent from the round."""
    invite: Annotated[float, Ge(1)] = 1.0
    """Over-selection: `uniform`, and a process with `select`, invite ceil(invite * size) clients and keep the first
    `size` replies; with other processes the first floor(present / invite) replies are kept."""
    decimal: DecimalMark | None = field(default=None, metadata=LATER)
    """The decimal mark of the file. It is needed only if numbers such as 1,234 leave it open."""

    def invited(self, size: int) -> int:
        """Return how many clients the server invites to get `size` replies."""
        return ceil(round(self.invite * size, 9))  # Round first, because 1.1 * 50 is 55.00000000000001

    def clock(self, world: World) -> VirtualClock:
        """Return the virtual clock. Raise ScenarioError if the speeds do not fit the number of clients."""
        found = [*self.problems(), *self._check_lengths(world)]
        if found:
            raise ScenarioError("\n".join(f"devices.{key}: {message}" for key, message in found))
        speeds = (
            self._from_file(world)
            if self.file is not None
            else [resolve_speeds(getattr(self, name), world.seed, name, world.num_clients) for name in _SPEEDS]
        )
        steps, up, down = speeds
        return VirtualClock(
            world.seed, steps, up, down, deadline_s=self.deadline_s, invite=self.invite, jitter=self.jitter
        )

    def problems(self) -> Iterator[tuple[str, str]]:
        """Yield (key, message) for invalid options, apart from those that depend on the number of clients."""
        given = {name for name in _SPEEDS if self.was_set(name)}
        if len(given) == len(_SPEEDS):  # A stored scenario lists all three, at their defaults.
            given = set()
        for name in _SPEEDS:
            yield from ((f"{name}.{key}".rstrip("."), message) for key, message in check_speeds(getattr(self, name)))
            if self.file is not None and (name in given or getattr(self, name) != getattr(Devices, name)):
                yield name, "cannot be combined with `file`, which already gives this speed; remove one of them"

    def problems_in(self, world: World) -> Iterator[tuple[str, str]]:
        """Yield (key, message) for lists of the wrong length and for each problem in the file."""
        yield from self._check_lengths(world)
        pickled = self.file is not None and fedscale.is_pickled(place_of(self.file, world.folder))
        batch = self._check_batch_size(pickled)
        if batch is not None:
            yield "batch_size", batch
        elif self.file is not None:
            try:
                self._from_file(world)
            except ScenarioError as error:
                yield from (("file", line) for line in str(error).splitlines())

    def _check_batch_size(self, pickled: bool) -> str | None:
        """Return a message if `batch_size` is missing or has no effect."""
        if pickled and self.batch_size is None:
            return "is required, because FedScale's file gives milliseconds per example"
        return "is for FedScale's device file only" if self.batch_size is not None and not pickled else None

    def _check_lengths(self, world: World) -> Iterator[tuple[str, str]]:
        for name in _SPEEDS:
            value = getattr(self, name)
            if isinstance(value, (tuple, list)) and len(value) != world.num_clients:
                yield name, f"the list has {len(value)} entries, but there are {world.num_clients} clients"

    def _from_file(self, world: World) -> list[Vector]:
        path = place_of(str(self.file), world.folder)
        if fedscale.is_pickled(path):
            if self.batch_size is None:
                raise ScenarioError(f"devices.batch_size: {self._check_batch_size(True)}")
            return fedscale.read_speeds(path, world.num_clients, self.batch_size)
        table = read_table(path, ("client", *_SPEEDS), self.decimal)
        given = table.columns["client"]
        _, places = np.unique(given, return_index=True)
        twice = np.ones(len(table), bool)
        twice[places] = False
        problems = [
            *unknown_clients(table, world.num_clients),
            *table.report_rows(twice, "client", lambda row: f"{given[row]:g} is listed twice"),
        ]
        for name in _SPEEDS:
            problems += table.report_rows(table.columns[name] <= 0, name, lambda row: "must be positive")
        table.raise_problems(problems)
        absent = np.setdiff1d(np.arange(world.num_clients), given.astype(np.int64))
        if absent.size:
            raise ScenarioError(f"{table.path}: has no line for client {absent[0]} ({absent.size} clients are missing)")
        order = np.argsort(given)
        return [table.columns[name][order] for name in _SPEEDS]


def build_environment(
    participation: Participation, devices: Devices | None, world: World
) -> tuple[Process, VirtualClock | None]:
    """Return the process that invites clients, and the clock that decides whose reply counts (None without devices).

    Over-selection enlarges a `uniform` or selected cohort here, so a schedule lists the invited clients.
    """
    if devices is None:
        return participation.process(world), None
    clock = devices.clock(world)
    picked = participation.select if isinstance(participation.select, Select) else participation
    if devices.invite > 1 and isinstance(picked, Select | Uniform):
        larger = _over_selected(picked, devices, world)
        clock = replace(clock, size=picked.size)
        participation = replace(participation, select=larger) if isinstance(larger, Select) else larger
    return participation.process(world), clock


def _over_selected(picked: Select | Uniform, devices: Devices, world: World) -> Select | Uniform:
    """Return the client selection with its size enlarged by `invite`."""
    invited = devices.invited(picked.size)
    if invited > world.num_clients:
        text = f"{devices.invite:g} x {picked.size} = {invited} clients, but there are {world.num_clients}"
        raise ScenarioError(f"devices.invite: is too large: it invites {text}")
    return replace(picked, size=invited)
