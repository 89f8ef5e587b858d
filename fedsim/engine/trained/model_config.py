"""Find a stored run's section `model` and its code, without its data or its other plugins."""

from __future__ import annotations

import logging
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any, cast

from fedsim.core import ScenarioError
from fedsim.core.errors import raise_first_problem
from fedsim.models import Model
from fedsim.models.config import NeuralNetwork
from fedsim.models.huggingface import HuggingFace
from fedsim.plugins.extension_point import PluginConfig
from fedsim.plugins.reference import OBJECT_PREFIX, PluginNameWithObject
from fedsim.run_folder.metadata import RunMetadata
from fedsim.run_folder.plugin_files import find_copied_plugin, is_unchanged
from fedsim.scenario import Scenario
from fedsim.scenario.config_types import get_config_keys
from fedsim.scenario.loading import load_section, use_python_objects_as_plugins
from fedsim.scenario.migrations.stored_run import guess_moved_scenario_folders

log = logging.getLogger("fedsim")


def load_model_config(
    folder: Path, metadata: RunMetadata, objects: Mapping[str, Any], loaded: PluginConfig | None
) -> Model:
    """Return the model's config. `loaded` is the one with which this process trained, if it did."""
    reject_changed_settings(metadata, objects)
    section = dict(metadata.scenario["model"])
    code = [file for file in metadata.inputs or () if file.key == ("model", "name") and file.path.endswith(".py")]
    changed = next((file.path for file in code if not is_unchanged(file)), None)
    given = _find_given_class(objects, section["name"])
    if given is not None:
        section["name"] = PluginNameWithObject.from_object(section["name"], given)
        if changed:
            log.warning("warning: %s has changed since the run, but the class that you passed is used", changed)
    # A class of the running script has no module, and importing its copy would run the script again.
    elif loaded is not None and not (changed and loaded.plugin_ref.module):
        return cast("Model", loaded)
    elif changed:
        section["name"] = find_copied_plugin(folder, code)
        log.warning("warning: %s has changed or is gone, so the run's copy is used: %s", changed, section["name"])
    home = _find_home(folder, metadata)
    with use_python_objects_as_plugins([*objects.items()]), metadata.keeping_its_built_ins():
        config: Model = load_section("model", section, str(home))
    lacks_weights = metadata.frozen is not None and not config.saves_frozen_tensors
    if isinstance(config, NeuralNetwork) and config.initial_weights_source and not lacks_weights:
        config = replace(config, init="module")
    if isinstance(config, HuggingFace):
        raise_first_problem("model", (*config.find_problems(), *config.find_problems_in(str(home))))
    return config.resolve_files(str(home))


def reject_changed_settings(metadata: RunMetadata, objects: Mapping[str, Any]) -> None:
    """Accept the objects that `fedsim.resume` needs, but no plain value other than the run's."""
    for key, value in objects.items():
        _reject_changed_setting(metadata.scenario, key, value)


def _reject_changed_setting(settings: Mapping[str, Any], key: str, value: Any) -> None:
    names = key.split(".")
    if names[0] not in get_config_keys(Scenario):
        raise ScenarioError(f"{key}: is not a key of the run's scenario; leave it out")
    stored: Any = settings
    for name in names:
        stored = stored.get(name) if isinstance(stored, Mapping) else None
    if key == "model" and isinstance(value, Mapping):
        for name, option in value.items():
            _reject_changed_setting(settings, f"model.{name}", option)
    # A plain value may be short for a section, as in `strategy="fedavg"`.
    elif isinstance(value, str | int | float) and value not in (
        stored.values() if isinstance(stored, Mapping) else [stored]
    ):
        raise ScenarioError(f"{key}: was {stored!r}, now {value!r}; leave it out")


def _find_given_class(objects: Mapping[str, Any], stored: str) -> Any:
    """Return the class or function that the caller passes in place of the file which the run names."""
    given = objects.get("model.name", objects.get("model"))
    given = given.get("name") if isinstance(given, Mapping) else given
    if not callable(given) or stored.startswith(f"{OBJECT_PREFIX}:"):
        return None
    if getattr(given, "__qualname__", None) != stored.rpartition(":")[2]:
        raise ScenarioError(f"model: the run trained {stored}; pass that class, or leave this argument out")
    return given


def _find_home(folder: Path, metadata: RunMetadata) -> Path:
    """Return where the scenario's relative paths start, also if the whole project has moved."""
    before = Path(metadata.scenario["folder"])
    return next(filter(Path.is_dir, (before, *guess_moved_scenario_folders(before, metadata.folder, folder))), before)
