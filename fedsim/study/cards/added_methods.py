"""`--add`: make a method an entry of a card, with the card's budget for tuning."""

from __future__ import annotations

import logging
import os
from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from fedsim.core import ScenarioError
from fedsim.core.config.serialization import serialize_config_value
from fedsim.metrics import MetricsConfig
from fedsim.scenario import Scenario, Variant, override, parse_yaml_text
from fedsim.scenario.card import Card
from fedsim.scenario.checks.warnings import find_setting_warnings
from fedsim.scenario.paper_names import find_method_parts, format_method_name
from fedsim.study.comparison.compared_methods import name_entries
from fedsim.study.comparison.strategy_lists import (
    CommandLineScenarioVariant,
    append_scenario_variants,
    get_compared_methods_by_label,
    parse_strategies,
)
from fedsim.study.execution.run_execution import PlannedRun
from fedsim.study.execution.runner import StudyRunner
from fedsim.study.tuning.tuning_options import CandidateValues, qualify_key
from fedsim.system.signals import StopSignals

log = logging.getLogger(__name__)

_CHECKED_ROUNDS = 2
_OBJECTIVE_OPTIONS = ("weights", "server_weight_decay")
"""These options of a strategy say what is minimized, not how, so a fair comparison keeps them equal."""
_SERVER_RATE = "strategy.server_lr"


def add_methods(scenario: Scenario, methods: Sequence[str], report: Callable[[str], None]) -> Scenario:
    """Append methods, written as for `--strategies`, to a card's entries."""
    shared = _find_shared_objective(scenario)
    for name, options in (method for text in methods for method in parse_strategies(text)):
        entry = _build_entry(name, options)
        while entry["name"] in get_compared_methods_by_label(scenario):
            entry["name"] += " (added)"
        try:
            extended = _append_entry(scenario, entry)
        except ScenarioError:
            if scenario.probe is None:
                raise
            entry["probe"] = None
            extended = _append_entry(scenario, entry)
            report(f"{entry['name']} runs without the probe, which does not apply to it")
        strategy = _list_strategies(extended)[entry["name"]]
        for option, value in shared.items():
            key = qualify_key(option)
            if key in entry or serialize_config_value(getattr(strategy, option, None)) == value:
                continue
            try:
                _append_entry(scenario, entry | {key: value})
            except ScenarioError:
                report(f"{entry['name']} cannot take `{option}: {value}`, which all of the card's entries have")
            else:
                entry[key] = value
                report(f"{entry['name']} takes `{option}: {value}` from the card's entries")
        entry["label"] = _name_method(scenario, strategy, options)
        extended = _append_entry(scenario, entry)
        position = f"compare.{len(get_compared_methods_by_label(scenario))}."
        for warning in find_setting_warnings(extended):
            if warning.key.startswith(position):
                log.warning("--add %s: %s: %s", entry["name"], warning.key.removeprefix(position), warning.message)
        scenario = extended
    return scenario


def _name_method(card: Scenario, strategy: Any, options: dict[str, str]) -> str:
    """Return a method's name in its paper, with the options on the command line. No entry of the card has it."""
    entries = get_compared_methods_by_label(card)
    scenarios = {
        label: entry.scenario if isinstance(entry, Variant) else replace(card, strategy=entry)
        for label, entry in entries.items()
    }
    taken = name_entries(card, entries, scenarios, (), ()).values()
    part = find_method_parts(replace(card, strategy=strategy))["strategy"]
    name = format_method_name({"strategy": part}, part["options"], [*map(" = ".join, options.items())])
    while name in taken:
        name += " (added)"
    return name


def _list_strategies(scenario: Scenario) -> dict[str, Any]:
    return {
        label: entry.scenario.strategy if isinstance(entry, Variant) else entry
        for label, entry in get_compared_methods_by_label(scenario).items()
    }


def _find_shared_objective(scenario: Scenario) -> dict[str, Any]:
    strategies = _list_strategies(scenario).values()
    shared = {}
    for option in _OBJECTIVE_OPTIONS:
        first, *others = (serialize_config_value(getattr(strategy, option, None)) for strategy in strategies)
        if first and all(value == first for value in others):
            shared[option] = first
    return shared


def _build_entry(name: str, options: dict[str, str]) -> dict[str, Any]:
    file, _, member = name.rpartition(":")
    # A path on the command line starts at the working folder, not at the card's.
    reference = f"{os.path.abspath(os.path.expanduser(file))}:{member}" if file.endswith(".py") else name
    entry: dict[str, Any] = {"name": ":".join([member, *map("=".join, options.items())])}
    entry["strategy"] = {"name": reference}
    return entry | {qualify_key(key): parse_yaml_text(value) for key, value in options.items()}


def _append_entry(scenario: Scenario, entry: dict[str, Any]) -> Scenario:
    entries = append_scenario_variants(scenario, None, [CommandLineScenarioVariant(entry)], ())
    try:
        return override(scenario, [("compare", entries)])
    except ScenarioError as error:
        problems = [
            replace(problem, file=f"--add {entry['name']}", line=1, column=0, key=problem.key.split(".", 2)[-1])
            for problem in error.problems
        ]
        raise ScenarioError(problems or str(error)) from None


def mark_oracles(card: Card, runs: Sequence[PlannedRun], report: Callable[[str], None]) -> Card:
    """On a card that has oracles, add the entries of the runs that need the true probabilities."""
    if not card.oracles:
        return card
    for run in runs:
        strategy = run.scenario.strategy
        if run.entry not in card.oracles and (strategy.rule or strategy).needs_probabilities():
            report(f"{run.entry} reads the true probabilities, so it is marked as an oracle and cannot win")
            card = replace(card, oracles=(*card.oracles, run.entry))
    return card


def scale_server_rates(grid: CandidateValues, scenario: Scenario, label: str) -> CandidateValues:
    """Scale the card's server rates by an entry's default rate over the first entry's.

    An adaptive method, whose default is 0.01, learns nothing at FedAvg's rates.
    """
    rates = {name: getattr(type(one), "server_lr", None) for name, one in _list_strategies(scenario).items()}
    own = rates[label]
    first = next(iter(rates.values()))
    if _SERVER_RATE not in grid or not own or not first or own == first:
        return grid
    return {**grid, _SERVER_RATE: tuple(float(f"{rate * own / first:.6g}") for rate in grid[_SERVER_RATE])}


def check_method_runs(run: PlannedRun, signals: StopSignals) -> float | None:
    """Try two rounds in a temporary folder, so that a broken method fails before the study starts.

    Return the seconds of a round with its share of an evaluation, or None if the method has diverged.
    """
    from fedsim.core.run_files import ERROR_LOG

    short = replace(run.scenario, rounds=_CHECKED_ROUNDS, metrics=MetricsConfig(), checkpoint=None)
    with TemporaryDirectory(prefix="fedsim-") as folder:
        runner = StudyRunner(Path(folder), 1, overwrite=False, signals=signals, on_progress=None)
        (result,) = runner.run([replace(run, scenario=short)], lambda *_: None, lambda *_: None)
        if result.status == "failed":
            message = f"--add {run.entry}: {result.error}"
            # The message points to this file, which is about to be deleted.
            if (log := result.folder / ERROR_LOG).exists():
                message = message.replace(f"in {log}", "below") + "\n" + log.read_text("utf-8").rstrip()
            raise ScenarioError(message)
    timing = result.summary.get("timing")
    if result.exit_code or not timing:
        return None
    return timing["round_s_median"] + timing["evaluate_s"] / min(run.scenario.evaluate.every, run.scenario.rounds)
