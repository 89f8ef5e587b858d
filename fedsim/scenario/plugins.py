"""Find the plugins (user-defined code) that a scenario uses, with their source files and Python objects."""

from __future__ import annotations

import logging
import sys
from collections.abc import Iterator, Mapping
from dataclasses import fields, is_dataclass, replace
from functools import cache
from pathlib import Path
from typing import Any

from fedsim.core import Strategy
from fedsim.core.config.serialization import PLAIN_TYPES
from fedsim.core.errors import CapacityError, ScenarioError
from fedsim.data.plugin import get_builtin_data_option
from fedsim.metrics.catalog import IN_DEVIATIONS, MetricCatalog, build_catalog
from fedsim.metrics.metric import Metric
from fedsim.plugins.errors import InvalidPluginError, locate_error_in_user_code, wrap_user_error
from fedsim.plugins.extension_point import PluginConfig
from fedsim.plugins.object_hash import hash_object_contents
from fedsim.plugins.reference import PluginRef, is_plugin_reference, load_plugin_from_reference
from fedsim.scenario.scenario import Scenario
from fedsim.system.memory_limit import describe_allocation_error, is_allocation_error

log = logging.getLogger("fedsim")

ObjectFingerprints = tuple[tuple[str, int, str], ...]
"""For each plugin object without a source file: its dotted scenario key, its `id()` and a hash of its contents."""

_objects_by_run: dict[str, ObjectFingerprints] = {}
"""The plugin objects that each run in this process used. A run can be reused only with the same, unchanged objects."""


def find_plugins(scenario: Scenario) -> dict[str, PluginRef]:
    """Return a dict that maps each dotted scenario key that names a plugin to that plugin."""
    return {key: config.plugin_ref for key, config in _find_plugin_configs(scenario, ())}


def build_run_catalog(scenario: Scenario) -> MetricCatalog:
    """Return the catalog of the metrics that a run of this scenario can report."""
    files = [file for plugin in find_plugins(scenario).values() for file in _list_files(plugin)]
    other_files = [file for plugin in load_metric_plugins(scenario) for file in _list_files(plugin)]
    catalog = build_catalog(scenario.task, files, other_files)
    if get_builtin_data_option(scenario.data, "scale_scores"):
        return replace(catalog, unit_note=IN_DEVIATIONS)
    return catalog


def load_metric_plugins(scenario: Scenario) -> list[PluginRef]:
    """Load `metrics.defined_in`. These files do not affect training, so the run goes on without one that is gone."""
    plugins = []
    loaded = {str(plugin.text): plugin for plugin in find_plugins(scenario).values()}
    for reference in scenario.metrics.defined_in or ():
        try:
            plugins.append(loaded.get(reference) or load_plugin_from_reference(reference, scenario.folder, ""))
        except (InvalidPluginError, KeyError) as error:
            problem = error if is_plugin_reference(reference) else "write ./file.py:Name or package.module:Name"
            _warn_once(f"metrics.defined_in: the metrics of {reference} are not measured: {problem}")
    return plugins


@cache
def _warn_once(text: str) -> None:
    log.warning("%s", text)


def list_computed_metrics(plugin: PluginRef) -> Mapping[str, Metric]:
    """Return the metrics with a function `of` that a plugin's files register."""
    return build_catalog(None, (), _list_files(plugin)).plugin_metrics


def find_metric_clashes(scenario: Scenario) -> Iterator[tuple[tuple[str, ...], str]]:
    """Yield (key path, warning) for each plugin's metric that an earlier plugin defines differently."""
    # This is no error, because each file may guard its call of `register` and then run with the other.
    first: dict[str, tuple[PluginRef, Metric]] = {}
    for key, plugin in find_plugins(scenario).items():
        # Each compared rule has runs of its own.
        if key.startswith("compare."):
            continue
        for name, metric in build_catalog(None, _list_files(plugin)).plugin_metrics.items():
            owner, kept = first.setdefault(name, (plugin, metric))
            if metric != kept:
                text = f"{owner.text} and {plugin.text} both register the metric {name}"
                yield tuple(key.split(".")), f"{text}, and the run uses only the first definition; rename one metric"


def _list_files(plugin: PluginRef) -> list[str]:
    files = []
    # An instance, or a subclass in a notebook, has no files of its own.
    cls = plugin.target if isinstance(plugin.target, type) else type(plugin.target)
    for name in (plugin.module, *(base.__module__ for base in cls.__mro__)):
        if name in sys.modules and (file := vars(sys.modules[name]).get("__file__")):
            files.append(file)
    return [*files, *map(str, plugin.files.values())]


def list_plugin_classes(scenario: Scenario) -> list[type]:
    """Return the distinct config classes of a scenario's plugins."""
    return list(dict.fromkeys(type(config) for _, config in _find_plugin_configs(scenario, ())))


