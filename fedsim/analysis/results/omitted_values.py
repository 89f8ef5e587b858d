"""What a stored scenario means by leaving out a key: the value that the key had before a release added it."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import Field, fields
from functools import cache, lru_cache
from typing import Any

from fedsim.core.config.serialization import FORMER_DEFAULTS, get_unhashed_value, serialize_config_value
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
    if names[-1] in FORMER_DEFAULTS and value in FORMER_DEFAULTS[names[-1]]:
        return True
    if not any(map(list_added_keys().__contains__, names)):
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
            known = {_flatten_omitted(field).get(rest, NULL) for field in list_added_keys().get(name, ())}
            return value == (known.pop() if len(known) == 1 else NULL)
        field = cls.__dataclass_fields__[name]  # type: ignore[attr-defined]
        if field.metadata.get("later"):
            omitted = _flatten_omitted(field).get(rest, omitted)
        annotation = get_config_keys(cls)[name].annotation
    return value == omitted


@cache
def list_added_keys() -> dict[str, list[Field[Any]]]:
    """Return by name the fields of all sections that an older release could not write."""
    added: dict[str, list[Field[Any]]] = {}
    for cls in list_config_classes(Scenario):
        for field in fields(cls):
            if field.metadata.get("later"):
                added.setdefault(field.name, []).append(field)
    return added


@lru_cache(maxsize=2_000)
def _flatten_omitted(field: Field[Any]) -> dict[str, str]:
    return flatten_settings(serialize_config_value(get_unhashed_value(field)), field.name)
