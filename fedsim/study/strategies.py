"""Parse and label the entries of a comparison: strategies and variants. The code calls an entry a line.

On the command line, strategies are comma-separated, each written as `name` or `name:option=value`. In a file, each is
an item of `compare:` in the same form as `strategy:`. An entry inherits nothing from the scenario's `strategy:`
section.
"""

from __future__ import annotations

import json
import os
from collections.abc import Container, Iterable, Iterator, Mapping, Sequence
from dataclasses import MISSING, fields, replace
from typing import Any, cast

from fedsim.core import Problem, Rule, ScenarioError
from fedsim.core.config.plain import format_short_value, plain_value
from fedsim.scenario import OF_A_STUDY, Scenario, Variant, as_plain, from_dict, load, override, plain_text, to_mapping
from fedsim.scenario.messages import did_you_mean
from fedsim.scenario.tree import to_plain_value
from fedsim.scenario.types import get_config_keys
from fedsim.strategies import catalogue
from fedsim.strategies.plugin import EXTENSION_POINT
from fedsim.strategies.stock import Stock

Block = str | Mapping[str, Any] | Rule
Blocks = Block | Iterable[Block]


def parse(text: str) -> list[tuple[str, dict[str, str]]]:
    """Parse `--strategies` into (name, options) pairs. The values remain YAML text.

    >>> parse("fedavg,fedstale:beta=0.3:server_lr=0.5,mifa:server_optimizer={kind: adam, tau: 0.1}")[1:]
    [('fedstale', {'beta': '0.3', 'server_lr': '0.5'}), ('mifa', {'server_optimizer': '{kind: adam, tau: 0.1}'})]

    A plugin reference contains a colon:

    >>> parse("./rule.py:Fading:fade=0.05")
    [('./rule.py:Fading', {'fade': '0.05'})]

    An item without a name is another option of the preceding strategy:

    >>> parse("fedstale:beta=0.3,server_lr=0.5")
    [('fedstale', {'beta': '0.3', 'server_lr': '0.5'})]

    A bare number repeats the preceding strategy with another value for its last option:

    >>> parse("fedstale:beta=0,0.5,1")
    [('fedstale', {'beta': '0'}), ('fedstale', {'beta': '0.5'}), ('fedstale', {'beta': '1'})]

    Raises ScenarioError if the syntax is invalid.
    """
    found: list[tuple[str, dict[str, str]]] = []
    for item in _split_outside_brackets(text, ","):
        if found and found[-1][1] and _is_number(item):
            name, before = found[-1]
            found.append((name, before | {[*before][-1]: item}))
            continue
        name, *options = _split_outside_brackets(item, ":")
        if options and "=" not in options[0] and "=" not in name and name not in catalogue():  # ./file.py:Name
            name, *options = f"{name}:{options[0]}", *options[1:]
        if "=" in name and found and not options:
            options, name = [name], found[-1][0]
        else:
            found.append((name, {}))
        if not name or "=" in name:
            raise ScenarioError(
                f"--strategies: {item!r} names no strategy; write name or name:option=value, for instance "
                "fedavg,fedstale:beta=0.3"
            )
        for option in options:
            key, equals, value = option.partition("=")
            if not equals or not key.strip() or not value.strip():
                raise ScenarioError(f"--strategies: {item!r}: write {name}:option=value, got {option!r}")
            found[-1][1][key.strip()] = value.strip()
    return found


def _is_number(text: str) -> bool:
    return isinstance(plain_text(text), int | float) and text[:1] in "+-.0123456789"


def _split_outside_brackets(text: str, separator: str) -> list[str]:
    """Split at a separator outside of brackets; parts are stripped."""
    parts, depth = [""], 0
    for letter in text:
        depth += (letter in "[{(") - (letter in "]})")
        if letter == separator and depth <= 0:
            parts.append("")
        else:
            parts[-1] += letter
    return [part.strip() for part in parts]


def _as_list(strategies: Blocks) -> list[Any]:
    is_single = isinstance(strategies, str | Mapping) or not isinstance(strategies, Iterable)
    return [strategies] if is_single else list(cast(Iterable[Block], strategies))


def as_override(strategies: Blocks) -> str:
    """Return strategies as the override `compare=[...]`, which the scenario validates like any other.

    >>> as_override("fedavg,fedstale:beta=0.3")
    'compare=[{"name": fedavg}, {"name": fedstale, "beta": 0.3}]'
    >>> as_override(["mifa", {"name": "fedstale", "beta": 0.3}])
    'compare=[{"name": mifa}, {"name": "fedstale", "beta": 0.3}]'
    """
    blocks = []
    for one in _as_list(strategies):
        if isinstance(one, str):
            for name, options in parse(one):
                _reject_unknown(name, options)
                # The values are already YAML text.
                inner = "".join(f", {json.dumps(key)}: {value}" for key, value in options.items())
                word = json.dumps(name, ensure_ascii=False) if ":" in name else name
                blocks.append(f'{{"name": {word}{inner}}}')
        else:
            blocks.append(json.dumps(as_plain(one, "compare"), ensure_ascii=False))
    return f"compare=[{', '.join(blocks)}]"


