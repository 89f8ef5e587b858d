"""Refuse a method or an attack that cannot act, because the run would be plain FedAvg under another name."""

from __future__ import annotations

from fedsim.attacks import Attack
from fedsim.core import EnvironmentInfo, Strategy
from fedsim.core.strategy_traits import read_traits
from fedsim.data.traits import DataConfig
from fedsim.participation import Participation
from fedsim.participation.buffered.config import AnyServer, BufferedServer
from fedsim.scenario.checks.robustness import list_row_counts
from fedsim.scenario.checks.triggers import ProblemIterator, register_check
from fedsim.strategies.fedbuff import FedBuff
from fedsim.strategies.robust import RobustRule


@register_check("strategy", for_each_strategy=True)
def check_fedbuff_has_a_buffer(strategy: Strategy, server: AnyServer) -> ProblemIterator:
    """Without stale updates, FedBuff has nothing to discount."""
    if type(strategy.rule) is FedBuff and not isinstance(server, BufferedServer):
        text = "fedbuff equals fedavg in synchronous rounds; add `server: {kind: buffered}`, or use fedavg"
        yield (*locate_rule(strategy), "name"), text


@register_check("attack")
def check_attack_has_attackers(data: DataConfig, attack: Attack) -> ProblemIterator:
    """A share of 0 is the baseline of a sweep, and so is allowed."""
    if data.num_clients is not None:
        yield from find_empty_attack(attack, data.num_clients)


@register_check("strategy", for_each_strategy=True)
def check_rule_tolerates_a_row(
    data: DataConfig, strategy: Strategy, participation: Participation, server: AnyServer, attack: Attack | None
) -> ProblemIterator:
    """Data that bring their own clients are checked when they are loaded."""
    count = data.num_clients
    if count is not None and (attack is None or not [*attack.find_problems_in(EnvironmentInfo(0, count))]):
        yield from find_idle_robust_rule(strategy, participation, server, attack, count)


def locate_rule(strategy: Strategy) -> tuple[str, ...]:
    """Return the key of a strategy's aggregation rule."""
    return ("strategy",) if strategy.rule is strategy else ("strategy", "inner")


def find_empty_attack(attack: Attack, num_clients: int) -> ProblemIterator:
    """Yield an error if the share of attackers rounds to no client."""
    if attack.share and not round(attack.share * num_clients):
        fact = f"{attack.share:g} of {num_clients:,} clients rounds to none, so nobody would attack"
        yield ("attack", "share"), f"{fact}; raise it, or list `attack.clients`"


def find_idle_robust_rule(
    strategy: Strategy, participation: Participation, server: AnyServer, attack: Attack | None, num_clients: int
) -> ProblemIterator:
    """Yield an error if `f` rounds down to 0 in every round, or if it is 0 and the rule then only averages."""
    rule = strategy.rule
    if not isinstance(rule, RobustRule) or not rule.needs_f or not isinstance(rule.f, int | float):
        return
    key = (*locate_rule(strategy), "f")
    if not rule.f:
        is_baseline = attack is not None and attack.share == 0
        if rule.averages_without_f and rule.over == "cohort" and not rule.worker_momentum and not is_baseline:
            yield key, f"is 0, with which {read_traits(rule).name} equals fedavg; raise it, or use fedavg"
        return
    added = 0 if attack is None else len(attack.choose_attackers(num_clients, 0).always_present)
    rows = list_row_counts(rule, participation, server, num_clients, added)
    if rows and not rule.resolve_f(rows[0]):
        yield key, f"{rule.f:g} of {rows[0]:,} rows rounds down to 0, so no false row would be tolerated; raise it"
