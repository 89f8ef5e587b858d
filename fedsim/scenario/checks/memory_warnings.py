"""Find the options under `memory:` that have no effect in a scenario."""

from __future__ import annotations

from collections.abc import Iterator

from fedsim.compression.none import NoCompression
from fedsim.core import Correction, Strategy
from fedsim.core.client_hooks import overrides
from fedsim.core.needs import has_server
from fedsim.core.strategy_traits import read_traits
from fedsim.scenario.client_hooks import list_client_hooks
from fedsim.scenario.scenario import Scenario


def find_ineffective_memory_options(scenario: Scenario) -> Iterator[tuple[str, str]]:
    """Yield (key, reason) for each option under `memory:` that is set and has no effect."""
    if scenario.compare:  # The options may be meant for another strategy of the comparison.
        return
    memory = scenario.memory
    name = read_traits(scenario.strategy).name
    stores_updates = _stores_updates(scenario)
    hooks = list_client_hooks(scenario)
    stores_vectors = stores_updates or any(hook.stored_vectors for hook in hooks)
    stores_state = _stores_personal_models(scenario) or any(overrides(hook, "declare_state") for hook in hooks)
    nothing_stored = f"{name} stores no client updates"
    if memory.of is not None and not (stores_updates or scenario.strategy.reuses_updates):
        yield "of", nothing_stored
    if memory.dtype != "float32" and not stores_vectors:
        yield "dtype", nothing_stored
    # Other state uses the same tier, but keeps its own type.
    if memory.tier != "ram" and not (stores_vectors or stores_state):
        yield "tier", nothing_stored
    if memory.audit is not None and not _keeps_running_mean(scenario.strategy):
        yield "audit", f"{name} keeps no running mean of the clients' stored vectors"
    elif memory.audit is not None and memory.audit > scenario.rounds:
        yield "audit", f"the run ends after {scenario.rounds} rounds"


def _stores_updates(scenario: Scenario) -> bool:
    uplink = scenario.uplink
    has_feedback = uplink is not None and uplink.feedback != "none" and not isinstance(uplink, NoCompression)
    return scenario.strategy.stores_updates or scenario.probe is not None or has_feedback


def _stores_personal_models(scenario: Scenario) -> bool:
    method = scenario.personalization
    return (
        not has_server(scenario.strategy) or scenario.evaluate.last_seen or (method is not None and not method.freezes)
    )


def _keeps_running_mean(strategy: Strategy) -> bool:
    rule = strategy.rule
    if rule is None:
        return False
    correction = rule.get_correction()
    if correction is not None and type(correction).get_stored_vector_means is not Correction.get_stored_vector_means:
        return True
    # With one beta per client, FedStale sums the stored updates anew in every round.
    if read_traits(rule).beta == "per_client":
        return False
    return type(rule).get_stored_update_mean is not Strategy.get_stored_update_mean
