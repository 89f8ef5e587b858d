"""The section `server:`: synchronous rounds, or an asynchronous server with a buffer."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Annotated, Literal

from annotated_types import Ge, Gt, MinLen

from fedsim.core import ScenarioError, World
from fedsim.core.config.inputs import InputPath, place_of
from fedsim.core.config.tagged import Tagged
from fedsim.participation.buffered.file import read_arrivals

Count = Annotated[int, Ge(0)]


@dataclass(frozen=True, kw_only=True)
class RoundServer:
    """A synchronous server: all participants of a round train from the current model, and the server waits for them."""

    kind: Literal["rounds"] = "rounds"


@dataclass(frozen=True, kw_only=True)
class BufferedServer:
    """An asynchronous server: clients train at their own speed, and the server steps whenever its buffer is full.

    `rounds` counts server steps. `devices` gives the clients' speeds, and `participation` their availability. See
    [the guide](how-to/asynchronous.md).
    """

    kind: Literal["buffered"] = "buffered"
    buffer: Annotated[int, Ge(1)] | None = None
    """The number of updates per server step. The default is 1. With `arrivals`, it is the size of the largest step."""
    concurrency: Annotated[int, Ge(1)] | None = None
    """The number of clients that train at the same time. The default is all clients."""
    max_staleness: Count | None = None
    """Drop an update if the server has taken more than this many steps since the client received its model."""
    round_s: Annotated[float, Gt(0)] = 1.0
    """The length of one round of the participation process, in virtual seconds."""
    refill: Literal["arrival", "step"] = "arrival"
    """When a new client starts in place of one that has sent its update: at once, or after the next server step."""
    arrivals: Annotated[tuple[tuple[tuple[Count, Count], ...], ...], MinLen(1)] | None = None
    """An explicit schedule: for each server step, the pairs [client, version]. The initial model is version 0."""
    file: InputPath | None = None
    """A schedule that `fedsim schedule` wrote, relative to the scenario file. It replaces the simulated schedule."""

    @property
    def is_simulated(self) -> bool:
        """Whether the schedule follows from the devices and the participation process, rather than being given."""
        return self.arrivals is None and self.file is None

    def problems(self) -> Iterator[tuple[str, str]]:
        """Yield (key, message) for a schedule that is impossible for any number of clients."""
        if self.arrivals is not None and self.file is not None:
            yield "file", "give either arrivals or a file"
        if self.is_simulated and self.refill == "step" and (self.buffer or 1) > (self.concurrency or float("inf")):
            yield "buffer", self._explain_small_concurrency(self.concurrency or 0)
        for step, pairs in enumerate(self.arrivals or ()):
            for place, (client, version) in enumerate(pairs):
                if version > step:
                    text = f"client {client} cannot arrive with version {version} in step {step + 1}"
                    yield f"arrivals.{step}.{place}", f"{text}, because the newest version is then {step}"
            if self.buffer is not None and len(pairs) > self.buffer:
                yield f"arrivals.{step}", f"lists {len(pairs)} updates, but the buffer holds {self.buffer}"
        if self.arrivals is not None and (largest := max(map(len, self.arrivals))) < (self.buffer or 1):
            text = f"a buffer of {self.buffer or 1} never fills, because no step of `arrivals` lists more than"
            yield "buffer", f"{text} {largest} updates"

    def problems_in(self, world: World) -> Iterator[tuple[str, str]]:
        """Yield (key, message) for options that do not fit the number of clients, and for an unusable file."""
        count = world.num_clients
        if self.is_simulated and (self.concurrency or 0) > count:
            yield "concurrency", f"must not exceed the number of clients ({count}), got {self.concurrency}"
        if self.is_simulated and self.refill == "step" and self.concurrency is None and (self.buffer or 1) > count:
            yield "buffer", self._explain_small_concurrency(count)
        for step, pairs in enumerate(self.arrivals or ()):
            for place, (client, _) in enumerate(pairs):
                if client >= count:
                    text = f"client {client} does not exist (clients are numbered 0 to {count - 1})"
                    yield f"arrivals.{step}.{place}", text
        if self.file is not None:
            try:
                read_arrivals(place_of(self.file, world.folder), count)
            except ScenarioError as error:
                yield "file", str(error)

    def _explain_small_concurrency(self, concurrency: int) -> str:
        return (
            f"a buffer of {self.buffer} can never fill, because only {concurrency} clients train between two steps; "
            "use a smaller buffer, a larger concurrency or `refill: arrival`"
        )


AnyServer = Annotated[RoundServer | BufferedServer, Tagged("kind")]
