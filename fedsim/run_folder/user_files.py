"""Tell a user's files from the run's in a run's folder, and delete only the run's.

The checksums in the summary list what the run wrote. Any other file under one of a run's names is the user's.
"""

from __future__ import annotations

import json
import os
import re
from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from fedsim.core.errors import ScenarioError
from fedsim.core.run_files import CHECKPOINT_FOLDER, CHECKSUMMED_FILES, OPTIONAL_FILES, SCENARIO_FILE, USER_FILES_NOTE
from fedsim.run_folder.checksums import CHECKSUMS_KEY, list_run_files
from fedsim.run_folder.state import read_ending, read_json, read_run_id
from fedsim.system.files import atomic_write, is_temporary_name, reporting_disk_errors

_IN_CHECKPOINT = re.compile(rf"{CHECKPOINT_FOLDER}/round-\d{{8}}/")
_SCENARIO_HEADERS = (b"# scenario_hash: ", b"# a Flower app run by fedsim")


def was_begun_by_fedsim(folder: Path) -> bool:
    """Return whether a folder holds a run, and not only files of the user's with a run's names."""
    with suppress(OSError), open(folder / SCENARIO_FILE, "rb") as file:
        if file.readline().startswith(_SCENARIO_HEADERS):
            return True
    return read_run_id(folder) is not None


def find_user_files(folder: Path) -> list[str]:
    """Return the files that were added under a run's names after it had ended, relative to its folder."""
    try:
        recorded = read_ending(folder).get(CHECKSUMS_KEY)
    except ScenarioError:
        return []
    if not isinstance(recorded, Mapping):
        noted = read_json(folder / USER_FILES_NOTE).get("files")
        return [name for name in list_run_files(folder) if name in noted] if isinstance(noted, list) else []
    return [name for name in list_run_files(folder) if name not in recorded and not _is_byproduct(name)]


def note_user_files(folder: Path, user_files: Sequence[str]) -> None:
    """Let `find_user_files` work even if the session that begins is killed before it writes a summary."""
    if user_files:
        atomic_write(folder / USER_FILES_NOTE, json.dumps({"files": user_files}).encode())
    else:
        (folder / USER_FILES_NOTE).unlink(missing_ok=True)


def require_free_names(folder: Path, user_files: Iterable[str], optional: Collection[str] = ()) -> None:
    """Raise ScenarioError if a session would replace a user's file. It writes these of the `OPTIONAL_FILES`."""
    needed = {*CHECKSUMMED_FILES} - {*OPTIONAL_FILES} | {*optional}
    if taken := [name for name in user_files if name in needed or _IN_CHECKPOINT.match(name)]:
        names = ", ".join(taken)
        raise ScenarioError(f"{folder}: the run did not write {names}, but needs that name; move or rename your file")


def remove_run_files(folder: Path, name: str, user_files: Collection[str]) -> None:
    """Remove a file or a subfolder of a run, except the user's files in it."""
    path = folder / name
    if name in user_files:
        return
    with reporting_disk_errors(path):
        # Remove a link, never its target.
        if path.is_symlink() or not path.is_dir():
            path.unlink(missing_ok=True)
            return
        for child in os.listdir(path):
            remove_run_files(folder, f"{name}/{child}", user_files)
        if not os.listdir(path):
            path.rmdir()


def _is_byproduct(name: str) -> bool:
    return any(part in ("__pycache__", ".DS_Store") or is_temporary_name(part) for part in name.split("/"))
