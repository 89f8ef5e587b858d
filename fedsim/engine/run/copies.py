"""Give a copy of a run's folder an id of its own before it trains, so that the original's records stay as they are."""

from __future__ import annotations

import json
import logging
import os
import shutil
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from sqlalchemy.exc import SQLAlchemyError

from fedsim.core.run_files import (
    BACKUP_FOLDER,
    MANIFEST_FILE,
    METADATA_FILE,
    SERVICE_SPOOL_FILE,
    SPOOL_FILE,
    SUMMARY_FILE,
)
from fedsim.engine.checkpoint.location import locate_checkpoints
from fedsim.engine.checkpoint.storage import list_checkpoints
from fedsim.engine.run.remote_storage import ARCHIVE_FILE
from fedsim.metrics.output_paths import resolve_run_database_address
from fedsim.run_folder.checksums import CHECKSUMS_KEY
from fedsim.run_folder.formats.summary import is_summary_modified, read_summary, write_summary
from fedsim.run_folder.metadata import METADATA_ERRORS, RunMetadata
from fedsim.run_folder.reader import read_run_id
from fedsim.scenario import Scenario
from fedsim.store import tags
from fedsim.store.database import Store
from fedsim.store.run_folders import read_run_record
from fedsim.store.schema import StoreError
from fedsim.system.files import atomic_write, hash_file, reporting_disk_errors
from fedsim.system.remote_checkpoint_folder import RemoteCheckpointFolder

log = logging.getLogger(__name__)


def find_original(folder: Path) -> Path | None:
    """Return another folder with the same run. There is none if this one is the original, or was moved."""
    metadata, here = RunMetadata.read(folder), Path(os.path.abspath(folder))
    candidates = [] if metadata.folder is None else [Path(metadata.folder)]
    # The original may have been moved before it was copied.
    if not candidates or candidates[0].name != here.name:
        with suppress(OSError):
            candidates += here.parent.iterdir()
    for other in candidates:
        if read_run_id(other) == metadata.run:
            if not other.samefile(here):
                return other
            if str(other) == metadata.folder:
                break
    return None


def separate_copy(folder: Path, original: Path, scenario: Scenario, run: str) -> None:
    """Make the copy in `folder` the run with the id `run`: in its files, checkpoints and database."""
    record = read_run_record(folder)
    old_run, address = record.started.run, resolve_run_database_address(folder, scenario.metrics.store)
    with reporting_disk_errors(folder):
        target = locate_checkpoints(scenario, folder, run)
        for checkpoint in list_checkpoints(locate_checkpoints(scenario, folder, old_run)):
            _copy_checkpoint(checkpoint, target / checkpoint.name, old_run, run)
        for place in (folder, folder / BACKUP_FOLDER):
            _replace_id(place / METADATA_FILE, old_run, run=run, folder=os.path.abspath(folder))
        _update_summary(folder, run=run, folder=os.path.abspath(folder), store=address)
        # The original delivers its own events.
        for name in (SPOOL_FILE, SERVICE_SPOOL_FILE):
            (folder / name).unlink(missing_ok=True)
    log.info("%s is a copy of %s, and continues as the run %s", folder, original, run)
    # If the database cannot be written, the run reports that and fills it later.
    with suppress(SQLAlchemyError, StoreError, OSError), Store(address, busy_s=10.0) as store:
        record.ended = record.ended and replace(record.ended, summary=read_summary(folder))
        store.write([replace(event, run=run) for event in record.list_events()])
        # A database that was copied along with the folder would list the run twice.
        theirs = resolve_run_database_address(original, scenario.metrics.store)
        is_own = os.path.isfile(address) and os.path.isfile(theirs) and not os.path.samefile(address, theirs)
        if is_own and original.name == folder.absolute().name:
            for tag, note in record.tags.items():
                tags.add_tag(store, [run], tag, note)
            tags.delete_run_rows(store, [old_run])


def _copy_checkpoint(
    source: Path | RemoteCheckpointFolder, target: Path | RemoteCheckpointFolder, old_run: str, run: str
) -> None:
    if isinstance(source, Path) and isinstance(target, Path):
        if source != target:
            shutil.copytree(source, target)
        _replace_id(target / MANIFEST_FILE, old_run, run=run)
    elif isinstance(source, RemoteCheckpointFolder) and isinstance(target, RemoteCheckpointFolder):
        with TemporaryDirectory(prefix="fedsim-") as name:
            source.download(Path(name))
            # The archive would restore the original's folder.
            Path(name, ARCHIVE_FILE).unlink(missing_ok=True)
            _replace_id(Path(name, MANIFEST_FILE), old_run, run=run)
            target.upload(Path(name))


def _replace_id(path: Path, old_run: str, **changes: str) -> None:
    """Change a JSON file of the old run. A damaged one stays as it is."""
    with suppress(*METADATA_ERRORS):
        if (content := json.loads(path.read_bytes()))["run"] == old_run:
            atomic_write(path, json.dumps(content | changes, indent=1).encode())


def _update_summary(folder: Path, /, **changes: Any) -> None:
    summary = read_summary(folder)
    # A new checksum would hide an alteration.
    if summary and not is_summary_modified(folder / SUMMARY_FILE):
        backup = folder / BACKUP_FOLDER
        is_backed_up = read_summary(backup) == summary
        for name in summary.get(CHECKSUMS_KEY, ()):
            path = (backup if is_backed_up and name == METADATA_FILE else folder) / name
            if name.endswith((METADATA_FILE, MANIFEST_FILE)) and path.is_file():
                summary[CHECKSUMS_KEY][name] = hash_file(path)
        for place in (folder, backup) if is_backed_up else (folder,):
            write_summary(place / SUMMARY_FILE, summary | changes)
