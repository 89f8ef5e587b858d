"""Check that the probe, which estimates the bias and variance of the server's update, works with a scenario."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import is_dataclass
from typing import Any

import numpy as np

from fedsim.core import ClientDots, Cohort, Dot, FedsimError, Population, Rule, Strategy
from fedsim.core.aggregation_requests import DELTA, ROUNDING_ERROR_PREFIX
from fedsim.core.contracts import Parameters
from fedsim.core.strategy_traits import read_traits
from fedsim.participation import Participation
from fedsim.plugins.extension_point import PluginConfig
from fedsim.scenario.checks.triggers import ProblemIterator, get_dry_run_client_count, register_check
from fedsim.scenario.sections import ProbeConfig

ADAPTS_TO_UPDATES = (
    "adapts to the clients' updates, which strategies in probe.family do not receive; probe it in its own run"
)


def iterate_nested_participation_configs(config: Any) -> Iterator[Participation]:
    """Yield a participation config and all participation configs nested in it."""
    if isinstance(config, Participation):
        yield config
    inner: Iterable[object] = ()
    if isinstance(config, list | tuple):
        inner = config
    elif is_dataclass(config):
        inner = vars(config).values()
    for value in inner:
        yield from iterate_nested_participation_configs(value)


def explain_unsupported_probe(rule: Rule, population: Population, params: Parameters | None = None) -> str | None:
    """Return a reason if the Monte Carlo probe cannot estimate an aggregation rule's bias and variance, else None.

    The probe has only each client's current update and last stored update, so it cannot run a rule that needs more.
    """
    name = read_traits(rule).name
    if rule.has_client_models:
        return f"in {name} clients train from their own models, but the probe needs updates from the global model"
    correction = rule.get_correction()
    empty_cohort = Cohort(1, np.zeros(0, np.int64))
    params = np.zeros(0, np.float32) if params is None else params
    requests = [*rule.ask(rule.start(params, population), empty_cohort).values()]
    if correction is not None and not correction.linear:
        requests += correction.ask(correction.start(params, population), empty_cohort).values()
    if all(request.of == DELTA or request.of.startswith(ROUNDING_ERROR_PREFIX) for request in requests):
        return None
    text = f"{name} uses vectors other than the clients' current and stored updates"
    return f"{text}, which the probe does not collect"


@register_check("probe")
def check_strategy_supports_probe(probe: ProbeConfig, strategy: Strategy) -> ProblemIterator:
    """Check that the probe can estimate the bias and variance of the scenario's own strategy."""
    if not isinstance(strategy, Rule) or strategy.has_client_models:  # The declared needs reject these.
        return
    if _has_plugin(strategy):  # Its `start` may need the model, so it is checked when the run is assembled.
        return
    try:
        text = explain_unsupported_probe(strategy, _build_dummy_client_population(strategy))
    except FedsimError:  # This separate error is reported when the run is assembled.
        return
    if text is not None:
        yield ("probe",), text


@register_check("probe.family")
def check_additional_probed_strategies(probe: ProbeConfig) -> ProblemIterator:
    """Check the strategies under `probe.family`, whose bias and variance are estimated besides the run's own.

    These strategies do not train any clients. They are evaluated on the client updates of the actual run, so they must
    be linear in those updates and must not use a client drift correction.
    """
    for number, rule in enumerate(probe.family or ()):
        reason = ""
        if not isinstance(rule, Rule):
            reason = "has no server update to probe"
        elif not rule.linear:
            reason = "is not linear in the clients' updates, which probe.family requires; remove it from the list"
        elif read_traits(rule).sends_one_gradient is True:
            reason = "sends a gradient instead of the clients' usual updates"
        elif rule.get_correction() is not None:
            reason = "uses a drift correction, which would change the clients' updates"
        elif not _has_plugin(rule) and _rule_needs_update_dot_products(rule):
            reason = ADAPTS_TO_UPDATES
        if reason:
            yield ("probe", "family", str(number), "name"), f"{read_traits(rule).name} {reason}"


def _has_plugin(rule: Rule) -> bool:
    return isinstance(rule, PluginConfig) or isinstance(rule.get_correction(), PluginConfig)


def _build_dummy_client_population(rule: Rule) -> Population:
    ones = np.ones(get_dry_run_client_count(rule))
    return Population(ones.astype(np.int64), ones / len(ones), ones)


def _rule_needs_update_dot_products(rule: Rule) -> bool:
    try:
        state = rule.start(np.zeros(0, np.float32), _build_dummy_client_population(rule))
    except FedsimError:  # This separate error is reported when the run is assembled.
        return False
    return requests_dot_products(rule, state)


def requests_dot_products(rule: Rule, state: Any) -> bool:
    """Return whether a rule in this state asks for dot products of the clients' updates."""
    return any(
        isinstance(request, Dot | ClientDots) for request in rule.ask(state, Cohort(1, np.zeros(0, np.int64))).values()
    )
