"""Make a folder that holds another run's results a run of its own: a user's copy, a study's copy, or a branch."""

from __future__ import annotations

import json
import os
import shutil
from contextlib import suppress
from pathlib import Path
from typing import Any, Unpack

from fedsim.core.addresses import hide_address_password
from fedsim.core.file_formats import KEY
from fedsim.core.releases import RUN_FORMAT
from fedsim.core.run_files import (
    BACKUP_FOLDER,
    CHECKPOINT_FOLDER,
    MANIFEST_FILE,
    METADATA_FILE,
    ROUND_TABLES,
    SCENARIO_FILE,
    SERVICE_SPOOL_FILE,
    SPOOL_FILE,
    SUMMARY_FILE,
)
from fedsim.metrics.summary_types import Summary
from fedsim.run_folder.checksums import CHECKSUMS_KEY, compute_file_checksums
from fedsim.run_folder.formats.summary import is_summary_modified, read_summary, write_summary
from fedsim.run_folder.formats.versions import FORMAT_LINE
from fedsim.run_folder.metadata import METADATA_ERRORS, RunMetadata, keep_passwords
from fedsim.run_folder.state import read_json, read_run_id
from fedsim.scenario import Scenario, dump, to_mapping
from fedsim.scenario.migrations.steps import read_stored_run
from fedsim.scenario.serialization import hide_scenario_passwords, map_addresses
from fedsim.system.files import atomic_write, create_folder_atomically, hash_file, reporting_disk_errors
from fedsim.system.kept_passwords import forget_addresses, locate_passwords


def find_original(folder: Path) -> Path | None:
    """Return another folder with the same run. There is none if this one is the original, or was moved."""
    metadata = RunMetadata.read(folder)
    here = Path(os.path.abspath(folder))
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


def forget_passwords(folder: Path) -> None:
    """Remove the passwords that were kept for a folder's run, unless its original or a copy beside it needs them."""
    run = read_run_id(folder)
    if run is None or not os.path.lexists(locate_passwords(run)):
        return
    home = folder.resolve()
    others = [Path(str(read_json(folder / METADATA_FILE).get("folder") or home))]
    with suppress(OSError):
        others += home.parent.iterdir()
    if not any(other.resolve() != home and read_run_id(other) == run for other in others):
        forget_addresses(run)


def relabel_copy(folder: Path, old_run: str, run: str, store: str) -> None:
    """Give a user's copy the id `run`, which its checkpoints must have already."""
    home = os.path.abspath(folder)
    for place in (folder, folder / BACKUP_FOLDER):
        replace_id(place / METADATA_FILE, old_run, run=run, folder=home)
    _update_summary(folder, run=run, folder=home, store=store)
    # The original delivers its own events.
    for name in (SPOOL_FILE, SERVICE_SPOOL_FILE):
        (folder / name).unlink(missing_ok=True)


def copy_finished_run(original: Path, folder: Path, run: str, scenario: Scenario, store: str) -> Summary:
    """Copy a run under the id `run` and an equivalent `scenario`, and return the copy's summary."""
    given = scenario
    scenario = hide_scenario_passwords(scenario)
    summary = read_summary(original)
    home = os.path.abspath(folder)
    with create_folder_atomically(folder) as copy:
        shutil.copytree(original, copy, dirs_exist_ok=True)
        lines = (copy / SCENARIO_FILE).read_text("utf-8").splitlines(keepends=True)
        header = "".join(line for line in lines if line.startswith("#") and not line.startswith(f"# {KEY}:"))
        (copy / SCENARIO_FILE).write_text(header + FORMAT_LINE + dump(scenario), "utf-8")
        record = read_stored_run(copy).record | _describe_home(folder, run)
        record |= {KEY: RUN_FORMAT.version, "scenario": to_mapping(scenario)}
        atomic_write(copy / METADATA_FILE, json.dumps(record, indent=1).encode())
        for manifest in copy.glob(f"{CHECKPOINT_FOLDER}/*/{MANIFEST_FILE}"):
            replace_id(manifest, summary["run"], run=run)
        summary |= {"run": run, "name": scenario.name, "folder": home, "copied_from": str(original), "store": store}
        summary = write_summary(copy / SUMMARY_FILE, summary | {CHECKSUMS_KEY: compute_file_checksums(copy)})
    keep_passwords(folder, given)
    return summary


def copy_metadata(parent: Path, folder: Path, run: str) -> None:
    """Begin a branch's folder with its parent's metadata, whose first format it keeps."""
    metadata = read_json(parent / METADATA_FILE) | _describe_home(folder, run)
    metadata["scenario"] = map_addresses(metadata["scenario"], hide_address_password)
    atomic_write(folder / METADATA_FILE, json.dumps(metadata).encode())


def copy_rounds(source: Path, folder: Path, last: int) -> None:
    """Copy the tables up to round `last`, for a session that continues from there."""
    with reporting_disk_errors(folder):
        for name in (name for name in ROUND_TABLES if (source / name).is_file()):
            with open(source / name, "rb") as table, open(folder / name, "wb") as copy:
                copy.write(table.readline())
                for line in table:
                    if (round := line.partition(b",")[0]).isdigit() and int(round) <= last:
                        copy.write(line)


def _describe_home(folder: Path, run: str) -> dict[str, Any]:
    home = os.path.abspath(folder)
    return {"run": run, "began": [os.getcwd(), home], "folder": home}


def replace_id(path: Path, old_run: str, **changes: Any) -> None:
    """Change a JSON file of the old run. A damaged one stays as it is."""
    with suppress(*METADATA_ERRORS):
        if (content := json.loads(path.read_bytes()))["run"] == old_run:
            atomic_write(path, json.dumps(content | changes, indent=1).encode())


def _update_summary(folder: Path, /, **changes: Unpack[Summary]) -> None:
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
