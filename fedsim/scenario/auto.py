"""Replace `strategy: auto` by explicit values, or say why it does not suit a scenario.

scenarios/cards/untuned.md has the evidence for the values and for the refusals.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import replace
from typing import Any

from fedsim.core.strategy_traits import read_traits
from fedsim.models.huggingface import HuggingFace
from fedsim.models.lora import find_lora
from fedsim.optimizers.server.fixed_muon import FixedMuon
from fedsim.scenario.checks.needs import check_needs
from fedsim.scenario.checks.triggers import ProblemIterator
from fedsim.scenario.scenario import Scenario
from fedsim.scenario.yaml_tree import MappingNode, find_yaml_node_at_path
from fedsim.strategies.shorthands.auto import Auto

log = logging.getLogger(__name__)

CLIENT_LR = 0.01
CLIP_NORM = 10.0
WARM_SERVER_LR = 0.3
TUNE_INSTEAD = "remove auto, write `compare: [fedavgm, fedavg_muon]` and `tune: auto`, and run `fedsim compare`"


def expand_auto(sections: dict[str, Any], tree: MappingNode) -> tuple[str, ...]:
    """Put the rule and the values of `auto` into a scenario's valid sections, and return the keys that it supplied."""
    sections["strategy"] = sections["strategy"].expand()
    supplied = []
    for name, key, value in _propose_values(sections):
        is_written = find_yaml_node_at_path(tree, (name, key)) is not None
        changed = {**sections, name: replace(sections[name], **{key: value})}
        # Some methods cannot clip or average.
        if not is_written and _count_conflicts(changed) <= _count_conflicts(sections):
            sections.update(changed)
            supplied.append(f"{name}.{key}")
    return tuple(supplied)


def _propose_values(sections: Mapping[str, Any]) -> Iterator[tuple[str, str, float]]:
    if sections["model"].initial_weights_source is not None:
        yield "strategy", "server_lr", WARM_SERVER_LR
    client = sections["client"]
    if client.app is None and client.work.name == "sgd" and client.optimizer == "sgd":
        yield "client", "lr", CLIENT_LR
        yield "client", "clip_norm", CLIP_NORM
    if window := choose_window(sections["rounds"]):
        yield "server", "average_rounds", window


def choose_window(rounds: int) -> int | None:
    """Return a tenth of the rounds, or None if that leaves nothing to average."""
    return rounds // 10 if rounds >= 20 else None


def _count_conflicts(sections: Mapping[str, Any]) -> int:
    return len(list(check_needs(sections, per_strategy=False)))


def find_refusals(auto: Auto, sections: Mapping[str, Any]) -> ProblemIterator:
    """Yield why one untuned run is not known to match tuning here."""
    model = sections["model"]
    # Warm starts were tried only with the plain built-in networks.
    is_untried_start = model.is_custom_module and model.initial_weights_source is not None
    if not isinstance(auto.server_optimizer, FixedMuon):
        yield ("strategy", "server_optimizer"), f"auto uses fixed_muon; for another, set name: {auto.expand().name}"
    elif sections["privacy"] is not None:
        yield ("strategy",), f"auto can trail tuning under privacy noise; {TUNE_INSTEAD}"
    elif isinstance(model, HuggingFace) or find_lora(model) is not None or is_untried_start:
        yield ("strategy",), f"auto knows no step length that suits LoRA or this pretrained model; {TUNE_INSTEAD}"


def get_supplied_keys(scenario: Scenario) -> tuple[str, ...] | None:
    """Return the keys that `auto` supplied, or None if the scenario has another strategy."""
    return None if scenario.origin is None else scenario.origin.supplied_by_auto


def describe_choice(scenario: Scenario) -> str:
    """Return the line that says what `auto` chose."""
    values = [f"{read_traits(scenario.strategy).name} with fixed_muon"]
    for key in get_supplied_keys(scenario) or ():
        section, name = key.split(".")
        values.append(f"{key}={getattr(getattr(scenario, section), name):g}")
    return f"auto chose {', '.join(values)}"


def log_choices(runs: Iterable[Scenario]) -> None:
    """Say once what `auto` chose for each of a study's runs that has it."""
    for line in dict.fromkeys(describe_choice(run) for run in runs if get_supplied_keys(run) is not None):
        log.warning("strategy: note: %s", line)
