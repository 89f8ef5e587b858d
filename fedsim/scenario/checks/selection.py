"""Check a selector's options, its place in the scenario, and whether the rule can use its chances."""

from __future__ import annotations

from fedsim.core import Strategy
from fedsim.core.strategy_traits import read_traits
from fedsim.participation import Participation
from fedsim.participation.devices import Devices
from fedsim.participation.selector import Selection, get_adaptive_selector
from fedsim.scenario.checks.probe import iterate_nested_participation_configs
from fedsim.scenario.checks.triggers import ProblemIterator, register_check

SELECT = ("participation", "select")


@register_check("participation")
def check_selector(participation: Participation, devices: Devices | None) -> ProblemIterator:
    """Check the selectors' options, and that only the outermost one is adaptive."""
    for part in iterate_nested_participation_configs(participation):
        if isinstance(part.select, Selection):
            yield from (((*SELECT, key), message) for key, message in part.select.find_problems())
        if part is not participation and get_adaptive_selector(part) is not None:
            text = "an adaptive selector chooses among all available clients; move it to participation.select"
            yield ("participation",), text
    if getattr(participation.select, "fraction", None) and devices is not None and devices.invite > 1:
        yield ("devices", "invite"), "needs a fixed number of replies; replace `select.fraction` with `select.size`"
    selector = get_adaptive_selector(participation)
    if selector is not None and selector.knows_chances and devices is not None and devices.invite > 1:
        text = "discards replies, which changes the chances by which the rule divides; remove it"
        yield ("devices", "invite"), text


@register_check("participation.select", for_each_strategy=True)
def check_rule_divides_by_chances(participation: Participation, strategy: Strategy) -> ProblemIterator:
    """Reject a selector that draws with unequal chances if the rule would ignore them."""
    selector = get_adaptive_selector(participation)
    if selector is not None and selector.knows_chances and not read_traits(strategy.rule).sampled_sums:
        name = read_traits(strategy).name
        text = f"{name} with these options does not divide by the chances with which the selector draws"
        advice = "use fedstale, or fedavg or fedvarp with `normalise: inverse_probability`"
        yield ("strategy", "name"), f"{text}; {advice}"
