"""Check the options that depend on the number of clients or on how they participate."""

from __future__ import annotations

from typing import Any

from fedsim.core import World
from fedsim.participation import Participation
from fedsim.participation.devices import Devices
from fedsim.participation.processes.uniform import Uniform
from fedsim.participation.redraw import is_independent_bernoulli
from fedsim.participation.select import Select
from fedsim.scenario.checks.consistency import ask_config
from fedsim.scenario.checks.triggers import Found, about


@about("strategy.probabilities", each=True)
def check_listed_probabilities_fit(data: Any, strategy: Any) -> Found:
    """Check that a list in `strategy.probabilities` has one entry per client."""
    listed = strategy.probabilities
    if isinstance(listed, tuple) and data.num_clients not in (None, len(listed)):
        yield (
            ("strategy", "probabilities"),
            f"has {len(listed)} entries for {data.num_clients} clients; give one per client",
        )


@about("strategy.problems_in", each=True)
def check_strategy_fits_population(data: Any, strategy: Any, folder: str) -> Found:
    """Check a strategy's options against the number of clients, for example the size of a gossip graph."""
    if data.num_clients is not None:
        yield from ask_config("strategy", strategy, World(0, data.num_clients, folder=folder))


@about("devices")
def check_devices_fit_population(
    data: Any, participation: Participation, devices: Devices | None, folder: str
) -> Found:
    """Check that every client has a device speed and that there are enough clients to invite."""
    if data.num_clients is None:
        return
    yield from ask_config("devices", devices, World(0, data.num_clients, folder=folder))
    selection = participation.select if isinstance(participation.select, Select) else participation
    size = selection.size if isinstance(selection, Select | Uniform) else 0
    if devices.invited(size) > data.num_clients:
        text = f"invites {devices.invite:g} x {size} clients, but there are {data.num_clients}; lower it"
        yield ("devices", "invite"), text


@about("strategy.needs_coins()", each=True)
def check_participation_is_independent(participation: Participation, devices: Devices | None, strategy: Any) -> Found:
    """Reject a strategy option that assumes independent client participation if the scenario does not have it."""
    option = strategy.needs_coins()
    if devices is not None and devices.can_drop_clients:
        reason = "here the participants also depend on the devices"
    elif not is_independent_bernoulli(participation):
        reason = f"participation of kind {participation.kind} is not independent here"
    else:
        return
    advice = "give `probabilities` as a list with one per client to use it as a heuristic"
    text = f"{getattr(strategy, option)} assumes that clients participate independently, but {reason}; {advice}"
    yield ("strategy", option), text
