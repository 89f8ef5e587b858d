"""Parse and label what a comparison compares: strategies, and variants that change other scenario keys.

On the command line, strategies are comma-separated, each written as `name` or `name:option=value`. In a file, each is
an entry of `compare:` in the same form as `strategy:`. Only a bare name inherits the options of the scenario's
`strategy:`, if that is its name and no other entry has it.
"""

from __future__ import annotations

import json
import os
from collections.abc import Container, Iterable, Iterator, Mapping, Sequence
from dataclasses import MISSING, fields, replace
from typing import Any, cast

from fedsim.core import Problem, Rule, ScenarioError, Strategy
from fedsim.core.addresses import hide_option
from fedsim.core.config.explicit_keys import get_implied_defaults, list_implied_keys
from fedsim.core.config.key_aliases import replace_key_aliases
from fedsim.core.config.serialization import format_option_value_for_label, get_config_options, serialize_config_value
from fedsim.core.strategy_traits import read_traits
from fedsim.optimizers.server.muon import MuonBase
from fedsim.scenario import (
    STUDY_SECTIONS,
    Scenario,
    Variant,
    convert_to_yaml_value,
    from_dict,
    load,
    override,
    parse_yaml_text,
    to_mapping,
)
from fedsim.scenario.auto import get_supplied_keys
from fedsim.scenario.config_types import get_config_keys
from fedsim.scenario.default_nodes import unset_gpu_nodes
from fedsim.scenario.error_messages import did_you_mean
from fedsim.scenario.history import KeyPath
from fedsim.scenario.loading import rebuild
from fedsim.scenario.ready_made_entries import READY_MADE
from fedsim.scenario.references import list_intact_references
from fedsim.scenario.yaml_tree import Node, find_yaml_node_at_path, is_bare_name, yaml_node_to_python_value
from fedsim.strategies import get_catalog
from fedsim.strategies.plugin import EXTENSION_POINT
from fedsim.strategies.stock import StockFlowerStrategy

StrategySpec = str | Mapping[str, Any] | Rule
StrategySpecs = StrategySpec | Iterable[StrategySpec]


def parse_strategies(text: str) -> list[tuple[str, dict[str, str]]]:
    """Parse `--strategies` into (name, options) pairs. The values remain YAML text.

    >>> parse_strategies("fedavg,fedstale:beta=0.3:server_lr=0.5,mifa:server_optimizer={kind: adam, tau: 0.1}")[1:]
    [('fedstale', {'beta': '0.3', 'server_lr': '0.5'}), ('mifa', {'server_optimizer': '{kind: adam, tau: 0.1}'})]

    A plugin reference contains a colon:

    >>> parse_strategies("./rule.py:Fading:fade=0.05")
    [('./rule.py:Fading', {'fade': '0.05'})]

    An item without a name is another option of the preceding strategy:

    >>> parse_strategies("fedstale:beta=0.3,server_lr=0.5")
    [('fedstale', {'beta': '0.3', 'server_lr': '0.5'})]

    A bare number repeats the preceding strategy with another value for its last option:

    >>> parse_strategies("fedstale:beta=0,0.5,1")
    [('fedstale', {'beta': '0'}), ('fedstale', {'beta': '0.5'}), ('fedstale', {'beta': '1'})]

    Raises ScenarioError if the syntax is invalid.
    """
    parsed: list[tuple[str, dict[str, str]]] = []
    for item in _split_outside_brackets(text, ","):
        if parsed and parsed[-1][1] and _is_yaml_number(item):
            name, before = parsed[-1]
            parsed.append((name, before | {[*before][-1]: item}))
            continue
        name, *options = _split_outside_brackets(item, ":")
        if options and "=" not in options[0] and "=" not in name and name not in get_catalog():  # ./file.py:Name
            name = f"{name}:{options[0]}"
            options = options[1:]
        if "=" in name and parsed and not options:
            options = [name]
            name = parsed[-1][0]
        else:
            parsed.append((name, {}))
        if not name or "=" in name:
            raise ScenarioError(
                f"--strategies: {item!r} names no strategy; write name or name:option=value, for instance "
                "fedavg,fedstale:beta=0.3"
            )
        for option in options:
            key, equals, value = option.partition("=")
            if not equals or not key.strip() or not value.strip():
                raise ScenarioError(f"--strategies: {item!r}: write {name}:option=value, got {option!r}")
            parsed[-1][1][key.strip()] = value.strip()
    return parsed


