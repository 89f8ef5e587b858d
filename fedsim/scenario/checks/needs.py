"""Compare what the features of a scenario need with what they lack. `fedsim.core.needs` lists the names."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, is_dataclass
from typing import Any

from fedsim.core import Rule
from fedsim.core.config.serialization import NamedSections
from fedsim.core.needs import NEEDS, collect_lacks, collect_needs
from fedsim.scenario.checks.features import FEATURES, STRATEGY_KEYS, Key
from fedsim.scenario.checks.triggers import ProblemIterator
from fedsim.scenario.error_messages import did_you_mean

COMPONENT_SECTIONS = (
    "strategy",
    "attack",
    "client",
    "personal",
    "uplink",
    "model",
    "data",
    "participation",
    "evaluate",
    "privacy",
)
"""The sections in which a config class can declare needs."""
TAGS = ("name", "method", "codec", "dataset", "kind")


@dataclass(frozen=True)
class _Party:
    """A feature that a scenario uses, or one of its components."""

    name: str
    key: Key
    needs: tuple[str, ...]
    lacks: Mapping[str, str]
    keys: Mapping[str, Key]
    is_strategy: bool
    checks_compared: bool = True
    remedy: str = ""
    spares: str = ""


def check_needs(sections: Mapping[str, Any], *, per_strategy: bool) -> ProblemIterator:
    """Yield (key path, message) for each need of one feature that another feature lacks.

    With `per_strategy`, the strategy is an entry of `compare:`, and only its own conflicts count.
    """
    parties = [*_list_features(sections), *_list_components(sections)]
    for party in parties:
        for name in (*party.needs, *party.lacks):
            if name not in NEEDS:
                hint = did_you_mean(str(name), NEEDS) or f"; choose from {', '.join(NEEDS)}"
                yield party.key, f"{party.name} declares the unknown need {name!r}{hint}"
    for party in parties:
        for need in filter(NEEDS.__contains__, party.needs):
            lacking = (other for other in parties if need in other.lacks and other is not party)
            other = next((other for other in lacking if other.spares != party.name), None)
            if other is None or (per_strategy and not _concerns_compared_strategy(party, other)):
                continue
            key = party.keys.get(need, party.key)
            clauses = [f"{party.name} needs {NEEDS[need]}", f"{other.name} {other.lacks[need]}"]
            if key == other.key:  # The message starts with the feature that its key selects.
                clauses.reverse()
            yield key, f"{', but '.join(clauses)}; {other.remedy or party.remedy or 'change one of them'}"


def _concerns_compared_strategy(one: _Party, other: _Party) -> bool:
    return (one.is_strategy or other.is_strategy) and one.checks_compared and other.checks_compared


def _list_features(sections: Mapping[str, Any]) -> Iterator[_Party]:
    for feature in FEATURES:
        if all(name in sections for name in feature.sections) and feature.applies(*map(sections.get, feature.sections)):
            yield _Party(
                feature.name.format_map(sections) or feature.title.replace("`", ""),
                feature.key,
                feature.needs,
                feature.lacks,
                feature.keys,
                "strategy" in feature.sections,
                feature.checks_compared,
                feature.remedy,
                feature.spares,
            )


def _list_components(sections: Mapping[str, Any]) -> Iterator[_Party]:
    for section in COMPONENT_SECTIONS:
        for path, config in walk_configs(sections.get(section), (section,)):
            needs = collect_needs(config)
            lacks = collect_lacks(config)
            if needs or lacks:
                tag = next((tag for tag in TAGS if hasattr(config, tag)), None)
                name = ".".join(path) if tag is None else str(getattr(config, tag))
                is_strategy = section == "strategy"
                keys = STRATEGY_KEYS if is_strategy else {}
                yield _Party(name, path if tag is None else (*path, tag), needs, lacks, keys, is_strategy)


def walk_availability(scenario: Any) -> Iterator[tuple[Key, Any]]:
    """Yield each config that may say when clients are available, with its key."""
    for section in ("participation", "groups"):
        yield from walk_configs(getattr(scenario, section), (section,))


def walk_configs(config: Any, path: Key) -> Iterator[tuple[Key, Any]]:
    """Yield a config and all configs inside it, each with its key."""
    if isinstance(config, tuple) and config and is_dataclass(config[0]):
        for number, item in enumerate(config):
            yield from walk_configs(item, (*path, str(number)))
    elif isinstance(config, NamedSections):
        for name, item in config.items():
            yield from walk_configs(item, (*path, name))
    elif is_dataclass(config) and not isinstance(config, type):
        yield path, config
        # A rule may bring a correction that is not one of its options.
        if isinstance(config, Rule) and (correction := config.get_correction()) is not config.correction:
            yield from walk_configs(correction, path)
        for name in config.__dataclass_fields__:
            value = vars(config).get(name)
            if not isinstance(value, str | int | float | None):
                yield from walk_configs(value, (*path, name))