def _reject_unknown(name: str, options: Iterable[str]) -> None:
    """Reject an unknown strategy name whose options are scenario keys. It would otherwise be read as a variant."""
    beside = any(key.partition(".")[0] in get_config_keys(Scenario) for key in options)
    if beside and name not in catalogue() and not EXTENSION_POINT.is_plugin_name(name):
        hint = f"; {stock}" if (stock := Stock.suggest_usage(name)) else did_you_mean(name, catalogue())
        raise ScenarioError(f"--strategies: unknown strategy {name!r}{hint}")


def _build_compare_override(strategies: Blocks) -> str | tuple[str, Any]:
    """Return strategies as a `compare` override. Python objects that have no text form are passed unchanged."""
    blocks = _as_list(strategies)
    try:
        return as_override(blocks)
    except TypeError:
        found: list[Any] = []
        for one in blocks:
            found += plain_text(as_override(one).partition("=")[2]) if isinstance(one, str) else [one]
        return "compare", found


def attribute_problems(
    error: ScenarioError, number: int, lines: str | tuple[str, Any], strategies: Blocks
) -> ScenarioError:
    """Attribute the problems of override `number` to `--strategies` or to the `--variant` that caused them.

    `lines` is that override, built from `strategies`. The variants are its last entries.
    """
    if not error.problems:
        return error
    listed = (plain_text(lines.partition("=")[2]) if isinstance(lines, str) else lines[1]) or ()
    asked = (
        [f"{one.option} {one['name']}" for one in strategies if isinstance(one, AskedVariant)]
        if isinstance(strategies, list)
        else []
    )
    variants = {str(place): name for place, name in enumerate(asked, start=len(listed) - len(asked))}

    def relocate(problem: Problem) -> Problem:
        if (problem.line, problem.column) != (number, 0):
            return problem
        _, place, key = [*problem.key.split(".", 2), "", ""][:3]
        if place in variants:
            return replace(problem, file=variants[place], key=key)
        return replace(problem, file="--strategies", line=1, column=1)

    return ScenarioError([relocate(problem) for problem in error.problems])


class AskedVariant(dict[str, Any]):
    """An entry of a comparison that was given with `--variant`."""

    option = "--variant"


def parse_variant(text: str) -> AskedVariant:
    """Parse `--variant NAME:key=value,...`, with dotted keys and YAML values.

    >>> parse_variant("all, x10:strategy={name: fedavg},client.lr=0.05,client.local_steps=2")
    {'name': 'all, x10', 'strategy': {'name': 'fedavg'}, 'client.lr': 0.05, 'client.local_steps': 2}

    Raises ScenarioError if the syntax is invalid.
    """
    name, colon, rest = text.partition(":")
    found = AskedVariant(name=name.strip())
    for option in _split_outside_brackets(rest, ",") if colon else []:
        key, equals, value = option.partition("=")
        if not equals or not key.strip() or not value.strip():
            raise ScenarioError(f"--variant: {text!r}: write NAME:key=value,..., got {option!r}")
        found[key.strip()] = plain_text(value)
    if not found["name"] or len(found) == 1:
        raise ScenarioError(f"--variant: {text!r}: write NAME:key=value,..., for instance 'x10:client.lr=0.05'")
    known = get_config_keys(Scenario)
    if found["name"] not in catalogue() and not EXTENSION_POINT.is_plugin_name(found["name"]):
        sections = [key.partition(".")[0] for key in found if key != "name"]
        # Without this check, the entry would be reported as a strategy with a misspelled name.
        if not any(section in known or did_you_mean(section, known) for section in sections):
            raise ScenarioError(f"--variant {found['name']}: {sections[0]}: unknown scenario key")
    return found


def with_variants(
    source: str | os.PathLike[str] | Mapping[str, Any] | Scenario,
    strategies: Blocks | None,
    variants: Sequence[str | AskedVariant],
    overrides: Sequence[str | tuple[str, Any]],
) -> Blocks | None:
    """Append the `--variant` entries to `strategies`. These default to `compare:`, or else to `strategy:`."""
    if not variants:
        return strategies
    if strategies is None:
        whole = read_with_strategies(source, None, overrides)
        listed = whole.origin.tree.entries.get("compare") if whole.origin is not None else None
        lines = to_plain_value(listed.node) if listed is not None else [plain_value(whole.strategy)]
    else:
        lines = _as_list(strategies)
    return [*lines, *(parse_variant(one) if isinstance(one, str) else one for one in variants)]


