"""Check that a scenario does not give one local method, or one server side, twice."""

from __future__ import annotations

from dataclasses import replace

from fedsim.core import LocalTrainingConfig, Strategy
from fedsim.core.personalization import PersonalMethod
from fedsim.core.strategy_traits import read_traits
from fedsim.scenario.checks.triggers import ProblemIterator, register_check
from fedsim.strategies.fedavg import FedAvg
from fedsim.strategies.shorthands.base import FedAvgWithHook


@register_check("client.create_client_hooks()", for_each_strategy=True)
def check_hook_options_are_given_once(strategy: Strategy, client: LocalTrainingConfig) -> ProblemIterator:
    """Reject options of a strategy such as `moon` if `client:` has the same method with other options."""
    if not isinstance(strategy.rule, FedAvgWithHook):
        return
    (own,) = strategy.rule.create_client_hooks()
    for hook in client.create_client_hooks():
        if type(hook) is type(own) and own not in (hook, type(own)()):
            yield (
                ("strategy", "name"),
                f"`client:` gives {read_traits(strategy).name} other options; set them in one place",
            )


@register_check("personal.has_own_rule", for_each_strategy=True)
def check_strategy_is_replaceable(strategy: Strategy, personal: PersonalMethod) -> ProblemIterator:
    """Reject a strategy that a personalization method would replace by its own rule."""
    if replace(FedAvg(), weights=strategy.weights) != strategy:
        yield ("strategy",), f"{personal.method} sends no parameters and has its own server side; use plain fedavg"
