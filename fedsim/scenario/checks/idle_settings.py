"""Find the shares that round to no client, the rounds after the end of the run, and rates that are 0 or rise."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterator
from dataclasses import fields
from typing import Any

from fedsim.attacks import Attack
from fedsim.core.personalization import override_epochs_or_steps
from fedsim.data.partitions.label_noise import LabelNoise
from fedsim.data.partitions.label_swap import LabelSwap
from fedsim.models.lora.config import TwoLevelRanks
from fedsim.optimizers.schedules.cosine import Cosine
from fedsim.optimizers.schedules.linear import Linear
from fedsim.optimizers.schedules.step import Step
from fedsim.optimizers.server.amplify import Amplify
from fedsim.participation.devices import Devices
from fedsim.participation.distributions import TwoLevelProbabilities
from fedsim.participation.held_out_clients import draw_held_out_clients
from fedsim.participation.membership import GroupMembers, compute_boundaries
from fedsim.participation.modulations.staircase import Staircase
from fedsim.participation.named_groups import GroupDevices
from fedsim.participation.processes.groups import Groups
from fedsim.participation.processes.uniform import Uniform
from fedsim.participation.speeds import TwoSpeeds
from fedsim.scenario.changes import is_overridden
from fedsim.scenario.checks.features import Key
from fedsim.scenario.checks.needs import walk_availability, walk_configs
from fedsim.scenario.checks.triggers import ProblemIterator
from fedsim.scenario.scenario import STUDY_SECTIONS, Scenario
from fedsim.scenario.yaml_tree import find_yaml_node_or_ancestor, is_null
from fedsim.strategies.clusters.clustered import Clustered
from fedsim.strategies.corrections.amplified_scaffold import AmplifiedScaffold
from fedsim.strategies.peers.asynchronous_gossip import AsynchronousGossip, ConstantMessageDelay, UniformMessageDelay

TWO_LEVELS = (TwoLevelProbabilities, TwoLevelRanks, TwoSpeeds)
SHARES_OF_CLIENTS = (LabelNoise, LabelSwap, *TWO_LEVELS)
"""The configs whose `share` is rounded to whole clients, and which accept none."""


def walk_scenario(scenario: Scenario) -> Iterator[tuple[Key, Any]]:
    """Yield each config of a run with its key, parents first."""
    for section in fields(scenario):
        if section.name not in STUDY_SECTIONS and section.name != "origin":
            yield from walk_configs(getattr(scenario, section.name), (section.name,))


def find_late_rounds(scenario: Scenario) -> ProblemIterator:
    """Yield (key path, warning) for each setting that would first act after the end."""
    for path, config in walk_scenario(scenario):
        unit = "round"
        last = scenario.rounds
        if isinstance(config, Step) and config.by == "step":
            unit = "local step"
            last = count_most_steps(scenario) or config.every + 1
        for key, first in _list_first_rounds(config).items():
            if first > last:
                yield (*path, key), f"is never reached: it needs {first:,} {unit}s, but there are {last:,}"


def count_most_steps(scenario: Scenario) -> int | None:
    """Return the most local steps that a client takes, or None if that depends on its examples."""
    lengths = [group.length for group in (scenario.groups or {}).values()] or [(None, None)]
    steps = [override_epochs_or_steps(scenario.client, *length).local_steps or 0 for length in lengths]
    return max(steps) if all(steps) else None


def explain_replacement_by_groups(scenario: Scenario, key: Key) -> str | None:
    """Return a warning if every group replaces this top-level key."""
    groups = (scenario.groups or {}).values()
    text = "has no effect, because every group has its own"
    match key:
        case ("participation", *inner) if inner[:1] not in (["select"], ["modulate"]):
            is_replaced = all(group.participation for group in groups)
            text += "; set `groups.NAME.participation`, or sample among all groups with `participation.select`"
        case ("client", "local_steps" | "local_epochs"):
            is_replaced = all(any(group.length) for group in groups)
        case ("devices", speed, *_):
            is_replaced = all(speed in group.speeds for group in groups)
        case _:
            return None
    return text if groups and is_replaced else None


def find_replaced_by_groups(scenario: Scenario) -> ProblemIterator:
    """Yield (key path, warning) for each top-level setting that every group replaces."""
    if not scenario.groups:
        return
    defaults = {
        ("participation", "kind"): "full",
        ("client", "local_steps"): scenario.client.work.default_steps,
        ("client", "local_epochs"): None,
        **{("devices", speed.name): getattr(Devices, speed.name) for speed in fields(GroupDevices)},
    }
    origin = scenario.origin
    for path, default in defaults.items():
        value = getattr(getattr(scenario, path[0]), path[1], None)
        # A stored scenario lists every default, so only an override shows that someone chose it.
        is_chosen = (
            origin is not None
            and value is not None
            and is_overridden(path, origin.history.overridden)
            and not is_null(find_yaml_node_or_ancestor(origin.tree, path))
        )
        if (is_chosen or value not in (None, default)) and (text := explain_replacement_by_groups(scenario, path)):
            yield path, text


def find_draws_of_absent_groups(scenario: Scenario) -> ProblemIterator:
    """Yield (key path, warning) if the top-level `uniform` spends places on a group that is not there."""
    groups = scenario.groups or {}
    is_uniform = any(isinstance(config, Uniform) for _, config in walk_configs(scenario.participation, ()))
    if not is_uniform or all(group.participation for group in groups.values()):
        return
    effect = "so these rounds have fewer participants than its `size`"
    remedy = "to sample only among those present, write `participation: {kind: full, select: {size: ...}}`"
    for name, group in groups.items():
        if group.joins_at > 1:
            cause = "`uniform` also draws the clients that have not joined yet"
            yield ("groups", name, "joins_at"), f"{cause}, {effect}; {remedy}"
        elif group.leaves_at is not None and group.leaves_at <= scenario.rounds:
            yield ("groups", name, "leaves_at"), f"`uniform` also draws the clients that have left, {effect}; {remedy}"


def _list_first_rounds(config: object) -> dict[str, int]:
    match config:
        case Attack(rounds=(first, _)):
            return {"rounds": first}
        case GroupMembers():
            return {"joins_at": config.joins_at, "leaves_at": config.leaves_at or 1}
        case Step():
            return {"every": config.every + 1}
        case Amplify() | AmplifiedScaffold():
            return {"period": config.period}
        case Staircase():
            return {"period": (config.period + 1) // 2 + 1}
        case Clustered() if config.after is not None:
            return {"after": config.after + 1}
        case AsynchronousGossip():
            return {"interval": config.interval[0]}
        case ConstantMessageDelay():
            return {"ticks": config.ticks + 1}
        case UniformMessageDelay():
            return {"low": config.low + 1}
    return {}


def list_trace_clocks(scenario: Scenario) -> Iterator[tuple[Key, float]]:
    """Yield the key and the value of each trace's `round_s`, also inside a combination of processes."""
    for path, config in walk_availability(scenario):
        if isinstance(round_s := getattr(config, "round_s", None), int | float):
            yield (*path, "round_s"), round_s


