"""Find a run among the checkpoints at a URL, and download it to resume it on this machine."""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path

from fedsim.core import NoCheckpointError, ScenarioError
from fedsim.core.config.input_files import resolve_path
from fedsim.core.run_files import INPUTS_FOLDER
from fedsim.engine.checkpoint.storage import list_checkpoints
from fedsim.run_folder.archive import (
    read_newest_run_archive,
    restore_run_files,
)
from fedsim.run_folder.formats.rounds import count_complete_rounds
from fedsim.run_folder.metadata import METADATA_ERRORS, RunMetadata
from fedsim.system.files import (
    check_path_is_valid,
)
from fedsim.system.remote_checkpoint_folder import RemoteCheckpointFolder, is_url


def resolve_run_folder(source: str, out: str | os.PathLike[str] | None = None) -> Path:
    """Return the local folder of the run to resume. If `source` is the URL of its checkpoints, download it first."""
    if is_url(source):
        return download_run(source, out)
    if out is not None:
        raise ScenarioError(
            f"--out {out}: applies only when resuming from a URL; leave it out to resume the local run in {source}"
        )
    return Path(source.removeprefix("file://"))


def download_run(url: str, out: str | os.PathLike[str] | None = None) -> Path:
    """Rebuild the folder of a run from its checkpoints at a URL, and return the folder.

    Parameters
    ----------
    url : the scenario's `checkpoint.path`, followed by the run's id. The id is optional if there is only one run.
    out : the folder to create; the default is `runs/<run id>`. If it already holds an up-to-date copy of this run,
        it is returned unchanged, so the call is safe to repeat.

    Raises
    ------
    ScenarioError : the URL holds several runs, or `out` holds something else.
    NoCheckpointError : the URL holds no checkpoint from which a run folder can be rebuilt.
    DiskError : the remote storage cannot be reached, or the folder cannot be written.
    """
    run = _find_remote_run_url(RemoteCheckpointFolder(url.rstrip("/")).check_protocol())
    checkpoint, files = read_newest_run_archive(run, list_checkpoints(run))
    folder = check_path_is_valid(resolve_path(out or Path("runs", run.name)), "--out").absolute()
    if folder.exists() and (not folder.is_dir() or any(folder.iterdir())):
        with suppress(*METADATA_ERRORS):
            saved_round = int(checkpoint.name.removeprefix("round-"))
            if RunMetadata.read(folder).run == run.name and count_complete_rounds(folder) >= saved_round:
                return folder
        raise ScenarioError(f"--out {folder}: holds other files or an older state of the run; choose an empty folder")
    restore_run_files(run, files, folder)
    return folder


def _find_remote_run_url(location: RemoteCheckpointFolder) -> RemoteCheckpointFolder:
    names = location.list_entry_names()
    if any(name.startswith("round-") for name in names):
        return location
    if location.name.startswith("round-"):
        return location.parent
    runs = [location / name for name in names if name != INPUTS_FOLDER and list_checkpoints(location / name)]
    if not runs:
        raise NoCheckpointError(
            f"{location}: contains no checkpoint; pass the URL that was set as the run's `checkpoint.path`"
        )
    if len(runs) > 1:
        raise ScenarioError(
            "\n  ".join([f"{location}: holds {len(runs)} runs; pass one of these URLs:", *map(str, runs)])
        )
    return runs[0]
