"""Convert a scenario to plain values or YAML text, and a scenario name to a folder name."""

from __future__ import annotations

import re
import unicodedata
from dataclasses import replace
from typing import Any

import yaml

from fedsim.core.config.serialization import serialize_config_value
from fedsim.metrics.passwords import hide_address_password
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


def hide_store_password(scenario: Scenario) -> Scenario:
    """Return a scenario as a run's files hold it, with `***` for the password of its database."""
    store = scenario.metrics.store
    if store is None or (hidden := hide_address_password(store)) == store:
        return scenario
    return replace(scenario, metrics=replace(scenario.metrics, store=hidden))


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