def _find_plugin_configs(config: Any, key: tuple[str, ...]) -> Iterator[tuple[str, PluginConfig]]:
    if isinstance(config, PluginConfig):
        yield ".".join((*key, config.key)), config
    if is_dataclass(config) and not isinstance(config, type):
        for field in fields(config):
            if not field.metadata.get("internal") and type(value := getattr(config, field.name)) not in PLAIN_TYPES:
                yield from _find_plugin_configs(value, (*key, field.name))
    elif isinstance(config, Mapping):
        for name, value in config.items():
            yield from _find_plugin_configs(value, (*key, str(name)))
    elif isinstance(config, list | tuple):
        for number, value in enumerate(config):
            yield from _find_plugin_configs(value, (*key, str(number)))


def list_plugins_without_source_file(scenario: Scenario) -> tuple[str, ...]:
    """Return "scenario key: plugin name" for each plugin that has no source file.

    The scenario's hash cannot detect changes to the code of such plugins.
    """
    return tuple(
        f"{key}: {plugin_ref.name}"
        for key, plugin_ref in find_plugins(scenario).items()
        if not plugin_ref.is_covered_by_run_hash
    )


def list_python_objects(scenario: Scenario) -> list[tuple[str, Any]]:
    """Return (dotted key, object) for each plugin that must be sent to the workers, because they cannot import it."""
    return [
        (key, plugin_ref.target) for key, plugin_ref in find_plugins(scenario).items() if plugin_ref.is_in_memory_object
    ]


def fingerprint_in_memory_plugins(scenario: Scenario) -> ObjectFingerprints:
    """Return the identity and a content hash of each plugin object that has no source file, to detect changes to it.

    An example is a class defined in a notebook. Plugins that only log metrics are left out, because they do not affect
    results.
    """
    # An id is never reused, because the plugin's config class keeps the object alive.
    return tuple(
        (key, id(plugin.target), hash_object_contents(plugin.target))
        for key, plugin in find_plugins(scenario).items()
        if not plugin.is_covered_by_run_hash and key.split(".")[0] != "metrics"
    )


def record_in_memory_plugins(run: str, scenario: Scenario) -> None:
    """Record which in-memory Python objects, such as a model class defined in a notebook, a run uses as plugins.

    fedsim later reuses the run's results only if these objects are unchanged.
    """
    _objects_by_run[run] = fingerprint_in_memory_plugins(scenario)


def run_used_same_plugin_objects(run: object, scenario: Scenario) -> bool:
    """Return whether an earlier run used the same, unchanged in-memory plugin objects as a scenario.

    An example of such an object is a model class defined in a notebook. Objects can be compared only within one Python
    process, so the result is False if the scenario has such objects and another process started the run.
    """
    current = fingerprint_in_memory_plugins(scenario)
    return not current or (
        current == _objects_by_run.get(str(run)) and all(content_hash for _, _, content_hash in current)
    )


def collect_plugin_sources(scenario: Scenario) -> dict[str, Path]:
    """Return the Python files of a scenario's plugins, so that they can be copied into the run folder.

    The result maps each copy's relative path to the original file.
    """
    # If two different files would get the same path, the second goes into a subfolder named after its scenario key.
    sources: dict[str, Path] = {}
    for key, plugin_ref in find_plugins(scenario).items():
        for role, path in plugin_ref.files.items():
            if path.suffix != ".py":
                continue
            relative_path = role.partition(":")[0]
            if sources.get(relative_path, path) != path:
                relative_path = f"{key}/{relative_path}"
            sources[relative_path] = path
    return sources


def reject_edited_plugins(scenario: Scenario) -> None:
    """Raise ScenarioError if a plugin file was edited after import, so that the loaded code differs from the file."""
    read = "was edited since the scenario was read; read it again"
    imported = "was edited since Python imported it; restart Python, or reload it and the modules that import it"
    errors: dict[str, None] = {}  # Used as an ordered set.
    for key, plugin_ref in find_plugins(scenario).items():
        errors |= {
            f"{key}: {file}: {read}": None
            for file in (plugin_ref.import_folder.list_changed_files() if plugin_ref.import_folder else ())
        }
        errors |= {f"{key}: {file}: {imported}": None for file in plugin_ref.list_edited_files()}
    if errors:
        raise ScenarioError("\n".join(errors))


def format_plugin_location(strategy: Strategy) -> str:
    """Return the name and source location of a user-defined strategy, to append to an error message.

    The text is " after NAME (FILE:LINE)". It is empty for a built-in strategy.
    """
    return (
        f" after {strategy.plugin_ref.text} ({strategy.plugin_ref.location})"
        if isinstance(strategy, PluginConfig)
        else ""
    )


def explain_plugin_or_out_of_memory_error(scenario: Scenario, error: Exception) -> Exception:
    """Convert an exception to a clearer one if it is an out-of-memory error or was raised in a plugin's code."""
    if is_allocation_error(error):
        too_large = CapacityError(describe_allocation_error())
        too_large.__cause__ = error
        return too_large
    location = locate_error_in_user_code(error)
    plugins = find_plugins(scenario)
    if not plugins or not location:
        return error
    references = (
        str(t.text) for t in plugins.values() if any(location.startswith(f"{file}:") for file in t.files.values())
    )
    wrapped = wrap_user_error(next(references, "user code"), error)
    wrapped.__cause__ = error
    return wrapped
