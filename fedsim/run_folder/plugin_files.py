"""Save copies of a run's plugin files, and the traceback if a plugin raises an error."""

from __future__ import annotations

from pathlib import Path

from fedsim.core import FedsimError
from fedsim.core.config.input_files import resolve_local_path
from fedsim.core.run_files import CODE_FOLDER, ERROR_LOG
from fedsim.run_folder.writer import RunFolder
from fedsim.scenario import Scenario
from fedsim.scenario.plugins import collect_plugin_sources
from fedsim.system.files import atomic_write, reporting_disk_errors


def copy_plugin_sources(folder: RunFolder, scenario: Scenario) -> None:
    """Copy the Python files of the scenario's plugins into the run folder, as a record of the code that ran."""
    folder.get_path(ERROR_LOG).unlink(missing_ok=True)  # From an earlier session.
    for name, path in collect_plugin_sources(scenario).items():
        copy = folder.get_path(CODE_FOLDER) / name
        with reporting_disk_errors(folder.path):
            copy.parent.mkdir(parents=True, exist_ok=True)
            atomic_write(copy, Path(resolve_local_path(path)).read_bytes())


def save_plugin_traceback(folder: RunFolder, error: FedsimError, destination: Path | None = None) -> None:
    """Write the traceback of a plugin's error to error.log in the run folder, and add that path to the error's message.

    If the run executes on another machine, `destination` is the path to which its folder will be copied. The message
    then names that path.
    """
    if error.details and folder.holds_lock():
        atomic_write(folder.get_path(ERROR_LOG), error.details.encode("utf-8", "replace"))
        error.args = (f"{error}; the traceback is in {(destination or folder.path) / ERROR_LOG}",)
