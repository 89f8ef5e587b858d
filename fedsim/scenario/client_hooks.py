"""Collect the hooks that a scenario's sections put on the clients."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import fields

from fedsim.core import ClientHooks, Rule, ScenarioError
from fedsim.core.client_hooks import overrides
from fedsim.core.needs import has_server
from fedsim.plugins.extension_point import is_users
from fedsim.plugins.hook_collection import BorrowedHooks, collect_hooks
from fedsim.scenario.checks.privacy_validity import explain_invalid_method
from fedsim.scenario.scenario import Scenario


def list_client_hooks(scenario: Scenario, own_rule: Rule | None = None) -> tuple[ClientHooks, ...]:
    """Return the hooks that run code on the clients."""
    return tuple(hook for hook in list_all_hooks(scenario, own_rule) if not hook.has_no_hooks)


def list_all_hooks(scenario: Scenario, own_rule: Rule | None = None) -> list[ClientHooks]:
    """Return the hooks of every section, and then those of the strategy or of the rule that replaces it."""
    hooks: list[ClientHooks] = []
    for option in fields(scenario):
        if option.name != "strategy":
            hooks += collect_hooks(getattr(scenario, option.name), hooks)
    if own_rule is not None:
        return hooks + collect_hooks(own_rule, hooks)
    # `client.sam_rho` sets the radius of the strategy `fedsam`, and does not add a second step uphill.
    listed = {type(hook) for hook in scenario.client.create_client_hooks()}
    of_strategy = collect_hooks(scenario.strategy.rule or scenario.strategy)
    return hooks + [hook for hook in of_strategy if type(hook) not in listed]


def check_created_hooks(scenario: Scenario, hooks: Iterable[ClientHooks]) -> None:
    """Raise ScenarioError for a user's hook that does not fit the run. Validation sees only some of them."""
    privacy = scenario.effective_privacy
    has_own_rule = scenario.personal is not None and scenario.personal.has_own_rule
    for hook in filter(is_users, hooks):
        name = type(hook).__name__
        if not has_server(scenario.strategy):
            for method in ("mask_parameters", "declare_uploads"):
                if overrides(hook, method) and isinstance(hook, BorrowedHooks):
                    raise ScenarioError(f"strategy.name: {name}.{method} needs a server; remove it, or use a Rule")
        if has_own_rule and privacy and privacy.delta and (reason := explain_invalid_method(hook, privacy.kind)):
            raise ScenarioError(f"personal.method: {name} {reason}; remove `privacy.delta`, or change the class")