def _is_yaml_number(text: str) -> bool:
    return isinstance(parse_yaml_text(text), int | float) and text[:1] in "+-.0123456789"


def _split_outside_brackets(text: str, separator: str) -> list[str]:
    """Split text at each separator that is not inside brackets, and strip the whitespace around each part."""
    parts = [""]
    depth = 0
    for letter in text:
        depth += (letter in "[{(") - (letter in "]})")
        if letter == separator and depth <= 0:
            parts.append("")
        else:
            parts[-1] += letter
    return [part.strip() for part in parts]


def _to_strategy_list(strategies: StrategySpecs) -> list[Any]:
    is_single = isinstance(strategies, str | Mapping) or not isinstance(strategies, Iterable)
    return [strategies] if is_single else list(cast(Iterable[StrategySpec], strategies))


def format_strategies_as_override(strategies: StrategySpecs) -> str:
    """Convert a list of strategies to the scenario override `compare=[...]`, so that the scenario validates them.

    >>> format_strategies_as_override("fedavg,fedstale:beta=0.3")
    'compare=[fedavg, {"name": fedstale, "beta": 0.3}]'
    >>> format_strategies_as_override(["mifa", {"name": "fedstale", "beta": 0.3}])
    'compare=[mifa, {"name": "fedstale", "beta": 0.3}]'
    """
    blocks = []
    for strategy in _to_strategy_list(strategies):
        if isinstance(strategy, str):
            for name, options in parse_strategies(strategy):
                _reject_unknown_strategy(name, options)
                # The values are already YAML text.
                inner = "".join(f", {json.dumps(key)}: {value}" for key, value in options.items())
                quoted = json.dumps(name, ensure_ascii=False) if ":" in name else name
                is_bare = not options and name.isidentifier()
                blocks.append(name if is_bare else f'{{"name": {quoted}{inner}}}')
        else:
            blocks.append(json.dumps(convert_to_yaml_value(strategy, "compare"), ensure_ascii=False))
    return f"compare=[{', '.join(blocks)}]"


def _reject_unknown_strategy(name: str, options: Iterable[str]) -> None:
    """Raise ScenarioError for an entry of `--strategies` with an unknown name, such as `fedavgg:client.lr=0.1`.

    An entry that sets scenario keys looks like a user-defined scenario variant. Without this check, a misspelled
    strategy name would be accepted as the label of such a variant.
    """
    has_scenario_keys = any(key.partition(".")[0] in get_config_keys(Scenario) for key in options)
    if has_scenario_keys and name not in {*get_catalog(), *READY_MADE} and not EXTENSION_POINT.is_plugin_name(name):
        hint = f"; {stock}" if (stock := StockFlowerStrategy.suggest_usage(name)) else did_you_mean(name, get_catalog())
        raise ScenarioError(f"--strategies: unknown strategy {name!r}{hint}")


def _build_compare_section_override(strategies: StrategySpecs) -> str | tuple[str, Any]:
    """Return a scenario override that puts the given strategies in the scenario's `compare:` section."""
    blocks = _to_strategy_list(strategies)
    try:
        return format_strategies_as_override(blocks)
    except TypeError:
        # Python objects cannot be written as text, so they are passed unchanged.
        entries: list[Any] = []
        for strategy in blocks:
            entries += (
                parse_yaml_text(format_strategies_as_override(strategy).partition("=")[2])
                if isinstance(strategy, str)
                else [strategy]
            )
        return "compare", entries


