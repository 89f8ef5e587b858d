"""Check that the sections of a scenario are compatible with an asynchronous (buffered) server."""

from __future__ import annotations

from typing import Any

from fedsim.core import EnvironmentInfo, LocalTrainingConfig, Rule, Strategy
from fedsim.core.strategy_traits import read_traits
from fedsim.data.traits import DataConfig
from fedsim.participation import Participation
from fedsim.participation.buffered.config import BufferedServer
from fedsim.participation.devices import Devices
from fedsim.participation.faults import Faults
from fedsim.scenario.checks.consistency import predict_environment, run_section_validation_method
from fedsim.scenario.checks.no_participants import explain_why_no_client_update_arrives
from fedsim.scenario.checks.triggers import ProblemIterator, register_check

BUFFERED_TRIGGER = "server.kind=buffered"
ALL_ROUNDS = 10**9
"""A round count that means "no limit". One asynchronous server step can span any number of participation rounds."""


@register_check(BUFFERED_TRIGGER)
def check_async_server_fits_client_count(data: DataConfig, server: BufferedServer, folder: str) -> ProblemIterator:
    """Check that an asynchronous server's settings need no more clients than exist.

    This covers the number of clients that train concurrently, and the client IDs in `server.arrivals`.
    """
    if data.num_clients is not None:
        yield from run_section_validation_method("server", server, EnvironmentInfo(0, data.num_clients, folder=folder))


@register_check(BUFFERED_TRIGGER)
def check_async_schedule_covers_all_rounds(server: BufferedServer, rounds: int) -> ProblemIterator:
    """Check that an asynchronous server's fixed schedule (`server.arrivals`) has a step for each round of the run."""
    if server.arrivals is not None and rounds > len(server.arrivals):
        yield ("rounds",), f"must not exceed the {len(server.arrivals)} server steps of server.arrivals, got {rounds}"


@register_check(BUFFERED_TRIGGER)
def check_async_faults(server: BufferedServer, faults: Faults | None) -> ProblemIterator:
    """Reject injected faults that lose every update."""
    if faults is None or not server.simulates_update_arrival_times:
        return
    for kind in ("crash", "message_loss"):
        if getattr(faults, kind) == 1:
            yield ("faults", kind), "every update is lost, so the server's buffer can never fill"


@register_check(BUFFERED_TRIGGER)
def check_async_update_buffer_can_fill(
    seed: int,
    data: DataConfig,
    server: BufferedServer,
    participation: Participation,
    devices: Devices | None,
    client: LocalTrainingConfig,
    folder: str,
    groups: Any,
) -> ProblemIterator:
    """Reject availability and deadlines under which an asynchronous server would never receive an update."""
    world = predict_environment(data, folder, (participation, devices, groups), seed)
    if not server.simulates_update_arrival_times or world is None:
        return
    if (
        explanation := explain_why_no_client_update_arrives(
            participation, devices, client.local_steps, world, ALL_ROUNDS, groups
        )
    ) is not None:
        section, reason = explanation
        yield ("server", "buffer"), f"the buffer can never fill, because of `{section}`: {reason}"


@register_check(BUFFERED_TRIGGER, for_each_strategy=True)
def check_strategy_supports_async(server: BufferedServer, strategy: Strategy) -> ProblemIterator:
    """Reject an asynchronous server with a strategy that needs per-round probabilities."""
    if not isinstance(strategy, Rule):
        return
    name = read_traits(strategy).name
    # Listed arrivals may repeat the participation process. This is checked when the run is assembled.
    if server.arrivals is None and strategy.needs_probabilities():
        text = f"{name} divides by each client's probability of being in a buffer, which is unknown"
        yield ("strategy", "probabilities"), f"{text}; give a list or `probabilities: estimated`"
    elif server.arrivals is None and (option := strategy.get_option_needing_independence()) is not None:
        text = f"{getattr(strategy, option)} assumes that clients participate independently, but arrivals do not"
        yield ("strategy", option), f"{text}; give `probabilities` as a list to use this option anyway"
