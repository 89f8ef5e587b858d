"""Back up a run's files beside its checkpoints in remote storage (a bucket), to resume the run on another machine.

    <checkpoint.path>/
        <run id>/round-00000020/
            run.zip       the scenario, the run's metadata, its metrics so far, and an index of its input files
            ...           the checkpoint itself; see `fedsim.engine.checkpoint.storage`
        inputs/<sha256>   data files and custom code, stored once for all runs

The manifest does not list `run.zip`, because a manifest describes only the state that a replay must reproduce. The
archive has checksums of its own.
"""

from __future__ import annotations

import json
import os
import shutil
import zlib
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any
from zipfile import ZIP_DEFLATED, BadZipFile, ZipFile

from fedsim.core import NoCheckpointError
from fedsim.core.addresses import hide_address_password, remember_password
from fedsim.core.config.input_files import FOLDER_SUFFIX, HashedInputFile, resolve_local_path, resolve_path
from fedsim.core.run_files import (
    BRANCH_FILE,
    CLIENT_VALUES,
    EVENT_LOG,
    INPUTS_FOLDER,
    METADATA_FILE,
    ROUNDS_FILE,
    SCALARS,
    SCENARIO_FILE,
)
from fedsim.run_folder.formats.event_log import locate_file
from fedsim.run_folder.formats.versions import FORMAT_LINE
from fedsim.run_folder.metadata import RunMetadata
from fedsim.scenario import dump, find_parent_container
from fedsim.scenario.loading import load_stored
from fedsim.scenario.passwords import find_addresses_in_files
from fedsim.scenario.serialization import hide_scenario_passwords
from fedsim.system.files import (
    atomic_write,
    create_folder_atomically,
    hash_file,
    reporting_disk_errors,
)
from fedsim.system.remote_checkpoint_folder import RemoteCheckpointFolder

ARCHIVE_FILE = "run.zip"
INPUT_INDEX_FILE = "inputs.json"
OPTIONAL_FILES = (SCALARS, CLIENT_VALUES, EVENT_LOG, BRANCH_FILE)
RUN_FILES = (SCENARIO_FILE, METADATA_FILE, ROUNDS_FILE, *OPTIONAL_FILES)


def upload_run_files(checkpoint: RemoteCheckpointFolder, folder: Path, inputs: Sequence[HashedInputFile]) -> None:
    """Upload a run's scenario, metadata and metrics to a remote checkpoint, with any input files not yet uploaded."""
    inputs_url = checkpoint.parent.parent / INPUTS_FOLDER
    inputs = [input_file for input_file in inputs if input_file.is_copied_to_other_machines]
    stored = set(inputs_url.list_entry_names("file")) if inputs else set()
    for input_file in inputs:
        # A file that has changed since the run read it is not uploaded. The run reports the change at its end.
        if (
            input_file.sha256 not in stored
            and _hash_file_if_readable(resolve_local_path(input_file.path)) == input_file.sha256
        ):
            inputs_url.upload_file(Path(resolve_local_path(input_file.path)), input_file.sha256)
            stored.add(input_file.sha256)
    index = {"home": str(resolve_path("~")), "files": {input_file.path: input_file.sha256 for input_file in inputs}}
    # A folder of release 0.10 may hold passwords, which other users of the bucket must not read.
    passwords = find_addresses_in_files([folder / SCENARIO_FILE])
    with TemporaryDirectory(prefix="fedsim-") as name, reporting_disk_errors(Path(name)):
        with ZipFile(Path(name, ARCHIVE_FILE), "w", ZIP_DEFLATED, strict_timestamps=False) as archive:
            archive.writestr(INPUT_INDEX_FILE, json.dumps(index))
            for file in RUN_FILES:
                path = locate_file(folder, file)
                if passwords and file in (SCENARIO_FILE, METADATA_FILE):
                    text = path.read_text("utf-8")
                    # One token may begin with another.
                    for address in sorted(passwords, key=len, reverse=True):
                        text = text.replace(address, hide_address_password(address))
                    archive.writestr(file, text)
                elif path.is_file():
                    archive.write(path, file)
        checkpoint.upload_file(Path(name, ARCHIVE_FILE), ARCHIVE_FILE)


