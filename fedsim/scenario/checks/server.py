"""Check that the other sections are compatible with a buffered (asynchronous) server."""

from __future__ import annotations

from typing import Any

from fedsim.core import Rule, World
from fedsim.models.lora import find_lora
from fedsim.scenario.checks.absence import explain_absence
from fedsim.scenario.checks.consistency import ask_config
from fedsim.scenario.checks.triggers import Found, about

BUFFERED = "server.kind=buffered"
ALL_ROUNDS = 10**9
"""Stands for all rounds of a participation process, because a server step can last any number of them."""


@about(BUFFERED)
def check_server_fits_population(data: Any, server: Any, folder: str) -> Found:
    """Check the concurrency, the listed clients and the schedule file against the number of clients."""
    if data.num_clients is not None:
        yield from ask_config("server", server, World(0, data.num_clients, folder=folder))


@about(BUFFERED)
def check_arrivals_cover_rounds(server: Any, rounds: int) -> Found:
    """Check that an explicit schedule lists every server step."""
    if server.arrivals is not None and rounds > len(server.arrivals):
        yield ("rounds",), f"must not exceed the {len(server.arrivals)} server steps of server.arrivals, got {rounds}"


@about(BUFFERED)
def check_updates_can_arrive(server: Any, devices: Any, faults: Any) -> Found:
    """Reject over-selection, and faults that lose every update."""
    if devices is not None and devices.invite > 1:
        yield (
            ("devices", "invite"),
            "over-selection does not apply to a buffered server; set server.concurrency instead",
        )
    for kind in ("crash", "message_loss") if faults is not None and server.is_simulated else ():
        if getattr(faults, kind) == 1:
            yield ("faults", kind), "every update is lost, so the server's buffer can never fill"


@about(BUFFERED)
def check_some_client_delivers(
    seed: int, data: Any, server: Any, participation: Any, devices: Any, client: Any, folder: str
) -> Found:
    """Reject availability and deadlines under which no update ever arrives."""
    if not server.is_simulated or data.num_clients is None:
        return
    world = World(seed, data.num_clients, folder=folder)
    if (found := explain_absence(participation, devices, client.local_steps, world, ALL_ROUNDS)) is not None:
        section, why = found
        yield ("server", "buffer"), f"the buffer can never fill, because of `{section}`: {why}"


@about(BUFFERED)
def check_lora_method_is_buffered(server: Any, model: Any) -> Found:
    """Reject LoRA methods that are exact only if all clients of a step start from the same factors."""
    lora = find_lora(model)
    if lora is not None and (lora.moves_base or lora.variant.paused(1) != lora.variant.paused(2)):
        text = (
            "needs all updates of a step to start from the same model; use `server: {kind: rounds}` or another method"
        )
        yield ("model", "lora", "method"), f"{lora.method} {text}"


@about(BUFFERED, each=True)
def check_strategy_is_buffered(server: Any, strategy: Any) -> Found:
    """Reject strategies that need synchronous rounds, and options that need the probabilities of a round."""
    remedy = "use `server: {kind: rounds}` or another strategy"
    name = strategy.name
    if not isinstance(strategy, Rule):
        yield ("strategy", "name"), f"{name} is not an aggregation rule with one server model; {remedy}"
        return
    if strategy.keeps_models:
        yield ("strategy", "name"), f"{name} sends its model to the clients between rounds; {remedy}"
    correction = strategy.corrected_by()
    if correction is not None and correction.everybody is not None:
        yield (
            ("strategy", "name"),
            f"{name} with this correction needs synchronous rounds: {correction.everybody}; {remedy}",
        )
    if getattr(strategy, "dp_delta", None) is not None:
        text = "the accountant needs a known sampling distribution, which a buffer does not have; remove this key"
        yield ("strategy", "dp_delta"), text
    # Listed arrivals may repeat the participation process. This is checked when the run is assembled.
    if server.arrivals is None and strategy.needs_probabilities():
        text = f"{name} divides by each client's probability of being in a buffer, which is unknown"
        yield ("strategy", "probabilities"), f"{text}; give a list or `probabilities: estimated`"
    elif server.arrivals is None and (option := strategy.needs_coins()) is not None:
        text = f"{getattr(strategy, option)} assumes that clients participate independently, but arrivals do not"
        yield ("strategy", option), f"{text}; give `probabilities` as a list to use it as a heuristic"
