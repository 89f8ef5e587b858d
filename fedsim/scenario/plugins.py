"""Find the plugins of a scenario, their source files, and the Python objects that have no source file."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import fields, is_dataclass
from pathlib import Path
from typing import Any

from fedsim.core.errors import CapacityError, ScenarioError
from fedsim.plugins.errors import place_of_error, wrap_user_error
from fedsim.plugins.extension_point import PluginConfig
from fedsim.plugins.object_hash import hash_object_contents
from fedsim.plugins.reference import PluginRef
from fedsim.scenario.scenario import Scenario
from fedsim.system.memory_limit import describe_allocation_error, is_allocation_error

Objects = tuple[tuple[str, int, str], ...]
"""For each object without a source file: its dotted key, its id, and a fingerprint of its contents."""

_had: dict[str, Objects] = {}
"""The objects that each run in this process used. A run can be reused only with the same, unchanged objects."""


def find_plugins(scenario: Scenario) -> dict[str, PluginRef]:
    """Return the plugins of a scenario by dotted key."""
    return {key: config.plugin_ref for key, config in _find_plugin_configs(scenario, ())}


def list_plugin_classes(scenario: Scenario) -> list[type]:
    """Return the distinct config classes of a scenario's plugins."""
    return list(dict.fromkeys(type(config) for _, config in _find_plugin_configs(scenario, ())))


def _find_plugin_configs(config: Any, key: tuple[str, ...]) -> Iterator[tuple[str, PluginConfig]]:
    if isinstance(config, PluginConfig):
        yield ".".join((*key, config.key)), config
    if is_dataclass(config) and not isinstance(config, type):
        for one in fields(config):
            if not one.metadata.get("internal"):
                yield from _find_plugin_configs(getattr(config, one.name), (*key, one.name))
    elif isinstance(config, Mapping):
        for name, value in config.items():
            yield from _find_plugin_configs(value, (*key, str(name)))
    elif isinstance(config, list | tuple):
        for number, value in enumerate(config):
            yield from _find_plugin_configs(value, (*key, str(number)))


def list_unhashable_objects(scenario: Scenario) -> tuple[str, ...]:
    """Return "key: name" for each object that the scenario hash cannot cover, because it has no source file."""
    return tuple(
        f"{key}: {plugin_ref.name}" for key, plugin_ref in find_plugins(scenario).items() if not plugin_ref.is_hashed
    )


def list_python_objects(scenario: Scenario) -> list[tuple[str, Any]]:
    """Return (dotted key, object) for each object that cannot be loaded again from its reference."""
    return [(key, plugin_ref.target) for key, plugin_ref in find_plugins(scenario).items() if plugin_ref.must_be_sent]


def list_unhashed_objects(scenario: Scenario) -> Objects:
    """Return the objects that affect the results but are not covered by the scenario hash. Sinks are excluded."""
    things = {key: plugin_ref for key, plugin_ref in find_plugins(scenario).items() if not plugin_ref.is_hashed}
    # An id is never reused, because the plugin's config class keeps the object alive.
    held = {
        key: (id(one.target), hash_object_contents(one.target))
        for key, one in things.items()
        if key.split(".")[0] != "metrics"
    }
    return tuple((key, *which) for key, which in held.items())


def record_objects(run: str, scenario: Scenario) -> None:
    """Record the objects of a run that is starting, for `used_same_objects`."""
    _had[run] = list_unhashed_objects(scenario)


def used_same_objects(run: object, scenario: Scenario) -> bool:
    """Return whether a run used the same objects as a scenario. For another process's run, they never are."""
    now = list_unhashed_objects(scenario)
    return not now or (now == _had.get(str(run)) and all(inside for _, _, inside in now))


def collect_plugin_sources(scenario: Scenario) -> dict[str, Path]:
    """Return the Python files of a scenario's plugins, keyed by the relative path of their copies in the run folder.

    If two different files have the same path, the second is placed in a subfolder named after its scenario key.
    """
    found: dict[str, Path] = {}
    for key, plugin_ref in find_plugins(scenario).items():
        for role, path in plugin_ref.files.items():
            if path.suffix != ".py":
                continue
            place = role.partition(":")[0]
            if found.get(place, path) != path:
                place = f"{key}/{place}"
            found[place] = path
    return found


def reject_edited_plugins(scenario: Scenario) -> None:
    """Raise ScenarioError if a plugin file was edited after import, so that the loaded code differs from the file."""
    read = "was edited since the scenario was read; read it again"
    imported = "was edited since Python imported it; restart Python, or reload it and the modules that import it"
    found: dict[str, None] = {}  # Used as an ordered set.
    for key, plugin_ref in find_plugins(scenario).items():
        found |= {
            f"{key}: {file}: {read}": None for file in (plugin_ref.home.list_changed_files() if plugin_ref.home else ())
        }
        found |= {f"{key}: {file}: {imported}": None for file in plugin_ref.list_edited_files()}
    if found:
        raise ScenarioError("\n".join(found))


def plugin_location_suffix(strategy: object) -> str:
    """Return " after NAME (FILE:LINE)" for a plugin strategy, to append to a message. Return "" for a built-in one."""
    return (
        f" after {strategy.plugin_ref.text} ({strategy.plugin_ref.location})"
        if isinstance(strategy, PluginConfig)
        else ""
    )


def explain_error(scenario: Scenario, error: Exception) -> Exception:
    """Return the error to report: a failed allocation, an error at the user's own line, or else `error` itself."""
    if is_allocation_error(error):
        too_large = CapacityError(describe_allocation_error())
        too_large.__cause__ = error
        return too_large
    place, things = place_of_error(error), find_plugins(scenario)
    if not things or not place:
        return error
    whose = (str(t.text) for t in things.values() if any(place.startswith(f"{file}:") for file in t.files.values()))
    found = wrap_user_error(next(whose, "user code"), error)
    found.__cause__ = error
    return found
