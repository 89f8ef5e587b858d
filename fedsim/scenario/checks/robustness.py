"""Check an attack and a robust rule against the number of clients and the size of the cohorts."""

from __future__ import annotations

from collections.abc import Iterable

from fedsim.attacks import Attack
from fedsim.core import EnvironmentInfo, Strategy
from fedsim.core.strategy_traits import read_traits
from fedsim.data.traits import DataConfig
from fedsim.participation import Participation
from fedsim.participation.buffered.config import AnyServer, BufferedServer
from fedsim.participation.processes.uniform import Uniform
from fedsim.participation.selector import Selection
from fedsim.scenario.checks.consistency import run_section_validation_method
from fedsim.scenario.checks.triggers import ProblemIterator, register_check
from fedsim.strategies.robust import RobustRule
from fedsim.strategies.robust.fltrust import ROOT_EXAMPLES


@register_check("attack")
def check_attack_fits_client_count(data: DataConfig, attack: Attack) -> ProblemIterator:
    """Check that the clients that an attack names exist."""
    if data.num_clients is not None:
        yield from run_section_validation_method("attack", attack, EnvironmentInfo(0, data.num_clients))


@register_check("strategy.root_examples", for_each_strategy=True)
def check_root_examples(strategy: Strategy, server: AnyServer) -> ProblemIterator:
    """Reject two different numbers of examples for the server."""
    count = read_traits(strategy).num_server_examples
    if server.examples is not None and count not in (None, ROOT_EXAMPLES, server.examples):
        yield ("strategy", "root_examples"), f"differs from server.examples ({server.examples}); remove one of them"


@register_check("strategy", for_each_strategy=True)
def check_rule_gets_enough_rows(
    data: DataConfig, strategy: Strategy, participation: Participation, server: AnyServer, attack: Attack | None
) -> ProblemIterator:
    """Reject a robust rule that would skip every step."""
    if isinstance(strategy, RobustRule) and data.num_clients is not None:
        is_valid = attack is not None and not [*attack.find_problems_in(EnvironmentInfo(0, data.num_clients))]
        added = len(attack.choose_attackers(data.num_clients, 0).always_present) if attack and is_valid else 0
        sizes = list_row_counts(strategy, participation, server, data.num_clients, added)
        if problem := explain_too_few_rows(strategy, sizes):
            yield ("strategy", problem[0]), problem[1]


def list_row_counts(
    rule: RobustRule, participation: Participation, server: AnyServer, num_clients: int, added: int
) -> range:
    """Return the numbers of rows that a rule may get, with `added` attackers in every cohort. Empty if unknown."""
    if rule.stores_updates:
        return range(num_clients, num_clients + 1)
    if isinstance(server, BufferedServer):
        largest = server.buffer or (1 if server.arrivals is None else max(map(len, server.arrivals)))
        return range(largest if server.file is None else 0, 0, -1)
    size = participation.size if isinstance(participation, Uniform) else num_clients
    size = min(size, participation.select.count_places(size)) if isinstance(participation.select, Selection) else size
    return range(min(num_clients, size + added), 0, -1)


def explain_too_few_rows(rule: RobustRule, sizes: Iterable[int]) -> tuple[str, str] | None:
    """Return (option, message) if the rule can aggregate none of these numbers of rows."""
    largest = 0
    for size in sizes:
        if rule.has_enough_rows(size, rule.resolve_f(size)):
            return None
        largest = max(largest, size)
    if not largest:
        return None
    f = rule.resolve_f(largest)
    key = "keep" if (read_traits(rule).keep or 0) > largest else "f"
    needed = f"needs at least {rule.count_required_rows(f)} rows for f = {f}"
    if rule.preaggregate:
        needed = f"with its `preaggregate` needs more rows for f = {f}"
    name = read_traits(rule).name or type(rule).__name__
    remedy = f"lower `{key}`" if rule.stores_updates else f"lower `{key}`, enlarge the cohorts or set `over: stored`"
    return key, f"{name} {needed}, but it gets at most {largest}, so every step would be skipped; {remedy}"
