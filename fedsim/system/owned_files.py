"""Write output files: always the new result, and never at the cost of a user's file.

A folder's *record*, `.fedsim-files.json`, has the SHA-256 of each such file. It decides what happens to a file that has
an output's name. For a name that it lacks, the file's content decides (`output_signatures.py`).

- fedsim's file, unchanged but for its line ends, is replaced.
- fedsim's file that was edited, or may have been, is first set aside, as `table.tex.kept-1`.
- Any other file stays, and the output goes beside it, as `table.fedsim.tex`. So does an edited caption or log.

An output that the user names always gets that name, so any file there but fedsim's unchanged one is set aside. A run's
own files are recorded in its summary instead (`run_folder/user_files.py`).
"""

from __future__ import annotations

import json
import logging
import os
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from dataclasses import dataclass, field
from enum import Enum, auto
from hashlib import sha256
from itertools import count
from pathlib import Path

from fedsim.core.errors import DiskError, ScenarioError
from fedsim.core.file_formats import KEY, VersionedFormat
from fedsim.core.run_files import ERROR_LOG, RAY_LOG, REPLAY_FILE
from fedsim.system.files import atomic_write, hash_file, reporting_disk_errors
from fedsim.system.output_signatures import CAPTION_SUFFIX, looks_like_output
from fedsim.system.process_resources import hold_folder_lock

log = logging.getLogger("fedsim")

RECORD_FILE = ".fedsim-files.json"
RECORD_FORMAT = VersionedFormat("record of written files")
Record = dict[str, list[str]]

_USERS_IF_EDITED = (CAPTION_SUFFIX, ERROR_LOG, RAY_LOG, REPLAY_FILE)
"""The ends of the names of files that hold no results. Whatever the user writes there is their own text."""
_postponed: ContextVar[_Report | None] = ContextVar("postponed", default=None)


class _State(Enum):
    ABSENT = auto()
    OWN = auto()
    EDITED = auto()
    USERS = auto()


@dataclass
class _Report:
    copies: dict[Path, list[str]] = field(default_factory=dict)
    moved: dict[Path, str] = field(default_factory=dict)

    def show(self) -> None:
        for folder, copies in self.copies.items():
            log.warning("%s: set aside what you may have edited: %s", folder, ", ".join(copies))
        if self.moved:
            parts = (f"{path} is yours, so the output is in {place}" for path, place in self.moved.items())
            log.warning("%s", "; ".join(parts))


def write_named_output(path: Path, content: bytes) -> None:
    """Write the file that the user has named, as with `--out`."""
    with replacing_named_output(path, content):
        atomic_write(path, content)


@contextmanager
def replacing_named_output(path: Path, content: bytes | None = None) -> Iterator[None]:
    """Let a block replace the file that the user has named. Keep a copy unless fedsim wrote it, or it has `content`."""
    if os.path.exists(path) and not os.path.isfile(path):  # A pipe or a device holds nothing.
        yield
        return
    real = Path(os.path.realpath(path))
    with hold_folder_lock(real.parent):
        record = _read_record(real.parent)
        is_empty = not os.path.exists(real) or not os.path.getsize(real)
        if not is_empty and _classify(real, real.name, record, content) is not _State.OWN:
            log.warning("set aside %s, because fedsim did not write it as it is", _copy_aside(real))
        yield
        # In a shared folder, the record may be another user's. A lost entry only causes a copy.
        with suppress(DiskError, OSError):
            _write_record(real.parent, record | {real.name: [hash_file(real)]})


def write_outputs(folder: Path, contents: Mapping[str, str | bytes | None]) -> list[str]:
    """Call `place_outputs`, and return the outputs that got their own names."""
    return [name for name, place in place_outputs(folder, contents).items() if place == name]


def place_outputs(folder: Path, contents: Mapping[str, str | bytes | None], *, warns: bool = True) -> dict[str, str]:
    """Write files by name, each atomically, and remove those whose content is None.

    Parameters
    ----------
    warns : whether to warn if an output goes beside a user's file.

    Returns
    -------
    For each output that has a content, the name of the file that holds it.

    Raises
    ------
    DiskError : the disk is full, or the folder is not writable.
    """
    # One process at a time changes the record, as under `make -j`. Without locks, a lost entry only causes a copy.
    with hold_folder_lock(folder):
        before = _read_record(folder)
        record = dict(before)
        copies: list[str] = []
        written = {}
        for name, text in contents.items():
            places = _list_places(folder, name)
            if text is not None:
                content = text.encode() if isinstance(text, str) else text
                written[name] = _take_place(places, name, content, record, copies), content
            _remove_older_results(places, name, record, copies)
        if record != before:
            _write_record(folder, record)
        for path, content in written.values():
            atomic_write(path, content)
    names = {name: path.name for name, (path, _) in written.items()}
    postponed = _postponed.get()
    report = postponed or _Report()
    if copies:
        report.copies.setdefault(folder, []).extend(copies)
    report.moved |= {folder / name: place for name, place in names.items() if place != name and warns}
    if postponed is None:
        report.show()
    return names


