"""Record the sha256 of a run's files in summary.json when the run ends, and detect later changes."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from fedsim.core import ScenarioError
from fedsim.engine.checkpoint.local import FOLDER, hash_file
from fedsim.engine.run.folder import (
    ADAPTER,
    CLIENTS,
    CODE,
    KEPT,
    LOCK,
    MERGED,
    NOTE,
    PARAMS,
    PREPROCESSING,
    ROUNDS,
    SCENARIO,
    SUMMARY,
)
from fedsim.metrics.event_json import from_json
from fedsim.metrics.scalars_csv import SCALARS
from fedsim.metrics.spool import SPOOL, read_header
from fedsim.metrics.summary import altered, read_summary

FILES = "files"
"""The key in summary.json that holds the sha256 of the folder's files."""


def file_checksums(folder: Path) -> dict[str, str]:
    """Return the sha256 of the run's files by relative path. Logs and the summary itself are excluded."""
    names = (SCENARIO, NOTE, ROUNDS, SCALARS, PARAMS, CLIENTS, PREPROCESSING)
    paths = [path for name in names if (path := folder / name).is_file()]
    folders = (CODE, ADAPTER, MERGED, FOLDER)
    paths += sorted(path for name in folders for path in (folder / name).rglob("*") if path.is_file())
    return {path.relative_to(folder).as_posix(): hash_file(path) for path in paths}


def has_rounds_csv_changed(folder: Path, summary: Mapping[str, Any]) -> bool:
    """Return whether rounds.csv has changed since the summary was written."""
    checksums, rows = summary.get(FILES), folder / ROUNDS
    recorded = checksums.get(ROUNDS) if isinstance(checksums, Mapping) else None
    return recorded is not None and rows.is_file() and hash_file(rows) != recorded


def find_damage(folder: Path) -> list[str]:
    """Return a message for each file of a run folder that is missing or has changed since the run ended."""
    problems = [*_check_spool(folder / SPOOL)]
    try:
        summary = read_summary(folder)
        if not summary and (folder / LOCK).exists():  # The run is still in progress, or was killed.
            return problems
        if not summary:
            return [f"{SUMMARY}: is missing", *problems]
        if altered(folder / SUMMARY):
            problems.append(f"{SUMMARY}: was altered after the run ended")
    except (ScenarioError, OSError, ValueError) as error:
        return [f"{SUMMARY}: {error}", *problems]
    return (
        [*problems, *_describe_changed_files(folder, summary.get(FILES))]
        if are_checksums_current(folder, summary)
        else problems
    )


def are_checksums_current(folder: Path, summary: Mapping[str, Any]) -> bool:
    """Return whether the file checksums in summary.json should still match. A resume that was killed outdates them."""
    # Release 0.1 wrote neither a backup nor the key "folder", so only its lock file shows that it was killed.
    killed = (folder / KEPT).exists() or ("folder" not in summary and (folder / LOCK).exists())
    return FILES in summary and not killed


def _describe_changed_files(folder: Path, checksums: Any) -> Iterator[str]:
    if not isinstance(checksums, Mapping):
        if checksums is not None:
            yield f"{SUMMARY}: `{FILES}` must be a mapping from file names to hashes"
        return
    for name, digest in checksums.items():
        path = folder / name
        try:
            current = hash_file(path)
        except FileNotFoundError:
            yield f"{name}: is missing"
        except (OSError, ValueError) as error:
            yield f"{name}: cannot be read ({error})"
        else:
            if current != digest:
                yield f"{name}: was altered after the run ended (sha256 was {digest}, is {current})"
    for name in file_checksums(folder).keys() - checksums.keys():
        yield f"{name}: was added after the run ended"


def _check_spool(path: Path) -> Iterator[str]:
    if not path.is_file():
        return
    for number, line in enumerate(path.read_bytes().splitlines(keepends=True), start=1):
        # An unterminated last line means that the process died while writing it.
        if not line.endswith(b"\n") or (number == 1 and read_header(line, path)):
            continue
        try:
            from_json(line)
        except ValueError as error:
            yield f"{path.name}: line {number} is not a valid event ({error})"
