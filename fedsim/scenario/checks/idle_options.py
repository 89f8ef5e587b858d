"""Find the options that tuning skips and a branch warns about, because no value of theirs changes the training."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from dataclasses import replace

from fedsim.compression.none import NoCompression
from fedsim.core import Strategy
from fedsim.core.config.key_aliases import replace_key_aliases
from fedsim.core.strategy_traits import read_traits
from fedsim.plugins.users_members import is_used_by_own_methods
from fedsim.scenario import Scenario
from fedsim.scenario.checks.memory_warnings import find_ineffective_memory_options
from fedsim.strategies.fedstale_recent import FedStaleRecent
from fedsim.strategies.peers import is_gossip

_MEMORY_SWITCHES = ("client.lr_decay", "client.schedule", "client.hooks", "uplink", "strategy.correction")

IdleOption = tuple[str, tuple[str, ...], str]
"""A key, the keys that can give it an effect, and why it has none."""


def explain_idle_option(scenario: Scenario, key: str, tuned: Collection[str]) -> str | None:
    """Return why a key has no effect, or None if it has one, or may get one from another of the `tuned` keys."""
    for idle, switches, reason in _list_idle_options(scenario, key.partition(".")[0]):
        prefixes = tuple(f"{replace_key_aliases(switch)}." for switch in (*switches, "strategy.name"))
        if idle == key and not any(f"{replace_key_aliases(other)}.".startswith(prefixes) for other in tuned):
            return f"it has no effect, because {reason}"
    return None


def _list_idle_options(scenario: Scenario, section: str) -> Iterator[IdleOption]:
    if section == "strategy":
        rule = scenario.strategy.rule or scenario.strategy
        path = "strategy" if rule is scenario.strategy else "strategy.inner"
        for name, switches, reason in _list_idle_rule_options(rule):
            if not any(is_used_by_own_methods(type(rule), one) for one in (name, *switches)):
                yield f"{path}.{name}", tuple(f"{path}.{switch}" for switch in switches), reason
    elif section == "uplink" and isinstance(scenario.uplink, NoCompression):
        yield "uplink.feedback", ("uplink.codec",), "the codec is none"
    elif section == "memory":
        # Only options that differ from their defaults are reported.
        memory = replace(scenario.memory, of="gradient", dtype="bfloat16")
        for name, reason in find_ineffective_memory_options(replace(scenario, compare=(), memory=memory)):
            yield f"memory.{name}", _MEMORY_SWITCHES, reason
        if scenario.client.has_constant_lr:
            yield "memory.of", _MEMORY_SWITCHES, "the clients' learning rate is constant"


def _list_idle_rule_options(rule: Strategy) -> Iterator[IdleOption]:
    if is_gossip(rule):
        if rule.balance == "none":
            yield "cutoff", ("balance", "preset"), "`balance` is none"
        if rule.correction == "none":
            for name in ("target", "tensors"):
                yield name, ("correction", "preset"), "`correction` is none"
    elif isinstance(rule, FedStaleRecent):
        if rule.beta == 0:
            yield "max_age", ("beta",), "`beta: 0` stores no updates"
    elif not read_traits(rule).may_divide_by_probabilities:
        for name in ("probabilities", "cutoff"):
            yield name, ("normalise",), "the rule does not divide by probabilities"
    elif not read_traits(rule).may_estimate_probabilities:
        yield "cutoff", ("probabilities",), "the probabilities are not estimated"