def read_newest_run_archive(
    run: RemoteCheckpointFolder, checkpoints: Sequence[object]
) -> tuple[RemoteCheckpointFolder, dict[str, bytes]]:
    """Return the newest remote checkpoint that has an intact run.zip, and the files in that archive by name."""
    for checkpoint in reversed(checkpoints):
        assert isinstance(checkpoint, RemoteCheckpointFolder)
        if not checkpoint.has_file(ARCHIVE_FILE):
            continue
        with TemporaryDirectory(prefix="fedsim-") as name, suppress(BadZipFile, zlib.error, EOFError, KeyError):
            checkpoint.download_file(ARCHIVE_FILE, Path(name, ARCHIVE_FILE))
            with ZipFile(Path(name, ARCHIVE_FILE)) as archive:
                names = [
                    file
                    for file in (INPUT_INDEX_FILE, *RUN_FILES)
                    if file not in OPTIONAL_FILES or file in archive.namelist()
                ]
                return checkpoint, {file: archive.read(file) for file in names}
    raise NoCheckpointError(
        f"{run}: no complete checkpoint has an intact {ARCHIVE_FILE} (fedsim 0.2 and earlier did not write one); "
        "resume from the run's folder instead"
    )


def restore_run_files(run: RemoteCheckpointFolder, files: dict[str, bytes], folder: Path) -> None:
    """Create a run's folder from the `files` of its archive, with the input files that this machine lacks."""
    index = json.loads(files.pop(INPUT_INDEX_FILE))
    metadata = json.loads(files[METADATA_FILE])
    # Relative output paths, such as `metrics.store`, now start in the current working folder.
    metadata |= {"began": [os.getcwd(), str(folder)], "folder": str(folder)}
    overrides: list[tuple[str, Any]] = []
    for ending in ("", "/"):
        remember_password(run.parent.url + ending)
    url = hide_address_password(run.parent.url)
    if metadata["scenario"]["checkpoint"]["path"].rstrip("/") != url:  # The checkpoints were copied.
        metadata["scenario"]["checkpoint"]["path"] = url
        overrides.append(("checkpoint.path", url))
    with create_folder_atomically(folder) as staging:
        for name, content in (files | {METADATA_FILE: json.dumps(metadata, indent=1).encode()}).items():
            (staging / name).write_bytes(content)
        if any(_hash_file_if_readable(path) != digest for path, digest in index["files"].items()):
            _download_input_files(run.parent / INPUTS_FOLDER, index["files"], staging / INPUTS_FOLDER)
            _build_download_path(staging / INPUTS_FOLDER, metadata["scenario"]["folder"]).mkdir(
                parents=True, exist_ok=True
            )
            overrides += _build_input_path_overrides(metadata, index["home"], folder / INPUTS_FOLDER)
    try:
        if overrides:
            with RunMetadata.read(folder).keeping_its_built_ins():
                scenario = load_stored(folder / SCENARIO_FILE, overrides)
            atomic_write(folder / SCENARIO_FILE, (FORMAT_LINE + dump(hide_scenario_passwords(scenario))).encode())
    except BaseException:  # A folder whose scenario has the old paths would look complete to a second attempt.
        shutil.rmtree(folder, ignore_errors=True)
        raise


def _download_input_files(inputs_url: RemoteCheckpointFolder, files: Mapping[str, str], root: Path) -> None:
    """Download a run's input files into the folder `root`. For example, /data/a.csv is saved as root/data/a.csv."""
    for path, digest in files.items():
        copy = _build_download_path(root, path)
        copy.parent.mkdir(parents=True, exist_ok=True)
        if _hash_file_if_readable(path) == digest:
            shutil.copyfile(path, copy)
        elif inputs_url.has_file(digest):
            inputs_url.download_file(digest, copy)
        if _hash_file_if_readable(copy) != digest:
            raise NoCheckpointError(
                f"{inputs_url / digest}: this copy of an input file is missing or damaged; "
                f"restore the original file at {path}"
            )


def _build_input_path_overrides(metadata: Mapping[str, Any], home: str, root: Path) -> Iterator[tuple[str, str]]:
    """Yield the scenario overrides that make a run restored from remote storage read its input files from `root`.

    Only single files are uploaded with a checkpoint. An input that is a whole folder, such as a pretrained model, is
    still read from its original absolute path.
    """
    yield "folder", str(_build_download_path(root, metadata["scenario"]["folder"]))
    folder_inputs = {
        tuple(input_file["key"]): input_file["path"]
        for input_file in metadata["inputs"]
        if input_file["role"].endswith(FOLDER_SUFFIX)
    }
    yield from ((".".join(key), path) for key, path in folder_inputs.items())
    for key in {tuple(input_file["key"]) for input_file in metadata["inputs"]} - folder_inputs.keys():
        with suppress(KeyError, IndexError):
            section, name = find_parent_container(metadata["scenario"], key)
            path = section[name]
            if isinstance(path, str) and path.startswith(("/", "~/")):
                yield ".".join(key), str(_build_download_path(root, home + path[1:] if path[0] == "~" else path))


def _build_download_path(root: Path, path: str) -> Path:
    return root / os.path.abspath(path).lstrip("/")


def _hash_file_if_readable(path: str | Path) -> str | None:
    try:
        return hash_file(path)
    except OSError:
        return None
