"""Warnings about valid but probably unintended settings: runs without participants, and options without effect."""

from __future__ import annotations

from collections.abc import Iterator
from math import prod

from fedsim.compression.none import Nothing
from fedsim.core import Problem, ScenarioError, Strategy, World
from fedsim.data.table import Table
from fedsim.scenario.checks.triggers import get_defaults
from fedsim.scenario.scenario import Scenario
from fedsim.scenario.sections import MemoryOptions
from fedsim.scenario.tree import find_nearest_node


def why_nobody(scenario: Scenario, num_clients: int | None = None) -> tuple[str, str] | None:
    """Return (section, reason) if it is certain that no client participates in any round, else None.

    `num_clients` is the number of clients in the loaded data. It is used if the scenario does not give the number.
    """
    count = num_clients if scenario.num_clients is None else scenario.num_clients
    if count is None:
        return None
    world = World(scenario.seed, count, folder=scenario.folder)
    try:
        why = scenario.participation.nobody_comes(world, scenario.rounds)
        if why is not None:
            return "participation", why
        return _deadline_unreachable(scenario, world)
    except ScenarioError:  # This separate error is reported when the run is assembled.
        return None


def _deadline_unreachable(scenario: Scenario, world: World) -> tuple[str, str] | None:
    devices, steps = scenario.devices, scenario.client.local_steps
    # With jitter, a client can meet the deadline by chance.
    if devices is None or devices.deadline_s is None or devices.jitter or steps is None:
        return None
    fastest = steps / float(devices.clock(world).steps_per_s.max())
    if fastest <= devices.deadline_s:
        return None
    text = f"the fastest device needs {fastest:g} s for {steps} steps, and deadline_s is {devices.deadline_s:g}"
    return "devices", f"{text}: raise deadline_s, or steps_per_s"


def _ineffective_options(scenario: Scenario) -> Iterator[tuple[tuple[str, ...], str]]:
    """Yield (key path, reason) for each option that has no effect in this scenario."""
    probe, uplink, rule, stop = scenario.probe, scenario.uplink, scenario.strategy, scenario.stop
    if probe is not None and probe.every > scenario.rounds:
        yield ("probe", "every"), f"the probe never runs, because the run ends after {scenario.rounds} rounds"
    if isinstance(uplink, Nothing) and uplink.feedback != "none":
        yield ("uplink", "feedback"), "has no effect, because codec is none"
    inner = rule.rule  # For a clustered strategy, this is the rule of each cluster.
    half = inner is not None and (inner.memories or inner.corrected_by() is not None)
    if not (rule.remembers or half or uplink or probe or scenario.compare):
        for key, usual in get_defaults(MemoryOptions).items():
            # The states of a personalization method lie in the same tier, but are always float32.
            if getattr(scenario.memory, key) != usual and not (key == "tier" and scenario.personalization):
                yield ("memory", key), f"has no effect, because {rule.name} stores no client updates"
    if stop is not None and stop.worse_than and min(stop.worse_than)[0] > scenario.rounds:
        yield ("stop", "worse_than"), f"has no effect, because the run ends after {scenario.rounds} rounds"
    if stop is not None and stop.patience is not None:
        every = scenario.evaluate.every if str(stop.metric).startswith("test_") else 1
        between = (scenario.rounds - 1) // every + len(stop.worse_than or ())
        if stop.patience > between:
            yield (
                ("stop", "patience"),
                f"has no effect, because there are only {between} evaluations between the first and the last",
            )
    yield from ((("strategy", key), text) for key, text in _ineffective_strategy_options(rule))


def _ineffective_strategy_options(rule: Strategy) -> Iterator[tuple[str, str]]:
    """Yield (key, reason) for each option of a strategy that has no effect with its other options."""
    divides_by = getattr(rule, "normalise", "inverse_probability")
    if divides_by != "inverse_probability" and getattr(rule, "probabilities", "known") != "known":
        yield "probabilities", f"is for `normalise: inverse_probability` and has no effect with {divides_by}"


def _ineffective_compare_options(scenario: Scenario) -> Iterator[tuple[tuple[str, ...], str]]:
    """Yield (key path, reason) for each option without effect in the entries of `compare:`."""
    variants = scenario.origin.variants if scenario.origin is not None else ()
    for one in variants:
        for path, text in _ineffective_options(one.scenario):
            if ".".join(path) in one.says:
                yield ("compare", str(one.position), *path), text
    rules, taken = scenario.compare or (), {one.position for one in variants}
    places = (place for place in range(len(rules) + len(taken)) if place not in taken)
    for place, rule in zip(places, rules, strict=False):
        yield from ((("compare", str(place), key), text) for key, text in _ineffective_strategy_options(rule))


def _ignored_sweep(scenario: Scenario) -> Iterator[tuple[tuple[str, ...], str]]:
    """Yield a warning if the scenario has a sweep, which a single run ignores."""
    search = scenario.origin.search if scenario.origin is not None else None
    if scenario.sweep or search is not None:
        count = prod(map(len, (scenario.sweep or {}).values())) if search is None else search.how.trials
        what = "runs" if search is None else "trials"
        yield ("sweep",), f"is ignored in a single run; `fedsim sweep` executes these {count:,} {what}"


def warnings(scenario: Scenario, *, alone: bool = False) -> Iterator[Problem]:
    """Yield a warning, with its location, for each probably unintended setting. Set `alone` for a single run."""
    if scenario.origin is None:
        return
    found, notices = (
        why_nobody(scenario),
        [*_ineffective_options(scenario), *(_ignored_sweep if alone else _ineffective_compare_options)(scenario)],
    )
    if isinstance(scenario.data, Table):
        in_table = scenario.data.warnings_in(scenario.folder, scenario.seed, scenario.expected_targets)
        notices += [(("data", key), text) for key, text in in_table]
    if found is not None:
        section, why = found
        notices.append(((section,), f"no client takes part in any of {scenario.rounds:,} rounds; {why}"))
    for path, text in notices:
        place, origin = find_nearest_node(scenario.origin.tree, path).place, scenario.origin
        yield Problem(place.file or origin.file, place.line, place.column, ".".join(path), f"warning: {text}")
