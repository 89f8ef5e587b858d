"""Record the sha256 of a run's files in summary.json when the run ends, and detect later changes."""

from __future__ import annotations

import os
from collections.abc import Container, Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from fedsim.core import ScenarioError
from fedsim.core.run_files import (
    CHECKSUMMED_FILES,
    CHECKSUMMED_FOLDERS,
    EVENT_LOG,
    ROUNDS_FILE,
    SPOOL_FILE,
    SUMMARY_FILE,
)
from fedsim.metrics.event_json import event_from_json
from fedsim.metrics.spool import parse_spool_file_header
from fedsim.metrics.summary_types import Summary
from fedsim.run_folder.formats.event_log import locate_file
from fedsim.run_folder.formats.summary import is_summary_modified, read_summary
from fedsim.run_folder.state import has_lock_file, read_ending
from fedsim.system.files import hash_file

CHECKSUMS_KEY: Final = "files"
"""The key in summary.json that holds the sha256 of the folder's files."""


def compute_file_checksums(folder: Path, user_files: Container[str] = ()) -> dict[str, str]:
    """Return the sha256 of the run's files by relative path."""
    return {name: hash_file(path) for name, path in list_run_files(folder).items() if name not in user_files}


def list_run_files(folder: Path) -> dict[str, Path]:
    """Return the files under a run's names by relative path. Error logs and the summary itself are excluded."""
    paths = {name: locate_file(folder, name) for name in CHECKSUMMED_FILES}
    nested = sorted(path for name in CHECKSUMMED_FOLDERS for path in (folder / name).rglob("*"))
    paths |= {path.relative_to(folder).as_posix(): path for path in nested}
    return {name: path for name, path in paths.items() if path.is_file()}


def has_rounds_csv_changed(folder: Path, summary: Summary) -> bool:
    """Return whether rounds.csv has changed since the summary was written."""
    recorded = _get_checksum(summary, ROUNDS_FILE)
    rows = folder / ROUNDS_FILE
    return recorded is not None and rows.is_file() and hash_file(rows) != recorded


def find_damaged_files(folder: Path) -> list[str]:
    """Return a message for each file of a run folder that is missing or has changed since the run ended."""
    problems = [*_find_invalid_event_lines(folder / SPOOL_FILE)]
    try:
        summary = read_summary(folder)
        if not summary and has_lock_file(folder):  # The run is still in progress, or was killed.
            return problems
        if not summary:
            return [f"{SUMMARY_FILE}: is missing", *problems]
        if is_summary_modified(folder / SUMMARY_FILE):
            problems.append(f"{SUMMARY_FILE}: was altered after the run ended")
    except (ScenarioError, OSError, ValueError) as error:
        return [f"{SUMMARY_FILE}: {error}", *problems]
    return (
        [*problems, *_describe_changed_files(folder, summary.get(CHECKSUMS_KEY))]
        if are_checksums_current(folder)
        else problems
    )


def are_checksums_current(folder: Path) -> bool:
    """Return whether the file checksums in a run's summary.json describe the run's latest attempt.

    They are outdated if the run was resumed and then killed before it could write a new summary.
    """
    return CHECKSUMS_KEY in read_ending(folder)


def is_log_intact(folder: Path, summary: Summary) -> bool | None:
    """Return whether the event log is as the run left it, or None if the summary does not say."""
    if (recorded := _get_checksum(summary, EVENT_LOG)) is None:
        return None
    path = locate_file(folder, EVENT_LOG)
    return path.is_file() and hash_file(path) == recorded


def was_log_altered(folder: str, summary: Summary) -> bool:
    """A quicker test than `is_log_intact`, which trusts a log that is no newer than the summary."""
    with suppress(OSError):
        if os.stat(f"{folder}/{EVENT_LOG}").st_mtime <= os.stat(f"{folder}/{SUMMARY_FILE}").st_mtime:
            return False
    return is_log_intact(Path(folder), summary) is False


def _get_checksum(summary: Summary, name: str) -> object:
    checksums = summary.get(CHECKSUMS_KEY)
    return checksums.get(name) if isinstance(checksums, Mapping) else None


def _describe_changed_files(folder: Path, checksums: Any) -> Iterator[str]:
    if not isinstance(checksums, Mapping):
        if checksums is not None:
            yield f"{SUMMARY_FILE}: `{CHECKSUMS_KEY}` must be a mapping from file names to hashes"
        return
    for name, digest in checksums.items():
        path = locate_file(folder, name)
        try:
            current = hash_file(path if path.exists() else folder / name)
        except FileNotFoundError:
            yield f"{name}: is missing"
        except (OSError, ValueError) as error:
            yield f"{name}: cannot be read ({error})"
        else:
            if current != digest:
                yield f"{name}: was altered after the run ended (sha256 was {digest}, is {current})"
    for name in list_run_files(folder).keys() - checksums.keys():
        yield f"{name}: was added after the run ended"


def _find_invalid_event_lines(path: Path) -> Iterator[str]:
    if not path.is_file():
        return
    for number, line in enumerate(path.read_bytes().splitlines(keepends=True), start=1):
        # An unterminated last line means that the process died while writing it.
        if not line.endswith(b"\n") or (number == 1 and parse_spool_file_header(line, path)):
            continue
        try:
            event_from_json(line)
        except ValueError as error:
            yield f"{path.name}: line {number} is not a valid event ({error})"
