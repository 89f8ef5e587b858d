"""Build what measures an experiment: its evaluator and its evaluation hooks."""

from __future__ import annotations

from fedsim.attacks.base import ReportAttack
from fedsim.clients.evaluation import Evaluator
from fedsim.core import ClientData, EvaluationHook
from fedsim.core.client_clustering import ClusteredStrategy
from fedsim.core.contracts import Vector
from fedsim.core.needs import has_server
from fedsim.data import Partitioned
from fedsim.metrics import Fact
from fedsim.scenario import Scenario
from fedsim.server.domain_scores import ReportDomains
from fedsim.strategies.robust import RobustRule
from fedsim.task import LearningTask


def build_evaluator(
    scenario: Scenario, data: ClientData, weights: Vector, task: LearningTask | None, device: str
) -> Evaluator:
    """Build the driver's evaluator, which stays on the CPU whatever `device` the hosts use."""
    return Evaluator(scenario.model, data, weights, "cpu", task, scenario.seed, scenario.evaluate.batch_size, device)


def list_evaluation_hooks(scenario: Scenario, data: ClientData) -> tuple[EvaluationHook, ...]:
    """Return the scenario's evaluation hooks, and those that report on its domains and its attack."""
    domains = data.domains if isinstance(data, Partitioned) else None
    built_in = () if domains is None else (ReportDomains(domains=domains),)
    attack = () if scenario.attack is None else (ReportAttack(scenario.attack, data),)
    # The scenario's hooks come first, because an error names a hook by its position.
    return *scenario.evaluate.hooks, *built_in, *attack


def read_facts(scenario: Scenario) -> dict[Fact, bool]:
    """Return the conditions for reporting a metric that follow from the scenario alone."""
    return {
        "memories": scenario.strategy.stores_updates,
        "buffered": scenario.buffered_server is not None,
        "clusters": isinstance(scenario.strategy, ClusteredStrategy),
        "attack": scenario.attack is not None,
        "backdoor": scenario.attack is not None and "attack_success_rate" in scenario.attack.reported_metrics,
        "robust": isinstance(scenario.strategy.rule, RobustRule),
        "average": scenario.server.average_rounds is not None and has_server(scenario.strategy),
        "probe": scenario.probe is not None,
        "privacy": getattr(scenario.effective_privacy, "delta", None) is not None,
        "checkpoints": scenario.checkpoint is not None,
    }
