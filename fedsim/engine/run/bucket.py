"""Keep everything that a resume needs beside the checkpoints in a bucket, and rebuild a run folder from there.

    <checkpoint.path>/
        <run id>/round-00000020/
            run.zip       the scenario, the run's metadata, its metrics so far, and an index of its input files
            ...           the checkpoint itself; see `fedsim.engine.checkpoint.local`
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
from hashlib import file_digest
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any
from zipfile import ZIP_DEFLATED, BadZipFile, ZipFile

from fedsim.core import NoCheckpointError, ScenarioError
from fedsim.core.config.accepted import accepting_stored_input
from fedsim.core.config.inputs import TREE, HashedInput, place_of, resolve_local_path
from fedsim.engine.checkpoint.local import list_checkpoints
from fedsim.engine.run.folder import NOTE, NOTE_ERRORS, ROUNDS, SCENARIO, FolderNote
from fedsim.metrics.rounds_csv import count_complete_rounds
from fedsim.metrics.scalars_csv import SCALARS
from fedsim.scenario import dump, holder, load
from fedsim.system.files import atomic_folder, atomic_write, check_path, reporting_disk_errors
from fedsim.system.remote_folder import CheckpointURL, is_url

ARCHIVE, INDEX, INPUTS = "run.zip", "inputs.json", "inputs"
RUN_FILES = (SCENARIO, NOTE, ROUNDS, SCALARS)


def upload_run_files(checkpoint: CheckpointURL, folder: Path, inputs: Sequence[HashedInput]) -> None:
    """Add the files of the run folder to a checkpoint, and upload the input files that the bucket lacks."""
    shared = checkpoint.parent.parent / INPUTS
    inputs = [one for one in inputs if one.is_copied]
    stored = set(shared.list_names("file")) if inputs else set()
    for one in inputs:
        # A file that has changed since the run read it is not uploaded. The run reports the change at its end.
        if one.sha256 not in stored and _hash_file(resolve_local_path(one.path)) == one.sha256:
            shared.put(Path(resolve_local_path(one.path)), one.sha256)
            stored.add(one.sha256)
    index = {"home": str(place_of("~")), "files": {one.path: one.sha256 for one in inputs}}
    with TemporaryDirectory(prefix="fedsim-") as name, reporting_disk_errors(Path(name)):
        with ZipFile(Path(name, ARCHIVE), "w", ZIP_DEFLATED, strict_timestamps=False) as archive:
            archive.writestr(INDEX, json.dumps(index))
            for file in RUN_FILES:
                if (folder / file).is_file():
                    archive.write(folder / file, file)
        checkpoint.put(Path(name, ARCHIVE), ARCHIVE)


def run_folder_of(source: str, out: str | os.PathLike[str] | None = None) -> Path:
    """Return the run folder to resume: `source` itself, or if that is a URL, the result of `download_run`."""
    if is_url(source):
        return download_run(source, out)
    if out is not None:
        raise ScenarioError(f"--out {out}: applies only to a URL; the run in {source} continues in that folder")
    return Path(source.removeprefix("file://"))


def download_run(url: str, out: str | os.PathLike[str] | None = None) -> Path:
    """Rebuild the folder of a run from its checkpoints at a URL, and return the folder.

    Parameters
    ----------
    url : `checkpoint.path` followed by the run's ID. The ID may be left out if there is only one run.
    out : the folder to create; the default is `runs/<run id>`. If it already holds this run and is not behind the
        bucket, it is returned unchanged, so that the same command can be repeated.

    Raises
    ------
    ScenarioError : the URL holds several runs, or `out` holds something else.
    NoCheckpointError : the URL holds no checkpoint from which a run folder can be rebuilt.
    DiskError : the store cannot be reached, or the folder cannot be written.
    """
    run = _find_run(CheckpointURL(url.rstrip("/")).check())
    checkpoint, files = _newest_archive(run)
    folder = check_path(place_of(out or Path("runs", run.name)), "--out").absolute()
    if folder.exists() and (not folder.is_dir() or any(folder.iterdir())):
        with suppress(*NOTE_ERRORS):
            saved_round = int(checkpoint.name.removeprefix("round-"))
            if FolderNote.read(folder).run == run.name and count_complete_rounds(folder / ROUNDS) >= saved_round:
                return folder
        raise ScenarioError(f"--out {folder}: holds other files or an older state of the run; choose an empty folder")
    index, note = json.loads(files.pop(INDEX)), json.loads(files[NOTE])
    # Relative output paths, such as `metrics.store`, now start in the current working folder.
    note |= {"began": [os.getcwd(), str(folder)], "folder": str(folder)}
    moves: list[tuple[str, Any]] = []
    if note["scenario"]["checkpoint"]["path"].rstrip("/") != run.parent.url:  # the checkpoints were copied
        note["scenario"]["checkpoint"]["path"] = run.parent.url
        moves.append(("checkpoint.path", run.parent.url))
    with atomic_folder(folder) as new:
        for name, content in (files | {NOTE: json.dumps(note, indent=1).encode()}).items():
            (new / name).write_bytes(content)
        if any(_hash_file(path) != digest for path, digest in index["files"].items()):
            _download_inputs(run.parent / INPUTS, index["files"], new / INPUTS)
            _place_under_root(new / INPUTS, note["scenario"]["folder"]).mkdir(parents=True, exist_ok=True)
            moves += _build_input_overrides(note, index["home"], folder / INPUTS)
    try:
        if moves:
            with accepting_stored_input():
                atomic_write(folder / SCENARIO, dump(load(folder / SCENARIO, moves)).encode())
    except BaseException:  # a folder whose scenario has the old paths would look complete to a second attempt
        shutil.rmtree(folder, ignore_errors=True)
        raise
    return folder


def _find_run(place: CheckpointURL) -> CheckpointURL:
    names = place.list_names()
    if any(name.startswith("round-") for name in names):
        return place
    if place.name.startswith("round-"):
        return place.parent
    runs = [place / name for name in names if name != INPUTS and list_checkpoints(place / name)]
    if not runs:
        raise NoCheckpointError(
            f"{place}: contains no checkpoint; pass the location that the run's checkpoint.path names"
        )
    if len(runs) > 1:
        raise ScenarioError("\n  ".join([f"{place}: holds {len(runs)} runs; pass one of these URLs:", *map(str, runs)]))
    return runs[0]


def _newest_archive(run: CheckpointURL) -> tuple[CheckpointURL, dict[str, bytes]]:
    """Return the newest checkpoint with an intact archive, and the archive's files."""
    for checkpoint in reversed(list_checkpoints(run)):
        assert isinstance(checkpoint, CheckpointURL)
        if not checkpoint.has_file(ARCHIVE):
            continue
        with TemporaryDirectory(prefix="fedsim-") as name, suppress(BadZipFile, zlib.error, EOFError, KeyError):
            checkpoint.get(ARCHIVE, Path(name, ARCHIVE))
            with ZipFile(Path(name, ARCHIVE)) as archive:
                wanted = [file for file in (INDEX, *RUN_FILES) if file != SCALARS or file in archive.namelist()]
                return checkpoint, {file: archive.read(file) for file in wanted}
    raise NoCheckpointError(
        f"{run}: no complete checkpoint has an intact {ARCHIVE} (fedsim 0.2 and earlier did not write one); "
        "resume from the run's folder instead"
    )


