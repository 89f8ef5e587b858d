"""Read the settings of stored runs, and label runs by the settings that distinguish them."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import lru_cache, reduce
from itertools import islice
from operator import ior
from typing import TYPE_CHECKING

from fedsim.metrics.passwords import hide_passwords

if TYPE_CHECKING:
    from fedsim.store.database import RunRow

IGNORED_SECTIONS = frozenset(
    {
        "name",
        "seed",
        "metrics",
        "checkpoint",
        "engine",
        "evaluate",
        "probe",
        "folder",
        "compare",
        "across",
        "tune",
        "sweep",
        "card",
        "figure",
    }
)
"""Scenario sections that are ignored when runs are grouped."""
ALWAYS_COMPARED_KEYS = ("evaluate.personal_epochs", "evaluate.personal_lr", "evaluate.held_out")
"""Keys in the ignored sections that still separate groups if set, because they define a method or change training."""

MAX_YAML_LENGTH = 1_000_000
MAX_YAML_NODES = 20_000
MAX_YAML_DEPTH = 20
SECTION_PATTERN = re.compile(r"^[a-z0-9_]+:.*\n(?:(?: .*)?\n)*", re.MULTILINE)
"""Matches a top-level section of a resolved scenario. Most sections repeat across runs, so parsing them is cached."""
_OPTION_PATTERN = re.compile(r"^  [a-z0-9_]+:.*\n(?:  [ -].*\n)*", re.MULTILINE)
_EMPTY_OPTION = re.compile(r"\n  [a-z0-9_]+: (?:\[]|{})(?=\n)")
MAX_CACHED_LENGTH = 20_000
MAX_KEY_LENGTH = 200
"""The limits above bound the cost of parsing, because the service accepts scenario texts from untrusted senders."""


def flatten_yaml(scenario: str) -> dict[str, str]:
    """Return the scalars of a YAML text by dotted key, without passwords, or an empty dict if the text is invalid.

    >>> flatten_yaml("{rounds: 5, strategy: {name: fedstale, beta: 0.5}}")
    {'rounds': '5', 'strategy.name': 'fedstale', 'strategy.beta': '0.5'}
    """
    sections = SECTION_PATTERN.findall(scenario)
    if sections and "".join(sections) == scenario:
        if len(scenario) > MAX_CACHED_LENGTH:  # Parsing may stop at a limit, so put long sections last.
            return _flatten_yaml("".join(sorted(sections, key=len)))
        parts = [*map(_flatten_yaml_section, sections)]
        if all(parts):
            return reduce(ior, parts, {})
    return _flatten_yaml(scenario)


@lru_cache(maxsize=1000)
def _flatten_yaml_section(text: str) -> dict[str, str]:
    # A sweep has many versions of a section, which share most of their options.
    head, _, body = _EMPTY_OPTION.sub("", text).partition("\n")
    options = _OPTION_PATTERN.findall(body)
    if len(options) > 1 and head.removesuffix(":").isidentifier() and "".join(options) == body:
        parts = [_flatten_yaml_section(f"{head}\n{option}") for option in options]
        if all(parts):
            return reduce(ior, parts, {})
    return _flatten_yaml(text)


def _flatten_yaml(scenario: str) -> dict[str, str]:
    import yaml

    scalars: dict[str, str] = {}
    if len(scenario) > MAX_YAML_LENGTH:
        return scalars
    levels: list[_YamlNestingLevel] = []
    key_length = 0
    try:
        # Parse events instead of nodes, so that no objects are built, aliases are not expanded, and parsing can stop
        # early.
        for event in islice(yaml.parse(hide_passwords(scenario), Loader=yaml.CSafeLoader), 2 * MAX_YAML_NODES):
            if isinstance(event, yaml.CollectionEndEvent):
                levels.pop()
            elif isinstance(event, yaml.CollectionStartEvent | yaml.ScalarEvent | yaml.AliasEvent):
                scalar = str(event.value) if isinstance(event, yaml.ScalarEvent) else None
                path = levels[-1].next_item_path(scalar) if levels else ""
                if scalar is None and not isinstance(event, yaml.AliasEvent):
                    levels.append(_YamlNestingLevel(path, isinstance(event, yaml.MappingStartEvent)))
                elif scalar is not None and path and len(scalars) < MAX_YAML_NODES:
                    scalars[path] = scalar
                    key_length += len(path)
            if len(levels) > MAX_YAML_DEPTH or key_length > MAX_YAML_LENGTH:
                break
    except (yaml.YAMLError, ValueError):
        return {}
    return scalars


@dataclass
class _YamlNestingLevel:
    """A YAML mapping or list that is being parsed, while a YAML text is flattened to keys like `strategy.beta`."""

    # The dotted key of this mapping or list, such as `strategy.correction`. It is None if the mapping or list is itself
    # used as a key, which YAML allows.
    path: str | None
    mapping: bool
    count: int = 0
    key: str | None = None

    def next_item_path(self, scalar: str | None) -> str | None:
        """Return the dotted key, such as `strategy.beta`, of the next value that is parsed in a YAML mapping or list.

        Return None if the next parsed item is not a value with a usable key.
        """
        self.count += 1
        # Keys and values alternate in a mapping. A key is unusable if it is too long, or is a list or mapping.
        if self.mapping and self.count % 2:
            self.key = scalar if scalar is not None and len(scalar) <= MAX_KEY_LENGTH else None
            return None
        key = self.key if self.mapping else str(self.count - 1)
        if self.path is None or key is None:
            return None
        return f"{self.path}.{key}" if self.path else key


def _select_settings_to_compare(scenario: str) -> dict[str, str]:
    return {
        key: value
        for key, value in flatten_yaml(scenario).items()
        if key.split(".")[0] not in IGNORED_SECTIONS or (key in ALWAYS_COMPARED_KEYS and value != "null")
    }


def find_common_scenario_name(names: Iterable[str]) -> str:
    """Return the scenario name that these run names share, or an empty string if they share none.

    >>> find_common_scenario_name(["digits: fedavg", "digits: mifa"])
    'digits'
    >>> find_common_scenario_name(["one", "one"])
    'one'
    >>> find_common_scenario_name(["one", "two"])
    ''
    """
    distinct = {*names}
    common = distinct if len(distinct) == 1 else {name.partition(": ")[0] for name in distinct}
    return common.pop() if len(common) == 1 else ""


def find_distinguishing_settings(runs: Sequence[RunRow]) -> dict[str, str]:
    """Return by run id the settings, except strategy and seed, that set a run apart from others of its name."""
    texts = {run.run: "" for run in runs}
    # The scenario of a run with a unique name need not be parsed.
    for name in (name for name, count in Counter(run.name for run in runs).items() if count > 1):
        settings = {run.run: _select_settings_to_compare(run.scenario) for run in runs if run.name == name}
        differing = [key for key in _list_differing([*filter(None, settings.values())]) if key != "strategy.name"]
        texts |= {run: _join_settings(own, differing) for run, own in settings.items()}
    return texts


def _list_differing(settings: Sequence[Mapping[str, str]]) -> list[str]:
    keys = dict.fromkeys(key for own in settings for key in own)
    return [key for key in keys if len({own.get(key) for own in settings}) > 1]


def _shorten_key(key: str) -> str:
    """Drop a key's sections, but not the name of a list.

    >>> _shorten_key("client.lr"), _shorten_key("model.hidden.0")
    ('lr', 'hidden.0')
    """
    return re.sub(r"^.*\.(?=\D)", "", key)


def _join_settings(settings: Mapping[str, str], keys: Sequence[str]) -> str:
    uses = Counter(map(_shorten_key, keys))
    parts = []
    for key in (key for key in keys if settings.get(key, "null") not in ("null", "")):
        short = _shorten_key(key)
        shown = short if uses[short] == 1 else key
        parts.append(settings[key] if key == "strategy.name" else f"{shown}={settings[key]}")
    return " ".join(parts[:4]) + (" ..." if len(parts) > 4 else "")


def label_groups(members: Sequence[Sequence[RunRow]], prefix: str = "") -> list[str]:
    """Label groups of repeats by their names without `prefix`, or else by the settings that distinguish them."""
    names = [{run.name.removeprefix(prefix) for run in group} for group in members]
    if all(len(group) == 1 for group in names) and len(set().union(*names)) == len(names) > 1:
        return [next(iter(group)) for group in names]
    settings = [
        _select_settings_to_compare(run.scenario)
        or {"name": run.name.removeprefix(prefix), "strategy.name": run.strategy}
        for run, *_ in members
    ]
    differing = _list_differing(settings)
    differing.sort(key=lambda key: (key != "strategy.name", not key.startswith("strategy."), key))
    labels = [_join_settings(own, differing) or runs[0].strategy for own, runs in zip(settings, members, strict=True)]
    return [label if labels.count(label) == 1 else f"{label} #{index + 1}" for index, label in enumerate(labels)]
