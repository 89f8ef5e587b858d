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

from fedsim.core import FedsimError, ScenarioError
from fedsim.core.run_files import METADATA_FILE
from fedsim.engine.run.data_hash import DataHasher, Digests, has_unhashed_data, is_same_data
from fedsim.plugins.outside_imports import find_outside_imports
from fedsim.plugins.stale_modules import find_files_edited_since_import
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


def describe_imports(scenario: Scenario) -> dict[str, Any]:
    """Return the imports among the sources of a run that starts now."""
    imports = {name: {"path": path, "sha256": hash_file(path)} for name, path in _find_imports(scenario).items()}
    return {"imports": imports} if imports else {}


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

    hasher: DataHasher = field(default_factory=DataHasher)
    _digests: list[tuple[object, Digests]] = field(default_factory=list)
    _own_folders: set[Path] = field(default_factory=set)
    _imports: dict[tuple[str, ...], dict[str, str]] = field(default_factory=dict)

    def find_change(self, folder: Path, scenario: Scenario, data_key: object) -> str:
        """Say what has changed since the run in a folder began, or return "". `data_key` identifies the data."""
        plugins = find_plugins(scenario)
        if not plugins and not has_unhashed_data(scenario):
            return ""
        record = read_json(folder / METADATA_FILE)
        stored = record.get(SOURCES_KEY) or {}
        # A run that this command has trained needs no proof.
        if not record:
            self._own_folders.add(folder)
        needs_proof = folder not in self._own_folders and has_unhashed_data(scenario)
        # Loading the data comes first, because a data function may extend `sys.path`.
        is_same = is_same_data(stored, self.digest(scenario, data_key)) if needs_proof else True
        key = tuple(str(file) for plugin in plugins.values() for file in plugin.files.values())
        if key not in self._imports:
            self._imports[key] = _find_imports(scenario)
        if changed := _list_changed_files(stored.get("imports", {}), self._imports[key]):
            return f"{changed[0]}: this imported code has changed"
        if is_same is None:
            return "fedsim cannot tell whether the loaded data have changed"
        return "" if is_same else "the loaded data have changed"

    def digest(self, scenario: Scenario, key: object) -> Digests:
        """Return the digests of today's data, which `key` identifies."""
        for known, digests in self._digests:
            if known == key:
                return digests
        warnings: list[RunWarning] = []
        try:
            with divert_warnings(warnings.append), attribute_warnings("any"):
                digests = self.hasher.digest(scenario, scenario.load_data())
        except FedsimError as error:  # The data may exist only on a cluster.
            log.info("the data cannot be compared with those of stored runs: %s", error)
            digests = {}
        # The runs report their own warnings, except those that a reader logs only once in a process.
        repeat_warnings([warning for warning in warnings if warning.run == UNCOUNTED])
        self._digests.append((key, digests))
        return digests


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