def read_with_strategies(
    source: str | os.PathLike[str] | Mapping[str, Any] | Scenario,
    strategies: Blocks | None,
    overrides: Sequence[str | tuple[str, Any]],
) -> Scenario:
    """Load a scenario with `strategies` under `compare:`. None keeps the scenario's own list.

    Raises ScenarioError with every problem in the scenario, the overrides and the strategies.
    """
    options: list[str | tuple[str, Any]] = (
        [*overrides] if strategies is None else [*overrides, _build_compare_override(strategies)]
    )
    try:
        if isinstance(source, Scenario):
            return override(source, options) if options else source
        return from_dict(source, options) if isinstance(source, Mapping) else load(source, options)
    except ScenarioError as error:
        raise (
            error if strategies is None else attribute_problems(error, len(options), options[-1], strategies)
        ) from None


def build_label(rule: Any, without: Container[str] = ()) -> str:
    """Return a strategy's label: its name and the options that differ from their defaults or from its preset.

    Options in `without` are omitted.

    >>> from fedsim.strategies.fedstale import FedStale
    >>> from fedsim.strategies.corrections.scaffold import Scaffold
    >>> build_label(FedStale(beta=0.3, on_empty="skip")), build_label(FedStale(correction=Scaffold()))
    ('fedstale:beta=0.3:on_empty=skip', 'fedstale:correction=scaffold')
    """
    return ":".join(
        [
            str(rule.name),
            *(f"{key}={format_short_value(value)}" for key, value in _label_options(rule) if key not in without),
        ]
    )


def _label_options(rule: Any) -> Iterator[tuple[str, Any]]:
    """Yield the options that appear in a strategy's label."""
    preset = getattr(rule, "preset_values", {})
    for field in fields(rule):
        default = field.default_factory() if field.default_factory is not MISSING else field.default
        value = getattr(rule, field.name)
        if field.name != "name" and field.init and (value != default or value != preset.get(field.name, value)):
            yield field.name, value


def get_compared_entries(scenario: Scenario, tuned: Container[str] = ()) -> dict[str, Any]:
    """Return the strategies and variants under `compare:` by label.

    If there are none, return the scenario's own strategy, with the `tuned` options omitted from its label.

    Raises ScenarioError if an entry is listed twice.
    """
    variants = {one.position: one for one in (scenario.origin.variants if scenario.origin is not None else ())}
    rules = list(scenario.compare or ())
    if scenario.compare is None and not variants:
        return {build_label(scenario.strategy, without=tuned): scenario.strategy}
    # Variants keep their positions in the file, and strategies fill the remaining ones.
    lines = [variants.get(place) or rules.pop(0) for place in range(len(rules) + len(variants))]
    found: dict[str, Any] = {}
    for rule in lines:
        if isinstance(rule, Variant):
            if rule.name in found:
                raise ScenarioError(f"compare: two entries are named {rule.name!r}; rename one")
            found[rule.name] = rule
            continue
        name = build_label(rule)
        if rule in found.values():
            raise ScenarioError(f"compare: {name} is listed twice; remove one, and use --seeds for repeated runs")
        number = 2
        while name in found:
            name, number = f"{build_label(rule)} #{number}", number + 1
        found[name] = rule
    return found


def explicit_keys(scenario: Scenario, lines: Mapping[str, Any]) -> dict[str, tuple[str, ...]]:
    """Return the dotted keys that each entry of a comparison sets explicitly.

    If the scenario has no `compare:`, its own strategy counts as setting none.
    """
    if scenario.compare is None and not any(isinstance(one, Variant) for one in lines.values()):
        return dict.fromkeys(lines, ())
    found = {}
    for name, one in lines.items():
        if isinstance(one, Variant):
            found[name] = one.says
        else:
            found[name] = tuple(f"strategy.{key}" for key, _ in _label_options(one))
    return found


def with_strategy(scenario: Scenario, rule: Any, name: str) -> Scenario:
    """Return a validated copy of the scenario with another strategy.

    Raises ScenarioError with every reason why the strategy does not fit the scenario.
    """
    mapping = {key: value for key, value in to_mapping(scenario).items() if key not in OF_A_STUDY}
    mapping["strategy"] = plain_value(rule)
    mapping["name"] = f"{scenario.name[: 198 - len(name)]}: {name}"  # a name has 200 characters at most
    try:
        return from_dict(mapping, folder=scenario.folder)
    except ScenarioError as error:
        raise ScenarioError([replace(problem, file=f"--strategies {name}") for problem in error.problems]) from None


def merge_errors(errors: Sequence[tuple[str, ScenarioError]]) -> ScenarioError:
    """Merge the errors of several strategies into one error that lists each problem once."""
    problems: list[Problem] = []
    for name, error in errors:
        problems += error.problems or [Problem(f"--strategies {name}", 1, 1, "", str(error))]
    return ScenarioError(list(dict.fromkeys(problems)))