def _take_place(places: Iterator[Path], output: str, content: bytes, record: Record, copies: list[str]) -> Path:
    """Record the first place that is not the user's, and set an edited file there aside."""
    path = next(places)
    while (state := _classify(path, output, record, content)) is _State.USERS:
        path = next(places)
    if state is _State.EDITED:
        copies.append(_copy_aside(path))
    hashes = record.get(path.name, [])
    if (digest := _hash(content)) not in hashes:
        # With the old hash too, the file is still fedsim's if the process is killed before it is replaced.
        record[path.name] = [digest, *(old for old in map(_hash, _read_forms(path)) if old in hashes)]
    return path


def _remove_older_results(places: Iterator[Path], output: str, record: Record, copies: list[str]) -> None:
    for path in places:
        if path.name != output and path.name not in record and not os.path.lexists(path):
            return
        state = _classify(path, output, record)
        if state is _State.USERS or path.is_symlink():
            continue
        if state is _State.EDITED:
            copies.append(_copy_aside(path))
        with reporting_disk_errors(path):
            path.unlink(missing_ok=True)
        record.pop(path.name, None)


def list_outputs(folder: Path, names: Iterable[str]) -> list[str]:
    """Return the names under which a folder holds these outputs. Those that it lacks are left out."""
    record = _read_record(folder)
    found = []
    for name in names:
        for path in _list_places(folder, name):
            state = _classify(path, name, record)
            if state is _State.OWN:
                found.append(path.name)
            if state is not _State.USERS:
                break
    return list(dict.fromkeys(found))


@contextmanager
def reporting_outputs_last() -> Iterator[None]:
    """Warn only at the end of a command of the files that were set aside, and of the outputs that went beside one."""
    report = _Report()
    token = _postponed.set(report)
    try:
        yield
    finally:
        _postponed.reset(token)
        report.show()


def _list_places(folder: Path, name: str) -> Iterator[Path]:
    """Yield the paths that an output may take, in order. They never end."""
    path = folder / name
    yield path
    yield path.with_stem(f"{path.stem}.fedsim")
    for number in count(2):
        yield path.with_stem(f"{path.stem}.fedsim-{number}")


def _classify(path: Path, output: str, record: Record, new_content: bytes | None = None) -> _State:
    if not os.path.exists(path):
        return _State.ABSENT
    forms = _read_forms(path)
    if not forms:
        return _State.USERS
    if new_content in forms or any(_hash(form) in record.get(path.name, ()) for form in forms):
        return _State.OWN
    if path.name in record:
        return _State.USERS if output.endswith(_USERS_IF_EDITED) else _State.EDITED
    return _State.EDITED if any(looks_like_output(output, form) for form in forms) else _State.USERS


def _read_forms(path: Path) -> set[bytes]:
    """Return a file's content as it is, and with either kind of line ends. A folder or an unreadable file has none."""
    with suppress(OSError):
        if path.is_file():
            content = path.read_bytes()
            unix = content.replace(b"\r\n", b"\n").replace(b"\r", b"\n")
            return {content, unix, unix.replace(b"\n", b"\r\n")}
    return set()


def _hash(content: bytes) -> str:
    return sha256(content).hexdigest()


def _copy_aside(path: Path) -> str:
    """Copy a file to a free name, unless an earlier copy has the same content, and return both names."""
    with reporting_disk_errors(path):
        content = path.read_bytes()
    number = 1
    while os.path.lexists(copy := path.with_name(f"{path.name}.kept-{number}")):
        with suppress(OSError):
            if copy.is_file() and not copy.is_symlink() and copy.read_bytes() == content:
                break
        number += 1
    else:
        atomic_write(copy, content)
    return f"{path.name} as {copy.name}"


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


def _read_record(folder: Path) -> Record:
    path = folder / RECORD_FILE
    with suppress(OSError, ValueError, LookupError, TypeError, AttributeError, RecursionError):
        files = RECORD_FORMAT.upgrade(json.loads(path.read_bytes()), path)["files"]
        return {name: list(hashes) for name, hashes in files.items()}
    return {}


def _write_record(folder: Path, record: Record) -> None:
    path = folder / RECORD_FILE
    if os.path.lexists(path) and not _is_state_file(path):
        log.warning("%s: kept, because you wrote it; delete it so that fedsim can record which files are its own", path)
    elif record:
        atomic_write(path, json.dumps({KEY: RECORD_FORMAT.version, "files": record}, sort_keys=True).encode())
    else:
        path.unlink(missing_ok=True)