def find_zero_rate(scenario: Scenario, round: int) -> tuple[Key, str] | None:
    """Return the responsible key and a remedy if the clients' or the server's learning rate is 0 in a round."""
    client = scenario.client
    rule = scenario.strategy.rule
    lengthen = "lengthen the schedule, or give it a `min` above 0"
    if not client.get_lr(round):
        if not client.lr:
            return ("client", "lr"), "raise it"
        return (("client", "lr_decay"), "raise it") if client.schedule is None else (("client", "schedule"), lengthen)
    section = ("strategy",) if rule is scenario.strategy else ("strategy", "inner")
    if rule is None:
        return None
    if rule.server_lr == 0:
        return (*section, "server_lr"), "raise it"
    schedule = rule.server_schedule
    if schedule is not None and not schedule.get_lr(rule.server_lr, round):
        return (*section, "server_schedule"), lengthen
    return None


def find_rounds_at_zero_rate(scenario: Scenario) -> ProblemIterator:
    """Yield (key path, warning) if a learning rate falls to 0 before the run ends."""
    rounds = range(1, scenario.rounds + 1)
    if find_zero_rate(scenario, 1) is None and (zero := find_zero_rate(scenario, scenario.rounds)) is not None:
        first = rounds[bisect_left(rounds, True, key=lambda round: find_zero_rate(scenario, round) is not None)]
        yield zero[0], f"the learning rate is 0 from round {first:,} of {scenario.rounds:,}; {zero[1]}"


def find_rising_schedules(scenario: Scenario) -> ProblemIterator:
    """Yield (key path, warning) for each decay whose `min` is above the rate at which it starts."""
    decays: dict[Key, tuple[object, float]] = {("client", "schedule"): (scenario.client.schedule, scenario.client.lr)}
    if (rule := scenario.strategy.rule) is not None:
        section = ("strategy",) if rule is scenario.strategy else ("strategy", "inner")
        decays[*section, "server_schedule"] = rule.server_schedule, rule.server_lr
    for path, (schedule, rate) in decays.items():
        if isinstance(schedule, Cosine | Linear) and schedule.min > rate:
            text = f"the learning rate {rate:g} is below this `min`, so the schedule raises it to {schedule.min:g}"
            yield (*path, "min"), f"{text}; for a decay, lower `min`"


def find_empty_shares(scenario: Scenario, num_clients: int) -> ProblemIterator:
    """Yield (key path, warning) for each share that selects no client that trains. A share of 0 is intended."""
    sizes: dict[Key, int] = {(): num_clients}
    if scenario.groups:
        ends = compute_boundaries(list(scenario.groups.values()), num_clients)
        sizes |= {("groups", name): ends[k + 1] - ends[k] for k, name in enumerate(scenario.groups)}
    for path, config in walk_scenario(scenario):
        size = next(sizes[path[:end]] for end in range(len(path), -1, -1) if path[:end] in sizes)
        if isinstance(config, Groups):
            ends = config.compute_client_id_boundaries(size)
            sizes |= {(*path, "groups", str(k)): ends[k + 1] - ends[k] for k in range(len(config.groups))}
        elif isinstance(config, SHARES_OF_CLIENTS) and config.share and config.share < 1:
            count = round(config.share * size)
            subject = f"{config.share:g} of {size:,} clients rounds to"
            if count == 0:
                yield (*path, "share"), f"has no effect, because {subject} none; raise it"
            elif count == size and isinstance(config, TWO_LEVELS):
                yield (*path, "share"), f"{subject} all of them, so `low` has no effect; lower it"
    yield from _find_held_out_attackers(scenario, num_clients)


def _find_held_out_attackers(scenario: Scenario, num_clients: int) -> ProblemIterator:
    attack = scenario.attack
    share = scenario.evaluate.held_out
    if attack is None or share is None or not 0 < round(share * num_clients) < num_clients:
        return
    attackers = attack.choose_attackers(num_clients, scenario.seed).mask
    if count := int((attackers & draw_held_out_clients(share, num_clients, scenario.effective_data_seed)).sum()):
        text = f"with seed {scenario.seed}, evaluate.held_out removes {count} of the {attackers.sum()} attackers"
        key = "share" if attack.clients is None else "clients"
        yield ("attack", key), f"{text}, which then never train; list other clients in `attack.clients`"
