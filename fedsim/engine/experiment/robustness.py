"""Check an attack and a robust rule against the loaded data and the cohorts of a run."""

from __future__ import annotations

from collections.abc import Iterable

from fedsim.core import ClientData, EnvironmentInfo, ParticipationProcess, Population, ScenarioError
from fedsim.core.attackers import Attackers
from fedsim.core.strategy_traits import read_traits
from fedsim.participation.cohort_resampling import is_independent_bernoulli
from fedsim.scenario import Scenario
from fedsim.scenario.checks.features import has_ready_pace
from fedsim.scenario.checks.robustness import explain_too_few_rows, list_row_counts
from fedsim.strategies.robust import RobustRule

MAX_CHECKED_ROUNDS = 10_000


def choose_attackers(scenario: Scenario, data: ClientData, world: EnvironmentInfo) -> Attackers | None:
    """Return a scenario's attackers, or raise ScenarioError if its attack does not fit the data."""
    attack = scenario.attack
    if attack is None:
        return None
    _raise_problems("attack", (*attack.find_problems_in(world), *attack.find_problems_with(data)))
    return attack.choose_attackers(data.num_clients, scenario.seed)


def check_robust_rule(scenario: Scenario, population: Population, process: ParticipationProcess) -> None:
    """Raise ScenarioError if a robust rule does not fit the clients, or would skip every step."""
    rule = scenario.strategy.rule
    participation = scenario.effective_participation
    if not isinstance(rule, RobustRule):
        return
    section = "strategy" if rule is scenario.strategy else "strategy.inner"
    if check := read_traits(rule).find_problems_in:
        _raise_problems(section, check(EnvironmentInfo(scenario.seed, population.num_clients)))
    added = 0 if population.attackers is None else len(population.attackers.always_present)
    sizes = list_row_counts(rule, participation, scenario.server, len(population.training_clients), added)
    problem = explain_too_few_rows(rule, sizes)
    # Where clients come independently, any cohort can occur. Elsewhere, the run's own cohorts decide.
    is_open = is_independent_bernoulli(participation) or participation.kind == "markov" or participation.select
    uses_cohorts = not rule.stores_updates and scenario.buffered_server is None and not has_ready_pace(participation)
    if problem is None and uses_cohorts and not is_open and scenario.rounds <= MAX_CHECKED_ROUNDS:
        problem = explain_too_few_rows(rule, (len(process.cohort(k)) for k in range(1, scenario.rounds + 1)))
    _raise_problems(section, [problem] if problem else [])


def _raise_problems(section: str, problems: Iterable[tuple[str, str]]) -> None:
    if lines := [f"{section}.{key}: {message}" for key, message in problems]:
        raise ScenarioError("\n".join(lines))
