"""Save copies of a run's plugin files, and the traceback if a plugin raises an error."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from fedsim.core import FedsimError, ScenarioError
from fedsim.core.addresses import hide_known_secrets
from fedsim.core.config.input_files import HashedInputFile, rehash_input_files, resolve_local_path
from fedsim.core.run_files import CODE_FOLDER, ERROR_LOG
from fedsim.run_folder.writer import RunFolder
from fedsim.scenario import Scenario
from fedsim.scenario.plugins import collect_plugin_sources
from fedsim.system.files import atomic_write, reporting_disk_errors
from fedsim.system.owned_files import place_outputs, write_outputs

log = logging.getLogger("fedsim")


def copy_plugin_sources(folder: RunFolder, scenario: Scenario) -> None:
    """Copy the Python files of the scenario's plugins into the run folder, as a record of the code that ran."""
    write_outputs(folder.path, {ERROR_LOG: None})  # From an earlier session.
    for name, path in collect_plugin_sources(scenario).items():
        copy = folder.get_path(CODE_FOLDER) / name
        if f"{CODE_FOLDER}/{name}" in folder.user_files:
            log.warning("%s: kept, because you wrote it; the run has no copy of its plugin", copy)
            continue
        with reporting_disk_errors(folder.path):
            copy.parent.mkdir(parents=True, exist_ok=True)
            atomic_write(copy, Path(resolve_local_path(path)).read_bytes())


def is_unchanged(file: HashedInputFile) -> bool:
    """Return whether a run's input still exists with the same content."""
    try:
        return rehash_input_files([file])[0].sha256 == file.sha256
    except ScenarioError:
        return False


def find_copied_plugin(folder: Path, files: Sequence[HashedInputFile]) -> str:
    """Return the reference to the copy of the plugin that has these files. Raise ScenarioError unless it is intact."""
    main = next(file for file in files if ":" in file.role)
    for root in (folder / CODE_FOLDER, folder / CODE_FOLDER / ".".join(main.key)):
        copies = (replace(file, path=str(root / file.role.partition(":")[0]), signature=None) for file in files)
        if all(map(is_unchanged, copies)):
            return str(root / main.role)
    problem = f"this code has changed since the run, and {folder / CODE_FOLDER} has no intact copy"
    raise ScenarioError(f"{main}: {problem}; restore one of them")


def save_plugin_traceback(folder: RunFolder, error: FedsimError, destination: Path | None = None) -> None:
    """Write the traceback of a plugin's error to error.log in the run folder, and add that path to the error's message.

    If the run executes on another machine, `destination` is the path to which its folder will be copied. The message
    then names that path.
    """
    if not error.details or not folder.holds_lock():
        return
    traceback = hide_known_secrets(error.details).encode("utf-8", "replace")
    name = place_outputs(folder.path, {ERROR_LOG: traceback}, warns=False)[ERROR_LOG]
    error.args = (f"{error}; the traceback is in {(destination or folder.path) / name}",)