def attribute_errors_to_cli_options(
    error: ScenarioError, number: int, compare_override: str | tuple[str, Any], strategies: StrategySpecs
) -> ScenarioError:
    """Rewrite a validation error so that it names the command-line option at fault: `--strategies` or `--variant`.

    fedsim merges both options into one scenario override, `compare=[...]`. The original error therefore names an
    override that the user never typed.

    Parameters
    ----------
    error : the error to rewrite.
    number : the position of the merged override among all overrides. The first position is 1.
    compare_override : the merged override.
    strategies : the strategies from `--strategies`, followed by the variants from `--variant`.
    """
    if not error.problems:
        return error
    listed = (
        parse_yaml_text(compare_override.partition("=")[2])
        if isinstance(compare_override, str)
        else compare_override[1]
    ) or ()
    option_names = (
        [f"{entry.option} {entry['name']}" for entry in strategies if isinstance(entry, CommandLineScenarioVariant)]
        if isinstance(strategies, list)
        else []
    )
    variants = {str(index): name for index, name in enumerate(option_names, start=len(listed) - len(option_names))}

    def relocate(problem: Problem) -> Problem:
        if (problem.line, problem.column) != (number, 0):
            return problem
        _, index, key = [*problem.key.split(".", 2), "", ""][:3]
        if index in variants:
            return replace(problem, file=variants[index], key=key)
        return replace(problem, file="--strategies", line=1, column=1)

    return ScenarioError([relocate(problem) for problem in error.problems])


class CommandLineScenarioVariant(dict[str, Any]):
    """A set of scenario changes to compare, as a dict of dotted keys. It comes from the `--variant` option."""

    option = "--variant"


def parse_scenario_variant(text: str) -> CommandLineScenarioVariant:
    """Parse `--variant NAME:key=value,...`, with dotted keys and YAML values.

    >>> parse_scenario_variant("all, x10:strategy={name: fedavg},client.lr=0.05,client.local_steps=2")
    {'name': 'all, x10', 'strategy': {'name': 'fedavg'}, 'client.lr': 0.05, 'client.local_steps': 2}

    Raises ScenarioError if the syntax is invalid.
    """
    name, colon, rest = text.partition(":")
    variant = CommandLineScenarioVariant(name=name.strip())
    if colon:
        for option in _split_outside_brackets(rest, ","):
            key, equals, value = option.partition("=")
            if not equals or not key.strip() or not value.strip():
                raise ScenarioError(f"--variant: {text!r}: write NAME:key=value,..., got {option!r}")
            variant[key.strip()] = parse_yaml_text(value)
    if not variant["name"] or len(variant) == 1:
        raise ScenarioError(f"--variant: {text!r}: write NAME:key=value,..., for instance 'x10:client.lr=0.05'")
    known = get_config_keys(Scenario)
    if variant["name"] not in get_catalog() and not EXTENSION_POINT.is_plugin_name(variant["name"]):
        sections = [key.partition(".")[0] for key in variant if key != "name"]
        # Without this check, the entry would be reported as a strategy with a misspelled name.
        if not any(section in known or did_you_mean(section, known) for section in sections):
            raise ScenarioError(f"--variant {variant['name']}: {sections[0]}: unknown scenario key")
    return variant


def append_scenario_variants(
    source: str | os.PathLike[str] | Mapping[str, Any] | Scenario,
    strategies: StrategySpecs | None,
    variants: Sequence[str | CommandLineScenarioVariant],
    overrides: Sequence[str | tuple[str, Any]],
) -> StrategySpecs | None:
    """Return the list of strategies to compare, with the scenario variants from `--variant` appended.

    If `strategies` is None, the list starts with the scenario's `compare:` entries, or else with its `strategy:`.
    """
    if not variants:
        return strategies
    if strategies is None:
        scenario = load_scenario_with_strategies(source, None, overrides)
        listed = scenario.origin.tree.entries.get("compare") if scenario.origin is not None else None
        entries = (
            yaml_node_to_python_value(listed.node)
            if listed is not None
            else [serialize_config_value(scenario.strategy, implied=False)]
        )
    else:
        entries = _to_strategy_list(strategies)
    return [
        *entries,
        *(parse_scenario_variant(variant) if isinstance(variant, str) else variant for variant in variants),
    ]


