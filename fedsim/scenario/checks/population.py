"""Check the options that depend on the number of clients or on how they participate."""

from __future__ import annotations

from fedsim.core import Strategy
from fedsim.core.strategy_traits import read_traits
from fedsim.data.traits import DataConfig
from fedsim.participation import Participation
from fedsim.participation.cohort_resampling import is_independent_bernoulli
from fedsim.participation.devices import Devices
from fedsim.participation.selector import Selection
from fedsim.scenario.checks.consistency import predict_environment, run_section_validation_method
from fedsim.scenario.checks.triggers import ProblemIterator, register_check


@register_check("strategy.probabilities", for_each_strategy=True)
def check_strategy_probability_list_length(data: DataConfig, strategy: Strategy) -> ProblemIterator:
    """Check that a list in `strategy.probabilities` has one entry per client."""
    listed = read_traits(strategy).probabilities
    if isinstance(listed, tuple) and data.num_clients not in (None, len(listed)):
        yield (
            ("strategy", "probabilities"),
            f"has {len(listed)} entries for {data.num_clients} clients; give one per client",
        )


@register_check("strategy.find_problems_in", for_each_strategy=True)
def check_strategy_fits_client_count(data: DataConfig, strategy: Strategy, folder: str) -> ProblemIterator:
    """Check a strategy's options against the number of clients, for example the size of a gossip graph."""
    if (world := predict_environment(data, folder, [strategy])) is not None:
        check = read_traits(strategy).find_problems_in
        yield from run_section_validation_method("strategy", strategy, world, check)


@register_check("devices")
def check_device_speeds_fit_client_count(
    data: DataConfig, participation: Participation, devices: Devices, folder: str
) -> ProblemIterator:
    """Check that every client has a device speed and that there are enough clients to invite."""
    if data.num_clients is None:
        return
    if (world := predict_environment(data, folder, [devices])) is not None:
        yield from run_section_validation_method("devices", devices, world)
    selection = participation.select if isinstance(participation.select, Selection) else participation
    size = getattr(selection, "size", None) or 0
    if devices.count_invited_clients(size) > data.num_clients:
        text = f"invites {devices.invite:g} x {size} clients, but there are {data.num_clients}; lower it"
        yield ("devices", "invite"), text


@register_check("strategy.get_option_needing_independence()", for_each_strategy=True)
def check_participation_is_independent(
    participation: Participation, devices: Devices | None, strategy: Strategy
) -> ProblemIterator:
    """Reject a strategy option that assumes independent client participation if the scenario does not have it."""
    option = strategy.get_option_needing_independence()
    if option is None:
        return
    if devices is not None and devices.can_drop_clients:
        reason = "the participants also depend on the device speeds"
    elif not is_independent_bernoulli(participation):
        reason = f"participation of kind {participation.kind} is not independent with these options"
    else:
        return
    advice = "give `probabilities` as a list (one per client) to use this option anyway"
    text = f"{getattr(strategy, option)} assumes that clients participate independently, but {reason}; {advice}"
    yield ("strategy", option), text
