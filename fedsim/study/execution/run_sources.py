"""Notice a change in what a run depends on besides its input files.

A run's *sources* are the hash of the data that the user's code has returned, and the hashes of the modules that its
plugins import from other folders. A study records them when it starts a run, and compares them before it reuses,
continues or copies the run.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from fedsim.core import ClientData, FedsimError, ScenarioError
from fedsim.core.run_files import METADATA_FILE
from fedsim.engine.run.data_hash import DATA_HASH_KEY, has_unhashed_data, hash_loaded_data
from fedsim.plugins.outside_imports import find_outside_imports
from fedsim.plugins.stale_modules import find_files_edited_since_import
from fedsim.run_folder.formats.summary import read_summary
from fedsim.run_folder.metadata import SOURCES_KEY
from fedsim.run_folder.state import read_json
from fedsim.scenario import Scenario
from fedsim.scenario.plugins import find_plugins
from fedsim.study.execution.run_warnings import (
    UNCOUNTED,
    RunWarning,
    attribute_warnings,
    divert_warnings,
    repeat_warnings,
)
from fedsim.system.files import hash_file

log = logging.getLogger(__name__)


def describe_sources(scenario: Scenario, data: ClientData) -> dict[str, Any]:
    """Return the sources of a run that starts now."""
    sources: dict[str, Any] = {}
    if has_unhashed_data(scenario):
        sources["data"] = hash_loaded_data(data)
    if imports := _find_imports(scenario):
        sources["imports"] = {name: {"path": path, "sha256": hash_file(path)} for name, path in imports.items()}
    return sources


def _find_imports(scenario: Scenario) -> dict[str, str]:
    files = [file for plugin in find_plugins(scenario).values() for file in plugin.files.values()]
    imports = find_outside_imports(files)
    # The old code would train a run that has the hash of the new.
    if imports and (edited := find_files_edited_since_import({*imports.values()})):
        remedy = "restart Python, or reload it and the modules that import it"
        raise ScenarioError("\n".join(f"{file}: was edited since Python imported it; {remedy}" for file in edited))
    return imports


@dataclass
class SourceCheck:
    """Compares stored runs with today's sources. It loads each of a study's datasets once."""

    _data_hashes: list[tuple[object, str | None]] = field(default_factory=list)
    _imports: dict[tuple[str, ...], dict[str, str]] = field(default_factory=dict)

    def find_change(self, folder: Path, scenario: Scenario, data_key: object) -> str:
        """Say what has changed since the run in a folder began, or return "". `data_key` identifies the data."""
        plugins = find_plugins(scenario)
        if not plugins and not has_unhashed_data(scenario):
            return ""
        record = read_json(folder / METADATA_FILE)
        stored = record.get(SOURCES_KEY) or {}
        # Loading the data comes first, because a data function may extend `sys.path`.
        now = self._hash_data(scenario, data_key) if record and has_unhashed_data(scenario) else None
        key = tuple(str(file) for plugin in plugins.values() for file in plugin.files.values())
        if key not in self._imports:
            self._imports[key] = _find_imports(scenario)
        if changed := _list_changed_files(stored.get("imports", {}), self._imports[key]):
            return f"{changed[0]}: this imported code has changed"
        return "" if now is None or now == stored.get("data") else "the loaded data have changed"

    def is_same_data(self, folder: Path, scenario: Scenario, data_key: object) -> bool:
        """Return whether a run is known to have had today's data. An equal sample does not show that."""
        if not has_unhashed_data(scenario):
            return True
        has_whole_hash = bool(read_summary(folder).get(DATA_HASH_KEY))
        stored = read_json(folder / METADATA_FILE).get(SOURCES_KEY) or {}
        return has_whole_hash and stored.get("data", "") == self._hash_data(scenario, data_key)

    def _hash_data(self, scenario: Scenario, key: object) -> str | None:
        for known, digest in self._data_hashes:
            if known == key:
                return digest
        warnings: list[RunWarning] = []
        try:
            with divert_warnings(warnings.append), attribute_warnings("any"):
                digest = hash_loaded_data(scenario.load_data())
        except FedsimError as error:  # The data may exist only on a cluster.
            log.warning("cannot check whether the data have changed since the stored runs: %s", error)
            digest = None
        # The runs report their own warnings, except those that a reader logs only once in a process.
        repeat_warnings([warning for warning in warnings if warning.run == UNCOUNTED])
        self._data_hashes.append((key, digest))
        return digest


def _list_changed_files(stored: Mapping[str, Mapping[str, str]], imports: Mapping[str, str]) -> list[str]:
    """A module is looked up by its name first, because the project may have been copied or moved."""
    changed = []
    for name, file in stored.items():
        path = imports.get(name, file["path"])
        # A file that only the cluster has cannot be compared.
        with suppress(OSError):
            if hash_file(path) != file["sha256"]:
                changed.append(path)
    return changed