def load_scenario_with_strategies(
    source: str | os.PathLike[str] | Mapping[str, Any] | Scenario,
    strategies: StrategySpecs | None,
    overrides: Sequence[str | tuple[str, Any]],
) -> Scenario:
    """Load a scenario, and replace its `compare:` list with `strategies` unless that is None.

    Raises ScenarioError with every problem in the scenario, the overrides and the strategies.
    """
    options: list[str | tuple[str, Any]] = (
        [*overrides] if strategies is None else [*overrides, _build_compare_section_override(strategies)]
    )
    try:
        if isinstance(source, Scenario):
            return override(source, options) if options else source
        return from_dict(source, options) if isinstance(source, Mapping) else load(source, options)
    except ScenarioError as error:
        raise (
            error
            if strategies is None
            else attribute_errors_to_cli_options(error, len(options), options[-1], strategies)
        ) from None


def build_strategy_label(rule: Strategy, without: Container[str] = ()) -> str:
    """Return a strategy's label for tables and plots: its name, followed by the options that the user changed.

    An option is left out if it has its default value, if the strategy's name already implies its value, or if it is
    listed in the argument `without`.

    >>> from fedsim.strategies.fedstale import FedStale
    >>> from fedsim.strategies.corrections.scaffold import Scaffold
    >>> build_strategy_label(FedStale(beta=0.3, on_empty="skip")), build_strategy_label(FedStale(correction=Scaffold()))
    ('fedstale:beta=0.3:on_empty=skip', 'fedstale:correction=scaffold')
    """
    return ":".join(
        [
            str(read_traits(rule).name),
            *(
                f"{key}={format_option_value_for_label(hide_option(key, value))}"
                for key, value in _list_non_default_options(rule)
                if key not in without
            ),
        ]
    )


def _list_non_default_options(rule: Strategy) -> Iterator[tuple[str, Any]]:
    """Yield the (name, value) of each strategy option that differs from its default. These appear in its label."""
    preset = {**get_implied_defaults(rule), **read_traits(rule).preset_values}
    implied = list_implied_keys(rule)
    for field in fields(rule):
        if field.name in implied:
            continue
        default = field.default_factory() if field.default_factory is not MISSING else field.default
        value = getattr(rule, field.name)
        if field.name != "name" and field.init and (value != default or value != preset.get(field.name, value)):
            yield field.name, value


def get_compared_methods_by_label(scenario: Scenario, tuned: Container[str] = ()) -> dict[str, Any]:
    """Return the strategies and variants in a scenario's `compare:` section, as a dict keyed by their labels.

    If the scenario has no such section, the dict holds only the scenario's own strategy. Its label then omits the
    options listed in `tuned`, because hyperparameter tuning will change their values.

    Raises ScenarioError if an entry is listed twice.
    """
    variants = {
        variant.position: variant for variant in (scenario.origin.variants if scenario.origin is not None else ())
    }
    rules = list(scenario.compare or ())
    if scenario.compare is None and not variants:
        return {build_strategy_label(scenario.strategy, without=tuned): scenario.strategy}
    # Variants keep their positions in the file, and strategies fill the remaining ones.
    entries = [variants.get(position) or rules.pop(0) for position in range(len(rules) + len(variants))]
    by_label: dict[str, Any] = {}
    for position, rule in enumerate(entries):
        if isinstance(rule, Variant):
            if rule.name in by_label:
                raise ScenarioError(f"compare: two entries are named {rule.name!r}; rename one")
            by_label[rule.name] = rule
            continue
        node = _find_entry_node(scenario, position)
        name = str(read_traits(rule).name) if is_bare_name(node) else build_strategy_label(rule)
        if rule in by_label.values():
            raise ScenarioError(f"compare: {name} is listed twice; remove one, and use --seeds for repeated runs")
        number = 2
        while name in by_label:
            name = f"{build_strategy_label(rule)} #{number}"
            number = number + 1
        by_label[name] = rule
    return by_label


