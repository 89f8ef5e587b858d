"""The `server:` section of a scenario, which selects synchronous rounds or asynchronous training with a buffer."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Annotated, Literal

from annotated_types import Ge, Gt, MinLen

from fedsim.core import EnvironmentInfo, ScenarioError
from fedsim.core.config.input_files import InputPath, resolve_path
from fedsim.core.config.tagged_unions import TaggedConfigUnion
from fedsim.participation.buffered.arrival_schedule_file import read_arrival_schedule

NonNegativeInt = Annotated[int, Ge(0)]


@dataclass(frozen=True, kw_only=True)
class RoundServer:
    """A synchronous server: all participants of a round train from the current model, and the server waits for them."""

    kind: Literal["rounds"] = "rounds"
    examples: Annotated[int, Ge(1)] | None = None
    """The number of training examples that the server takes at random from the clients, for a rule that runs or trains
    the model itself. No client trains on them, under any strategy."""
    average_rounds: Annotated[int, Ge(1)] | None = None
    """Evaluate and return a running average of the server's models over about this many rounds. Clients still train
    from the latest model. Gossip keeps its own mean. See [the guide](how-to/average-model.md)."""


@dataclass(frozen=True, kw_only=True)
class BufferedServer:
    """An asynchronous server: clients train at their own speed, and the server steps whenever its buffer is full.

    `rounds` counts server steps. `devices` gives the clients' speeds, and `participation` their availability. See
    [the guide](how-to/asynchronous.md).
    """

    kind: Literal["buffered"] = "buffered"
    buffer: Annotated[int, Ge(1)] | None = None
    """The number of client updates that the server collects before it takes a step. The default is 1. If `arrivals` is
    given, the default is the largest number of updates in one of its steps."""
    concurrency: Annotated[int, Ge(1)] | None = None
    """The maximum number of clients that train at the same time. The default is all clients."""
    max_staleness: NonNegativeInt | None = None
    """Drop an update if the server has taken more than this many steps since the client received its model."""
    round_s: Annotated[float, Gt(0)] = 1.0
    """How often client availability is sampled again, in simulated seconds. This is the length of one round of the
    participation process."""
    refill: Literal["arrival", "step"] = "arrival"
    """When the server replaces a client that has sent its update: immediately (`arrival`), or after the next server
    step (`step`)."""
    arrivals: Annotated[tuple[tuple[tuple[NonNegativeInt, NonNegativeInt], ...], ...], MinLen(1)] | None = None
    """A fixed list of the updates that arrive. For each server step, list the pairs [client, model version that the
    client trained from]. The initial model is version 0."""
    file: InputPath | None = None
    """Replay the client arrivals in this file instead of simulating them. `fedsim schedule` writes such files. The path
    is relative to the scenario file."""
    examples: Annotated[int, Ge(1)] | None = None
    """The number of training examples that the server takes at random from the clients, for a rule that runs or trains
    the model itself. No client trains on them, under any strategy."""
    average_rounds: Annotated[int, Ge(1)] | None = None
    """Evaluate and return a running average of the server's models over about this many rounds. Clients still train
    from the latest model. Gossip keeps its own mean. See [the guide](how-to/average-model.md)."""

    @property
    def simulates_update_arrival_times(self) -> bool:
        """Whether the arrival times of client updates are simulated from device speeds and availability.

        Otherwise, the asynchronous server replays them from a list or a file.
        """
        return self.arrivals is None and self.file is None

    def find_problems(self) -> Iterator[tuple[str, str]]:
        """Yield (key, error message) for server options that are invalid regardless of the number of clients."""
        if self.arrivals is not None and self.file is not None:
            yield "file", "cannot be combined with `arrivals`; remove one of them"
        if (
            self.simulates_update_arrival_times
            and self.refill == "step"
            and (self.buffer or 1) > (self.concurrency or float("inf"))
        ):
            yield "buffer", self._explain_concurrency_below_buffer_size(self.concurrency or 0)
        for step, pairs in enumerate(self.arrivals or ()):
            for index, (client, version) in enumerate(pairs):
                if version > step:
                    text = f"client {client} cannot arrive with model version {version} in step {step + 1}"
                    yield f"arrivals.{step}.{index}", f"{text}, because the newest model version is then {step}"
            if self.buffer is not None and len(pairs) > self.buffer:
                yield f"arrivals.{step}", f"lists {len(pairs)} updates, but `buffer` is only {self.buffer}"
        if self.arrivals is not None and (largest := max(map(len, self.arrivals))) < (self.buffer or 1):
            text = f"a buffer of {self.buffer or 1} never fills, because no step of `arrivals` lists more than"
            yield "buffer", f"{text} {largest} updates"

    def find_problems_in(self, world: EnvironmentInfo) -> Iterator[tuple[str, str]]:
        """Yield (key, error message) for server options that conflict with the client count, and for invalid files."""
        num_clients = world.num_clients
        if self.simulates_update_arrival_times and (self.concurrency or 0) > num_clients:
            yield "concurrency", f"must not exceed the number of clients ({num_clients}), got {self.concurrency}"
        if (
            self.simulates_update_arrival_times
            and self.refill == "step"
            and self.concurrency is None
            and (self.buffer or 1) > num_clients
        ):
            yield "buffer", self._explain_concurrency_below_buffer_size(num_clients)
        for step, pairs in enumerate(self.arrivals or ()):
            for index, (client, _) in enumerate(pairs):
                if client >= num_clients:
                    text = f"client {client} does not exist (clients are numbered 0 to {num_clients - 1})"
                    yield f"arrivals.{step}.{index}", text
        if self.file is not None:
            try:
                read_arrival_schedule(resolve_path(self.file, world.folder), num_clients)
            except ScenarioError as error:
                yield "file", str(error)

    def _explain_concurrency_below_buffer_size(self, concurrency: int) -> str:
        return (
            f"a buffer of {self.buffer} can never fill, because only {concurrency} clients train between two steps; "
            "use a smaller buffer, a larger concurrency or `refill: arrival`"
        )


AnyServer = Annotated[RoundServer | BufferedServer, TaggedConfigUnion("kind")]
