"""Resolve the paths that a run writes to outside its folder: the database, checkpoints and logs.

Relative paths start at the working directory in which the run was started. That directory is recorded in the run
folder, so the paths resolve from any directory. If a whole project is moved or copied, the paths move with the run
folder.
"""

from __future__ import annotations

import json
import os
from collections.abc import Mapping
from contextlib import suppress
from glob import escape
from itertools import chain
from pathlib import Path
from typing import NamedTuple

from fedsim.core.config.input_files import resolve_path
from fedsim.core.run_files import METADATA_FILE
from fedsim.metrics.passwords import hide_address_password
from fedsim.metrics.summary_types import Summary


class OriginalRunPaths(NamedTuple):
    """The absolute paths of the working directory and the run folder, as they were when a run started.

    They are used to resolve the run's relative output paths later, even after the run folder has moved.
    """

    working: str
    run: str

    @classmethod
    def read(cls, run_folder: Path, home: Path | None = None) -> OriginalRunPaths:
        """Read the paths of the working directory and the run folder that were recorded when a run started.

        If nothing was recorded, return the current working directory and `run_folder`. Some runs write to a temporary
        folder that is moved afterward. For such a run, pass the final location as `home` to use it as the run folder.
        """
        try:
            working, run = json.loads((run_folder / METADATA_FILE).read_text(encoding="utf-8"))["began"]
            return cls(str(working), str(run))
        except (OSError, ValueError, KeyError, TypeError, RecursionError):
            return cls(os.getcwd(), os.path.abspath(home or run_folder))


def resolve_output_path(path: str, run_folder: Path) -> Path:
    """Return the absolute form of an output `path` from a run's scenario, such as a log or checkpoint folder."""
    start = OriginalRunPaths.read(run_folder)
    return locate_moved_output_path(resolve_path(path, start.working), start.run, run_folder)


def locate_moved_output_path(path: Path, before: str, run_folder: Path) -> Path:
    """Return the current location of a run's output file or folder, which may have moved with the run folder.

    `path` is the output's recorded location, and `before` is where the run folder was at that time. If the run folder
    has moved since, the function applies the same move to `path`. It returns the new path only if that path exists.
    """
    now = os.path.abspath(run_folder)
    if now == before:
        return path
    relocated = os.path.normpath(os.path.join(now, os.path.relpath(path, before)))
    return Path(relocated) if os.path.exists(relocated) else path


def resolve_run_database_address(run_folder: Path, given: str | None, home: Path | None = None) -> str:
    """Return the address of a run's results database: an absolute path, or a URL whose password is hidden.

    `given` is the address from the scenario key `metrics.store`. If that key is not set, the database is the file
    `fedsim.db` in a default folder. The default folder is `home` if given, and otherwise the run folder's parent.
    """
    from fedsim.metrics.database_address import get_sqlite_file, parse_store_address

    if given is None:
        return str((home or run_folder.absolute().parent) / "fedsim.db")
    start = OriginalRunPaths.read(run_folder)
    file = get_sqlite_file(parse_store_address(given, start.working))
    if file is None:
        return hide_address_password(given)
    current = resolve_output_path(str(file), run_folder)
    # A study names the database beside it for its runs. Its copy has one in the same place.
    is_of_study = current == Path(start.run).parent.parent / "fedsim.db"
    if is_of_study and home is None and find_folder_of_original(run_folder, _read_metadata(run_folder)):
        return str(Path(os.path.abspath(run_folder)).parent.parent / "fedsim.db")
    return str(current)


def locate_database_from_summary(run_folder: Path, summary: Summary) -> str | None:
    """Return the current address of the results database named in a run's summary.

    Return None if it no longer exists, or if the folder is a copy that has left the database with its original.
    """
    from fedsim.metrics.database_address import get_sqlite_file, parse_store_address

    address = summary.get("store")
    if not isinstance(address, str) or not address:
        return None
    file = get_sqlite_file(parse_store_address(address))
    if file is None:
        return address
    current = locate_moved_output_path(file, str(summary.get("folder") or os.path.abspath(run_folder)), run_folder)
    is_left_behind = current == file and file.parent not in Path(os.path.abspath(run_folder)).parents[:2]
    if not current.is_file() or (is_left_behind and find_folder_of_original(run_folder, summary)):
        return None
    return str(current)


def find_folder_of_original(run_folder: Path, record: Mapping[str, object]) -> Path | None:
    """Return the folder of which this one is a copy, given its summary or metadata. It may have been renamed since."""
    here = os.path.realpath(run_folder)
    recorded = Path(str(record.get("folder") or here))
    if os.path.realpath(recorded) == here:
        return None
    study = recorded.parent
    places = study.glob("*") if study.is_dir() else study.parent.glob(f"*/{escape(recorded.name)}")
    for other in chain([recorded], places):
        if _read_metadata(other).get("run", "") == record.get("run") and os.path.realpath(other) != here:
            return other
    return None


def _read_metadata(run_folder: Path) -> dict[str, object]:
    with suppress(OSError, ValueError, TypeError, RecursionError):
        return dict(json.loads((run_folder / METADATA_FILE).read_bytes()))
    return {}
