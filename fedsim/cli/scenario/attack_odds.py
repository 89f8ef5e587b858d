"""The part of `fedsim participation` that describes a scenario's attackers."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Any

import typer

from fedsim.cli.options import print_table

if TYPE_CHECKING:
    from fedsim.core import EnvironmentInfo, ParticipationProcess
    from fedsim.core.contracts import Ids
    from fedsim.scenario import Scenario


def build_scenario_process(scenario: Scenario, world: EnvironmentInfo, rounds: int) -> ParticipationProcess:
    """Return the process that draws a scenario's first cohorts, with any attackers that always come."""
    from fedsim.participation.attackers import add_attackers
    from fedsim.participation.devices import build_process_and_clock
    from fedsim.participation.traces.pace import assume_short_rounds

    process, _ = build_process_and_clock(scenario.effective_participation, scenario.devices, world)
    attack = scenario.attack
    if attack is not None:
        process = add_attackers(process, attack.choose_attackers(world.num_clients, world.seed))
    assume_short_rounds(process, rounds)
    return process


def show_attack_odds(
    scenario: Scenario, world: EnvironmentInfo, rounds: int, buffers: Sequence[Ids] | None = None
) -> dict[str, Any]:
    """Print how often attackers outnumber `f`, and return the numbers. A buffered server passes its `buffers`."""
    from fedsim.participation import attack_odds as odds
    from fedsim.participation.selector import get_adaptive_selector
    from fedsim.strategies.robust import RobustRule

    attack = scenario.attack
    rule = scenario.strategy.rule
    if attack is None:
        return {}
    attackers = attack.choose_attackers(world.num_clients, world.seed)
    active = [
        round for round in range(1, 1 + (rounds if buffers is None else len(buffers))) if attackers.is_active(round)
    ]
    if not active:
        return {}

    def sample(seeds: range) -> Iterator[odds.CohortCounts]:
        for seed in seeds:
            process = build_scenario_process(scenario, replace(world, seed=seed % 2**63), rounds)
            yield odds.count_attackers(map(process.cohort, active), attack.choose_attackers(world.num_clients, seed))

    robust = rule if isinstance(rule, RobustRule) and rule.f is not None else None
    events = odds.define_events(None if robust is None else robust.resolve_f)
    if buffers is None:
        (observed,) = sample(range(world.seed, world.seed + 1))
        is_plain = scenario.devices is None or scenario.devices.invite == 1
        process = build_scenario_process(scenario, world, rounds)
        exact = odds.compute_distribution(scenario.effective_participation, process, attackers) if is_plain else None
        seeds = range(world.seed, world.seed + odds.count_affordable_seeds(world.num_clients, active[-1]))
        numbers = odds.summarize_odds(events, observed, exact, sample(seeds))
    else:
        numbers = odds.summarize_odds(
            events, odds.count_attackers((buffers[k - 1] for k in active), attackers), None, ()
        )
    numbers |= {"attackers": int(attackers.mask.sum()), "f": None if robust is None else robust.f}
    if robust is not None and robust.stores_updates:
        numbers["f_over_stored"] = robust.resolve_f(world.num_clients, numbers["attackers"])
    _print_odds(numbers, world.num_clients)
    if (selector := get_adaptive_selector(scenario.effective_participation)) is not None:
        text = f"these are the odds among the available clients; the {selector.size:,} selected ones depend on training"
        typer.echo(text)
    return {"attack": numbers}


def _print_odds(numbers: dict[str, Any], num_clients: int) -> None:

    def percent(share: float | None) -> str:
        return "" if share is None else f"{100 * share:.4g} %"

    rows = [("their share of the updates", percent(numbers["update_share"]), percent(numbers["update_share_observed"]))]
    for name, label in (("half", "at least half of"), ("above_f", f"more than f = {numbers['f']} in")):
        if event := numbers.get(name):
            seen = event["observed_cohorts"]
            rows.append((f"{label} a cohort", percent(event["in_one_cohort"]), f"{seen:,} of {numbers['rounds']:,}"))
            rows.append((f"{label} some cohort", percent(event["in_some_cohort"]), "yes" if seen else "no"))
    expected = f"mean of {numbers['seeds']} seeds" if numbers["seeds"] else "expected"
    typer.echo()
    print_table("", (f"{numbers['attackers']:,} attackers among {num_clients:,} clients", expected, "observed"), rows)
    if "f_over_stored" in numbers:
        text = (
            f"at most {numbers['attackers']:,} of {num_clients:,} rows are false, and f is {numbers['f_over_stored']:,}"
        )
        typer.echo(f"with over: stored, cohorts do not matter: {text}")