def _download_inputs(shared: CheckpointURL, files: Mapping[str, str], root: Path) -> None:
    """Write each input file below `root`, under its original absolute path."""
    for path, digest in files.items():
        copy = _place_under_root(root, path)
        copy.parent.mkdir(parents=True, exist_ok=True)
        if _hash_file(path) == digest:
            shutil.copyfile(path, copy)
        elif shared.has_file(digest):
            shared.get(digest, copy)
        if _hash_file(copy) != digest:
            raise NoCheckpointError(f"{shared / digest}: is missing or damaged; put the input file {path} back")


def _build_input_overrides(note: Mapping[str, Any], home: str, root: Path) -> Iterator[tuple[str, str]]:
    """Yield the scenario overrides that make the paths of uploaded inputs point below `root`.

    Folders of images and of models are not uploaded. They keep their place, so their paths become absolute.
    """
    yield "folder", str(_place_under_root(root, note["scenario"]["folder"]))
    trees = {tuple(one["key"]): one["path"] for one in note["inputs"] if one["role"].endswith(TREE)}
    yield from ((".".join(key), path) for key, path in trees.items())
    for key in {tuple(one["key"]) for one in note["inputs"]} - trees.keys():
        with suppress(KeyError, IndexError):
            section, name = holder(note["scenario"], key)
            path = section[name]
            if isinstance(path, str) and path.startswith(("/", "~/")):
                yield ".".join(key), str(_place_under_root(root, home + path[1:] if path[0] == "~" else path))


def _place_under_root(root: Path, path: str) -> Path:
    return root / os.path.abspath(path).lstrip("/")


def _hash_file(path: str | Path) -> str | None:
    try:
        with open(path, "rb") as file:
            return file_digest(file, "sha256").hexdigest()
    except OSError:
        return None
