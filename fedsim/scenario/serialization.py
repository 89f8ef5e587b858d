"""Convert a scenario to plain values or YAML text, and a scenario name to a folder name."""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Callable, Collection, Mapping
from copy import copy
from dataclasses import fields, is_dataclass
from typing import Any

import yaml

from fedsim.core.addresses import hide_address_password, is_address
from fedsim.core.config.serialization import PLAIN_TYPES, serialize_config_value
from fedsim.core.secret_options import TOP, OptionPlace, read_secret
from fedsim.scenario.scenario import Scenario
from fedsim.scenario.yaml_reader import parse_scalar


def to_mapping(scenario: Scenario) -> dict[str, Any]:
    """Return the scenario as dicts, lists and scalars, including defaults. This is the inverse of `from_dict`.

    Parameters
    ----------
    scenario : the scenario to convert.

    Returns
    -------
    A new dict with one entry per section.

    Examples
    --------
    >>> from fedsim.scenario import from_dict
    >>> scenario = from_dict({"name": "demo", "rounds": 5, "data": {"dataset": "digits", "clients": 4},
    ...                       "model": {"name": "linear"}})
    >>> to_mapping(scenario)["data"]["clients"]
    4
    """
    mapping = serialize_config_value(scenario)
    assert isinstance(mapping, dict)
    return mapping


# libyaml writes the same text several times faster, but PyYAML can be built without it.
class _ScenarioYamlDumper(getattr(yaml, "CSafeDumper", yaml.SafeDumper)):  # type: ignore[misc]  # The base is dynamic.
    """A YAML writer whose output means the same in YAML 1.1 and YAML 1.2."""

    def ignore_aliases(self, data: Any) -> bool:
        return True


def _represent_float(dumper: yaml.SafeDumper, value: float) -> yaml.ScalarNode:
    text = repr(value).replace("inf", ".inf").replace("nan", ".nan")
    # YAML 1.1 reads 1e-05 as a string, so write 1.0e-05.
    return dumper.represent_scalar(
        "tag:yaml.org,2002:float", text.replace("e", ".0e") if re.match(r"-?\d+e", text) else text
    )


def _represent_string(dumper: yaml.SafeDumper, value: str) -> yaml.ScalarNode:
    # PyYAML quotes strings by the rules of YAML 1.1, but 1e-3 and 0o17 are numbers in YAML 1.2.
    style = None if isinstance(parse_scalar(value), str) else "'"
    if not value.isprintable():  # Only double quotes preserve all kinds of line breaks.
        style = '"'
    # libyaml rejects subclasses of str, and a subclass's own __str__ can return different text.
    return dumper.represent_scalar("tag:yaml.org,2002:str", str.__str__(value), style=style)


_ScenarioYamlDumper.add_representer(float, _represent_float)
_ScenarioYamlDumper.add_representer(str, _represent_string)
_ScenarioYamlDumper.add_multi_representer(str, _represent_string)


def dump(scenario: Scenario) -> str:
    """Convert a scenario to YAML text that loads to an equal scenario from any folder.

    Parameters
    ----------
    scenario : the scenario to convert.

    Returns
    -------
    The YAML text. It includes default values, but omits null sections and values that a preset implies.


    Examples
    --------
    >>> from fedsim.scenario import from_dict
    >>> scenario = from_dict({"name": "demo", "rounds": 5, "data": {"dataset": "digits", "clients": 4},
    ...                       "model": {"name": "linear"}})
    >>> dump(scenario).splitlines()[0]
    'name: demo'
    """
    mapping = {key: value for key, value in serialize_config_value(scenario, preset=False).items() if value is not None}
    return yaml.dump(mapping, Dumper=_ScenarioYamlDumper, sort_keys=False, allow_unicode=True, width=110)


def hide_scenario_passwords(scenario: Scenario, but: Collection[str] = ()) -> Scenario:
    """Return a scenario as a run's files hold it, with `***` for the password or token of all addresses `but` some."""
    hidden: Scenario = map_addresses(
        scenario, lambda address: address if address in but else hide_address_password(address)
    )
    return hidden


def map_addresses(value: Any, change: Callable[[str], str], place: OptionPlace = TOP) -> Any:
    """Apply a function to each URL and secret option in nested configs, mappings and lists.

    The function gets a secret option as an address. What has nothing to change is not copied.
    """
    if address := place.to_address(value):
        changed = change(address)
        return value if changed == address else read_secret(changed)
    if isinstance(value, str):
        changed = change(value) if is_address(value) else value
        return value if changed == value else changed
    if type(value) in PLAIN_TYPES:
        return value
    is_config = is_dataclass(value) and not isinstance(value, type)
    items: Mapping[Any, Any]
    if is_config:
        names = [field.name for field in fields(value) if not field.metadata.get("internal")]
        items = {
            name: getattr(value, name, None) for name in names if not isinstance(value, Scenario) or name != "origin"
        }
    elif isinstance(value, Mapping):
        items = value
    elif isinstance(value, list | tuple):
        items = dict(enumerate(value))
    else:
        return value
    place = place.enter(items)
    # Long lists of numbers are skipped quickly.
    candidates = ((key, old) for key, old in items.items() if isinstance(key, str) or type(old) not in (int, float))
    changes = {key: new for key, old in candidates if (new := map_addresses(old, change, place.step(key))) is not old}
    if not changes:
        return value
    if is_config:
        # `replace` would run a plugin's `__post_init__` on the masked address.
        config = copy(value)
        for name, new in changes.items():
            object.__setattr__(config, name, new)
        return config
    merged = {**items, **changes}
    return merged if isinstance(value, Mapping) else type(value)(merged.values())


def slugify(name: str) -> str:
    """Return a lowercase ASCII form of a name that is safe as a folder name.

    Parameters
    ----------
    name : any text, such as the name of a scenario.

    Returns
    -------
    At most 60 letters, digits, dots, underscores and hyphens, or "scenario" if none remain.

    Examples
    --------
    >>> slugify("FedStale, β = 0.5 / digits!")
    'fedstale-0.5-digits'
    """
    ascii_text = unicodedata.normalize("NFKD", name).encode("ascii", "ignore").decode().lower()
    cleaned = re.sub(r"[^a-z0-9._]+", "-", ascii_text).strip("-._")
    return cleaned[:60].rstrip("-._") or "scenario"
