"""Give a copy of a run's folder an id of its own before it trains, so that the original's records stay as they are.

Many files hold the id. So the change is noted first, and each step may be repeated until the note is removed.
"""

from __future__ import annotations

import json
import logging
import os
import shutil
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory

from sqlalchemy.exc import SQLAlchemyError

from fedsim.core.run_files import MANIFEST_FILE, NEW_ID_NOTE
from fedsim.engine.checkpoint.location import locate_checkpoints
from fedsim.engine.checkpoint.storage import list_checkpoints
from fedsim.metrics.output_paths import resolve_run_database_address
from fedsim.run_folder.archive import ARCHIVE_FILE
from fedsim.run_folder.copies import relabel_copy, replace_id
from fedsim.run_folder.formats.summary import read_summary
from fedsim.run_folder.state import read_json, read_run_id
from fedsim.scenario import Scenario
from fedsim.store import tags
from fedsim.store.database import Store
from fedsim.store.run_folders import read_run_record
from fedsim.store.schema import StoreError
from fedsim.system.files import atomic_write, reporting_disk_errors
from fedsim.system.remote_checkpoint_folder import RemoteCheckpointFolder

log = logging.getLogger(__name__)


def separate_copy(folder: Path, original: Path, scenario: Scenario, run: str) -> None:
    """Make the copy in `folder` the run with the id `run`: in its files, checkpoints and database."""
    note = {"old": read_run_id(folder), "new": run, "original": str(original)}
    atomic_write(folder / NEW_ID_NOTE, json.dumps(note).encode())
    finish_separation(folder, scenario)


def finish_separation(folder: Path, scenario: Scenario) -> None:
    """Complete `separate_copy`, if it has begun."""
    if not (note := read_json(folder / NEW_ID_NOTE)):
        return
    old_run = note["old"]
    run = note["new"]
    original = Path(note["original"])
    record = read_run_record(folder)
    address = resolve_run_database_address(folder, scenario.metrics.store)
    with reporting_disk_errors(folder):
        target = locate_checkpoints(scenario, folder, run)
        for checkpoint in list_checkpoints(locate_checkpoints(scenario, folder, old_run)):
            _copy_checkpoint(checkpoint, target / checkpoint.name, old_run, run)
        relabel_copy(folder, old_run, run, address)
    log.info("%s is a copy of %s, and continues as the run %s", folder, original, run)
    # If the database cannot be written, the run reports that and fills it later.
    with suppress(SQLAlchemyError, StoreError, OSError), Store(address, busy_s=10.0) as store:
        record.ended = record.ended and replace(record.ended, summary=read_summary(folder))
        store.write([replace(event, run=run) for event in record.list_events()])
        # A database that was copied along with the folder would list the run twice.
        theirs = resolve_run_database_address(original, scenario.metrics.store)
        is_own = os.path.isfile(address) and os.path.isfile(theirs) and not os.path.samefile(address, theirs)
        if is_own and original.name == folder.absolute().name:
            for tag, text in tags.read_tags(store, [old_run]).get(old_run, {}).items():
                tags.add_tag(store, [run], tag, text)
            tags.delete_run_rows(store, [old_run])
    (folder / NEW_ID_NOTE).unlink()


def _copy_checkpoint(
    source: Path | RemoteCheckpointFolder, target: Path | RemoteCheckpointFolder, old_run: str, run: str
) -> None:
    if isinstance(source, Path) and isinstance(target, Path):
        if source != target:
            shutil.copytree(source, target, dirs_exist_ok=True)
        replace_id(target / MANIFEST_FILE, old_run, run=run)
    elif isinstance(source, RemoteCheckpointFolder) and isinstance(target, RemoteCheckpointFolder):
        with TemporaryDirectory(prefix="fedsim-") as name:
            source.download(Path(name))
            # The archive would restore the original's folder.
            Path(name, ARCHIVE_FILE).unlink(missing_ok=True)
            replace_id(Path(name, MANIFEST_FILE), old_run, run=run)
            target.upload(Path(name))
