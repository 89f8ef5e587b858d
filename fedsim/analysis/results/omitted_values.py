"""What a stored scenario means by leaving out a key: the value that the key had before a release added it."""

from __future__ import annotations

from collections.abc import Mapping
from functools import cache
from typing import Any

from fedsim.core.config.key_history import SYNONYMS, list_added_keys
from fedsim.core.config.serialization import serialize_config_value
from fedsim.scenario import Scenario
from fedsim.scenario.config_types import get_config_keys, get_values_allowed_by_annotation, list_config_classes
from fedsim.scenario.paper_names import flatten_settings

NULL = "null"


def can_omit(key: str, settings: Mapping[str, str]) -> bool:
    """Return whether a run with these settings is the same experiment as one that lacks the key.

    The section's class decides, because two classes may have different defaults under one name.

    >>> [can_omit("strategy.cutoff", {"strategy.name": name, "strategy.cutoff": "50"}) for name in ("gossip", "fedavg")]
    [True, False]
    """
    value = settings[key]
    names = key.split(".")
    if value in SYNONYMS.get(names[-1], ()):
        return True
    if not any(map(list_omitted_settings().__contains__, names)):
        return value == NULL
    omitted = NULL
    annotation: Any = Scenario
    for depth, name in enumerate(names):
        allowed = get_values_allowed_by_annotation(annotation)
        if allowed.named_type is not None or (allowed.item_type is not None and name.isdigit()):
            annotation = allowed.named_type or allowed.item_type
            continue
        if allowed.config_classes is None:
            break
        tag = settings.get(".".join([*names[:depth], allowed.tag_key]), "") if allowed.tag_key else ""
        cls = allowed.config_classes.get(tag)
        rest = ".".join(names[depth:])
        if cls is None or name not in get_config_keys(cls):
            # A view imports no plugin. One that inherits a key has the value on which all built-ins agree.
            known = {flat.get(rest, NULL) for flat in list_omitted_settings().get(name, {}).values()}
            return value == (known.pop() if len(known) == 1 else NULL)
        omitted = list_omitted_settings().get(name, {}).get(cls, {}).get(rest, omitted)
        annotation = get_config_keys(cls)[name].annotation
    return value == omitted


@cache
def list_omitted_settings() -> dict[str, dict[type, dict[str, str]]]:
    """Return what the lack of a key means, by its name and by the classes that gained it."""
    omitted: dict[str, dict[type, dict[str, str]]] = {}
    for cls in list_config_classes(Scenario):
        for name, value in list_added_keys(cls).items():
            omitted.setdefault(name, {})[cls] = flatten_settings(serialize_config_value(value), name)
    return omitted
