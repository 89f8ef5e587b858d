"""Build the variants for `fedsim compare --personal`: one per personalization method, plus two baselines."""

from __future__ import annotations

import os
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from fedsim.core import ScenarioError
from fedsim.core.config.serialization import serialize_config_value
from fedsim.scenario import Scenario, parse_yaml_text
from fedsim.study.comparison.strategy_lists import (
    CommandLineScenarioVariant,
    StrategySpecs,
    append_scenario_variants,
    load_scenario_with_strategies,
    parse_strategies,
)

# The baselines: local training only, and FedAvg with fine-tuning before each evaluation.
LOCAL = "local"
FINETUNE = "finetune"


class PersonalizationVariant(CommandLineScenarioVariant):
    """A personalization method to compare, as a dict of scenario keys. It comes from the `--personal` option."""

    option = "--personal"


def add_personalization_variants(
    source: str | os.PathLike[str] | Mapping[str, Any] | Scenario,
    strategies: StrategySpecs | None,
    methods: str | Iterable[str],
    overrides: Sequence[str | tuple[str, Any]],
) -> tuple[StrategySpecs | None, list[str | tuple[str, Any]]]:
    """Add personalization methods to a comparison, with local-only training and fine-tuning as baselines.

    Returns the extended list of strategies, and the extended list of scenario overrides. The overrides turn on
    per-client evaluation, which is needed to compare personalized models.

    Raises
    ------
    ScenarioError : the scenario or the list of methods is invalid.
    """
    scenario = load_scenario_with_strategies(source, None, overrides)
    variants = build_personalization_variants(methods)
    if scenario.personal is not None:
        configured = serialize_config_value(scenario.personal)
        for variant in variants:  # The scenario's options, such as `private`, still hold for its own method.
            if (variant.get("personal") or {}).get("method") == configured["method"]:
                variant["personal"] = configured | variant["personal"]
        if strategies is None and scenario.compare is None and not (scenario.origin and scenario.origin.variants):
            # The scenario's own entry is named after its strategy, so it must not be personalized.
            overrides = [*overrides, "personal=null"]
    if scenario.evaluate.clients is None:
        overrides = [*overrides, "evaluate.clients=all"]
    return append_scenario_variants(source, strategies, variants, overrides), [*overrides]


def build_personalization_variants(methods: str | Iterable[str]) -> list[CommandLineScenarioVariant]:
    """Return a scenario variant for each personalization method, plus the baselines `local` and `finetune`.

    Methods are written as `name:option=value,...`. To set a baseline's options, list the baseline as one of the
    methods. It then appears only once in the result.

    >>> [variant["name"] for variant in build_personalization_variants("ditto:proximal_mu=0.1,finetune:epochs=3")]
    ['ditto:proximal_mu=0.1', 'finetune:epochs=3', 'local']

    Raises
    ------
    ScenarioError : the syntax is invalid, or `finetune` has an unknown option.
    """
    try:
        listed = parse_strategies(methods if isinstance(methods, str) else ",".join(methods))
    except ScenarioError as error:
        raise ScenarioError("--personal: write method or method:option=value, as in fedper,apfl:alpha=0.5") from error
    listed += [(name, {}) for name in (LOCAL, FINETUNE) if all(name != given for given, _ in listed)]
    return [_build_personalization_variant(name, options) for name, options in listed]


def _build_personalization_variant(name: str, options: dict[str, str]) -> CommandLineScenarioVariant:
    variant = PersonalizationVariant(name=":".join([name, *(f"{key}={value}" for key, value in options.items())]))
    values = {key: parse_yaml_text(value) for key, value in options.items()}
    if name == FINETUNE:
        if unknown := sorted(values.keys() - {"epochs", "lr"}):
            raise ScenarioError(f"--personal: {FINETUNE} has only the options epochs and lr, got {unknown[0]}")
        variant |= {"personal": None, "strategy": {"name": "fedavg"}}
        variant["evaluate.personal_epochs"] = values.get("epochs", 1)
        if "lr" in values:
            variant["evaluate.personal_lr"] = values["lr"]
    elif name != LOCAL:
        variant["personal"] = {"method": name, **values}
    # Without options, `local` is the ready-made entry.
    elif values:
        variant |= {"personal": {"method": name, **values}, "strategy": {"name": "fedavg"}}
    return variant
