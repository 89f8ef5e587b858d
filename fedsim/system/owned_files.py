"""Write and delete the files whose names fedsim chooses, without ever destroying a file of the user's.

A folder's *record*, `.fedsim-files.json`, has the SHA-256 of each such file. A file is fedsim's as long as it has the
recorded content, so it becomes the user's when they edit it. A file that the user names as the output needs no record,
and is written with `atomic_write`. A run's own files are recorded in its summary instead (`run_folder/user_files.py`).
"""

from __future__ import annotations

import json
import logging
import os
from collections.abc import Iterable, Mapping
from contextlib import suppress
from hashlib import sha256
from pathlib import Path

from fedsim.core.errors import ScenarioError
from fedsim.core.file_formats import KEY, VersionedFormat
from fedsim.system.earlier_files import find_earlier_files, is_earlier_side_file
from fedsim.system.files import atomic_write, hash_file, reporting_disk_errors
from fedsim.system.process_resources import hold_folder_lock

log = logging.getLogger("fedsim")

RECORD_FILE = ".fedsim-files.json"
RECORD_FORMAT = VersionedFormat("record of written files")
Record = dict[str, list[str]]


def write_outputs(folder: Path, contents: Mapping[str, str | bytes | None]) -> list[str]:
    """Write files by name, each atomically, and delete those whose content is None.

    A file of the user's is kept, with a warning.

    Returns
    -------
    The names of the files that were written.

    Raises
    ------
    DiskError : the disk is full, or the folder is not writable.
    """
    wanted = {name: text.encode() if isinstance(text, str) else text for name, text in contents.items()}
    # One process at a time changes the record, as under `make -j`. Without locks, a lost entry only keeps its file.
    with hold_folder_lock(folder):
        record = _read_record(folder)
        written = {}
        deleted = []
        kept = []
        for name, content in wanted.items():
            path = folder / name
            own_hash = _hash_if_own(path, record)
            if content is not None and (own_hash or not path.exists() or _has_content(path, content)):
                written[name] = content
                digest = sha256(content).hexdigest()
                if digest not in record.get(name, ()):
                    # With both hashes, the file is still fedsim's if the process is killed before it is replaced.
                    record[name] = [digest, *filter(None, [own_hash])]
            elif own_hash and not path.is_symlink():
                deleted.append(name)
            elif os.path.lexists(path):
                kept.append(name)
        for name in deleted:
            with reporting_disk_errors(folder / name):
                (folder / name).unlink()
            record.pop(name, None)
        if written or deleted:
            _write_record(folder, record)
        for name, content in written.items():
            atomic_write(folder / name, content)
    if kept:
        remedy = "delete or rename such a file if fedsim should use its name"
        log.warning("%s: kept %s, which you wrote or changed; %s", folder, ", ".join(kept), remedy)
    return list(written)


def list_outputs(folder: Path, names: Iterable[str]) -> list[str]:
    """Return those of some names under which a folder has a file of fedsim's."""
    record = _read_record(folder)
    return [name for name in names if _hash_if_own(folder / name, record)]


def record_earlier_files(folder: Path) -> None:
    """Record what an earlier release wrote into a folder, before a file changes by which that is recognized."""
    with hold_folder_lock(folder):
        if not os.path.lexists(folder / RECORD_FILE):
            _write_record(folder, _read_record(folder))


def require_own_state(folder: Path, names: Iterable[str]) -> None:
    """Raise ScenarioError if a user's file has the name of a JSON file that fedsim cannot work without."""
    for name in names:
        if os.path.lexists(folder / name) and not _is_state_file(folder / name):
            raise ScenarioError(f"{folder / name}: fedsim needs this name, but did not write the file; move it away")


def _is_state_file(path: Path) -> bool:
    try:
        content = path.read_bytes()
    except OSError:
        return False
    try:
        state = json.loads(content)
    except (ValueError, RecursionError):
        # A copy that was interrupted leaves the beginning of a file, or zeros.
        return content.strip(b"\0")[:1] in (b"", b"{")
    return isinstance(state, dict) and (not state or KEY in state)


def _hash_if_own(path: Path, record: Record) -> str | None:
    with suppress(OSError):
        if path.is_file() and path.name in record:
            digest = hash_file(path)
            return digest if digest in record[path.name] else None
        if path.is_file() and is_earlier_side_file(path):
            return hash_file(path)
    return None


def _has_content(path: Path, content: bytes) -> bool:
    with suppress(OSError):
        return path.is_file() and path.stat().st_size == len(content) and path.read_bytes() == content
    return False


def _read_record(folder: Path) -> Record:
    path = folder / RECORD_FILE
    with suppress(OSError, ValueError, LookupError, TypeError, AttributeError, RecursionError):
        files = RECORD_FORMAT.upgrade(json.loads(path.read_bytes()), path)["files"]
        return {name: list(hashes) for name, hashes in files.items()}
    return {file.name: [hash_file(file)] for file in find_earlier_files(folder)}


def _write_record(folder: Path, record: Record) -> None:
    path = folder / RECORD_FILE
    if os.path.lexists(path) and not _is_state_file(path):
        log.warning("%s: kept, because you wrote it; delete it so that fedsim can record which files are its own", path)
    elif record:
        atomic_write(path, json.dumps({KEY: RECORD_FORMAT.version, "files": record}, sort_keys=True).encode())
    else:
        path.unlink(missing_ok=True)
