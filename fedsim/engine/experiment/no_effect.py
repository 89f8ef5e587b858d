"""Refuse a method or an attack that cannot act on the loaded data; see `fedsim.scenario.checks.no_effect`."""

from __future__ import annotations

from fedsim.attacks.backdoor import Backdoor
from fedsim.core import ClientData, Population, ScenarioError
from fedsim.scenario import Scenario
from fedsim.scenario.checks.no_effect import find_empty_attack, find_idle_robust_rule, locate_rule
from fedsim.scenario.checks.triggers import ProblemIterator
from fedsim.scenario.client_hooks import list_all_hooks
from fedsim.strategies.objectives.fedntd import FedNTD


def reject_methods_without_effect(scenario: Scenario, data: ClientData, population: Population) -> None:
    """Raise ScenarioError with each such key."""
    count = population.num_clients
    participation = scenario.effective_participation
    problems = [
        *find_idle_robust_rule(scenario.strategy, participation, scenario.server, scenario.attack, count),
        *_find_idle_attack(scenario, population),
        *_find_idle_objective(scenario, data),
    ]
    if problems:
        raise ScenarioError("\n".join(f"{'.'.join(path)}: {text}" for path, text in problems))


def _find_idle_attack(scenario: Scenario, population: Population) -> ProblemIterator:
    attack = scenario.attack
    if attack is None or population.attackers is None:
        return
    yield from find_empty_attack(attack, population.num_clients)
    mask = population.attackers.mask
    if mask.any() and not mask[population.training_clients].any():
        fact = f"with seed {scenario.seed}, it holds out every attacker, so nobody would attack"
        yield ("evaluate", "held_out"), f"{fact}; list other clients in `attack.clients`"
    largest = population.num_examples[mask].max(initial=0)
    if isinstance(attack, Backdoor) and 0 < attack.poison * largest <= 0.5:
        yield ("attack", "poison"), f"{attack.poison:g} of {largest:,} examples rounds to none; raise it"


def _find_idle_objective(scenario: Scenario, data: ClientData) -> ProblemIterator:
    for hook in list_all_hooks(scenario):
        if isinstance(hook, FedNTD) and not hook.has_no_hooks and data.num_classes == 2:
            is_objective = hook == scenario.client.objective
            key = ("client", "objective") if is_objective else (*locate_rule(scenario.strategy), "name")
            text = "fedntd distills the classes other than the true one, so it has no effect with two classes"
            yield key, f"{text}; use another method, such as fedlc"