def find_explicitly_set_keys(scenario: Scenario, entries: Mapping[str, Any]) -> dict[str, tuple[str, ...]]:
    """Return the scenario keys, such as `strategy.beta`, that each entry of the `compare:` section sets explicitly.

    The result maps each entry's label to its keys. A scenario without that section has one entry, with no keys.
    """
    if scenario.compare is None and not any(isinstance(entry, Variant) for entry in entries.values()):
        return dict.fromkeys(entries, ())
    keys = {}
    for position, (name, entry) in enumerate(entries.items()):
        if isinstance(entry, Variant):
            keys[name] = entry.overridden_keys
            continue
        node = _find_entry_node(scenario, position)
        written = {replace_key_aliases(f"strategy.{key}") for key in getattr(node, "entries", ())}
        # A rule object or a saved scenario lists every option, so only its values show what the user chose.
        if written >= {f"strategy.{key}" for key in get_config_options(entry, implied=False)}:
            written = set()
        own = written | {f"strategy.{key}" for key, _ in _list_non_default_options(entry)}
        if isinstance(muon := getattr(entry, "server_optimizer", None), MuonBase):
            # Choosing Muon leaves its options open.
            options = {field.name for field in fields(muon) if getattr(muon, field.name) != field.default}
            if written and node is not None:
                options.update(getattr(find_yaml_node_at_path(node, ("server_optimizer",)), "entries", ()))
            own = own - {"strategy.server_optimizer"} | {f"strategy.server_optimizer.{key}" for key in options}
        keys[name] = tuple(own)
    return keys


def list_auto_entries(scenario: Scenario, entries: Mapping[str, Any]) -> dict[str, Scenario]:
    """Return the entries whose strategy is `auto`, each with the scenario in which it was expanded."""
    written = {label: entry.scenario for label, entry in entries.items() if isinstance(entry, Variant)}
    written |= {label: scenario for label, entry in entries.items() if entry is scenario.strategy}
    return {label: one for label, one in written.items() if get_supplied_keys(one) is not None}


def replace_strategy(scenario: Scenario, rule: Strategy, name: str) -> Scenario:
    """Return a validated copy of the scenario with another strategy.

    Raises ScenarioError with every reason why the strategy does not fit the scenario.
    """
    mapping = {key: value for key, value in to_mapping(unset_gpu_nodes(scenario)).items() if key not in STUDY_SECTIONS}
    if rule != scenario.strategy:
        # The values of `auto` do not suit its rivals.
        for section, option in (key.split(".") for key in get_supplied_keys(scenario) or ()):
            del mapping[section][option]
    mapping["strategy"] = serialize_config_value(rule, implied=False)
    mapping["name"] = f"{scenario.name[: 198 - len(name)]}: {name}"  # Names are limited to 200 characters.
    try:
        return rebuild(mapping, scenario.folder, _list_entry_references(scenario, rule))
    except ScenarioError as error:
        raise ScenarioError([replace(problem, file=f"--strategies {name}") for problem in error.problems]) from None


def _list_entry_references(scenario: Scenario, rule: Strategy) -> dict[KeyPath, KeyPath]:
    """Return the references that remain when `rule` becomes the strategy, so that they follow what tuning changes."""
    entries = [("compare", str(index)) for index, entry in enumerate(scenario.compare or ()) if entry is rule]
    references = {}
    for path, target in list_intact_references(scenario).items():
        if path[:2] in entries and target[0] not in {"strategy", *STUDY_SECTIONS}:
            references["strategy", *path[2:]] = target
        elif path[0] != "strategy" or rule is scenario.strategy:
            references[path] = target
    return references


def merge_scenario_errors(errors: Sequence[tuple[str, ScenarioError]]) -> ScenarioError:
    """Merge the validation errors of several strategies' scenarios into one error that lists each problem once."""
    problems: list[Problem] = []
    for name, error in errors:
        problems += error.problems or [Problem(f"--strategies {name}", 1, 1, "", str(error))]
    return ScenarioError(list(dict.fromkeys(problems)))


def _find_entry_node(scenario: Scenario, position: int) -> Node | None:
    if scenario.origin is None:
        return None
    return find_yaml_node_at_path(scenario.origin.tree, ("compare", str(position)))
