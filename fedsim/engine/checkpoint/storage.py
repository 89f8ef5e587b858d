"""Write, verify and find checkpoints.

A checkpoint is a folder. It is written under a temporary name and committed by one rename. It contains no pickles.

    checkpoints/round-00000020/
        state.npz       parameters, rule state, server optimizer, totals, probe state: arrays by dotted name
        node-K.ids.npy  clients of node K with a stored update      (written by the node's host)
        node-K.rows.npy their stored updates                        (written by the node's host)
        node-K.rounds.npy  the rounds of these, if they expire      (written by the node's host)
        manifest.json   format, run, round, scenario hash, versions, sha256 and size of every file; written last

Everything else follows from the seed. If a checkpoint fails verification, fedsim warns, uses nothing from it, and tries
the previous one.
"""

from __future__ import annotations

import fnmatch
import json
import os
import shutil
import weakref
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from tempfile import TemporaryDirectory, mkdtemp
from typing import TYPE_CHECKING, Any
from zipfile import BadZipFile

import numpy as np
import numpy.typing as npt

from fedsim.core import NoCheckpointError, Population, ScenarioError
from fedsim.core.file_formats import VersionedFormat
from fedsim.core.run_files import MANIFEST_FILE
from fedsim.core.state_serialization import (
    Arrays,
    UnsavableError,
    pack_state,
    restore_state,
    save_arrays,
)
from fedsim.plugins.errors import PluginError
from fedsim.run_folder.migrations import checkpoints as migrations
from fedsim.system.files import check_path_is_valid, create_folder_atomically, hash_file
from fedsim.system.remote_checkpoint_folder import Digests, RemoteCheckpointFolder, hash_files

if TYPE_CHECKING:
    from fedsim.clients.store import ClientStateLayout

CHECKPOINT_FORMAT = VersionedFormat("checkpoint", (migrations.add_latest_results, dict))
FORMAT_VERSION = CHECKPOINT_FORMAT.version
STATE_FILE = "state.npz"


@dataclass(frozen=True)
class Manifest:
    """The content of a checkpoint's manifest.json: which run and round it belongs to, and the hash of each file.

    Attributes
    ----------
    format : the version of the checkpoint format.
    run : the id of the run.
    round : the last round that the checkpoint includes.
    scenario_hash : the hash of the run's scenario.
    versions : the software versions and the hardware that wrote the checkpoint.
    files : the SHA-256 hash and the size of each file, by name.
    found : the latest evaluation metrics and bias/variance estimates. A resumed run needs them for its summary.json.
    """

    format: int
    run: str
    round: int
    scenario_hash: str
    versions: Mapping[str, str]
    files: Mapping[str, tuple[str, int]]
    found: Mapping[str, Any] = field(default_factory=dict)


@dataclass(frozen=True)
class VerifiedCheckpoint:
    """A checkpoint whose files are complete and match the hashes in its manifest."""

    location: Path | RemoteCheckpointFolder
    manifest: Manifest
    arrays: Mapping[str, npt.NDArray[Any]] | None = None

    @property
    def round(self) -> int:
        """The last round that the checkpoint includes."""
        return self.manifest.round

    @property
    def is_migrated(self) -> bool:
        """Whether the checkpoint has an earlier format."""
        return self.manifest.format < FORMAT_VERSION

    def read_arrays(self) -> Arrays:
        """Return the saved server state as arrays by name, from the checkpoint's file state.npz."""
        if isinstance(self.location, RemoteCheckpointFolder):
            assert self.arrays is not None, "`verify_checkpoint` reads the arrays of a remote checkpoint"
            arrays = dict(self.arrays)
        else:
            with np.load(self.location / STATE_FILE, allow_pickle=False) as file:
                arrays = dict(file)
        return migrations.rename_fields(arrays) if self.is_migrated else arrays

    def migrate_nodes(self, layout: ClientStateLayout) -> VerifiedCheckpoint:
        """Return the checkpoint, or a temporary copy if its nodes' files have an earlier layout."""
        names = migrations.list_gossip_node_files(self.manifest.files)
        if not names:
            return self
        folder = Path(mkdtemp(prefix="fedsim-"))
        files: dict[str, tuple[str, int]] = {}
        copy = VerifiedCheckpoint(folder, replace(self.manifest, files=files))
        weakref.finalize(copy, shutil.rmtree, folder, ignore_errors=True)
        if isinstance(self.location, Path):
            shutil.copytree(self.location, folder, dirs_exist_ok=True)
        else:
            self.location.download(folder)
        (folder / MANIFEST_FILE).unlink()
        migrations.convert_gossip_nodes(folder, names, layout, self.round)
        files.update(hash_files(folder))
        return copy

    def load_state(self, template: Any, population: Population, modules: Sequence[str] = ()) -> Any:
        """Load a run's training state from the checkpoint.

        The state consists of nested dataclasses, which the checkpoint holds as named arrays.

        Parameters
        ----------
        template : any state of the same run, such as its initial state. It shows which dataclasses to rebuild.
        population : the run's clients.
        modules : the plugin modules in which to look for any further dataclasses.

        Raises
        ------
        NoCheckpointError : the checkpoint lacks a part of the state, or holds the state of another kind of run.
        """
        try:
            arrays = self.read_arrays()
            if self.is_migrated:
                clients = population.training_clients
                return migrations.restore_earlier_state(template, arrays, modules, clients, population.num_clients)
            return restore_state(template, arrays, modules)
        except KeyError as error:
            raise NoCheckpointError(
                f"{self.location}: the checkpoint lacks {error.args[0]}, because another fedsim version wrote it; "
                "start a new run"
            ) from error
        except (OSError, ValueError, TypeError, AttributeError, EOFError, BadZipFile) as error:
            raise NoCheckpointError(
                f"{self.location}: {STATE_FILE} does not match this run's state ({error}); start a new run"
            ) from error


_FOLDER_PATTERN = "round-" + 8 * "[0-9]"
"""It does not match a user's copy, such as `round-00000050-best`."""


def format_checkpoint_folder_name(round: int) -> str:
    """Return the name of a checkpoint's folder. The names sort by round."""
    return f"round-{round:08d}"


def write_checkpoint(
    base: Path | RemoteCheckpointFolder,
    state: Any,
    write_nodes: Callable[[Path | RemoteCheckpointFolder], Digests],
    *,
    run: str,
    round: int,
    scenario_hash: str,
    versions: Mapping[str, str],
    keep: int,
    latest_results: Mapping[str, Any],
    on_step: Callable[[str], None] = lambda step: None,
    kept_round: int = 0,
) -> None:
    """Write a checkpoint of a run, and delete old checkpoints.

    Parameters
    ----------
    base : the folder or URL that holds the run's checkpoints.
    state : the state of the training loop.
    write_nodes : a function that makes the workers save their clients' state into a given folder. If that folder is
        remote, the function also returns the hashes of the saved files.
    run, round, scenario_hash, versions, latest_results : the metadata to write to the checkpoint's manifest.json.
    keep : the number of checkpoints to keep, including the new one.
    on_step : a function that is called with the name of each stage of writing. It lets callers time the stages, and
        lets tests simulate a crash.
    kept_round : a round whose checkpoint is never deleted, and does not count toward `keep`.

    Raises
    ------
    DiskError : the checkpoint cannot be written. Earlier checkpoints are not affected.
    """
    manifest = Manifest(FORMAT_VERSION, run, round, scenario_hash, versions, {}, latest_results)
    kept = format_checkpoint_folder_name(kept_round)
    if isinstance(base, RemoteCheckpointFolder):
        _write_remote_checkpoint(base, state, write_nodes, manifest, keep, kept, on_step)
        return
    final = base / format_checkpoint_folder_name(round)
    if final.exists():
        # It was written before a rollback. If it is intact and of this release, its content is identical.
        with suppress(NoCheckpointError):
            if not verify_checkpoint(final, run, scenario_hash).is_migrated:
                return
        shutil.rmtree(final)
    base.mkdir(parents=True, exist_ok=True)
    on_step("checkpoint.open")
    with create_folder_atomically(final) as folder:
        save_arrays(folder / STATE_FILE, _convert_run_state_to_arrays(state))
        on_step("checkpoint.nodes")
        write_nodes(folder)
        # The hashes are computed from the disk, so that they cover the hosts' files too.
        manifest = replace(manifest, files=hash_files(folder))
        on_step("checkpoint.manifest")
        (folder / MANIFEST_FILE).write_text(json.dumps(asdict(manifest), indent=1))
        on_step("checkpoint.rename")
    on_step("checkpoint.prune")
    # Later checkpoints may exist from before a rollback. They are still valid, so they stay.
    earlier = sorted(path for path in base.glob(_FOLDER_PATTERN) if kept != path.name < final.name)
    for old in earlier[: max(0, len(earlier) - (keep - 1))]:  # The new one counts toward `keep`.
        shutil.rmtree(old)


def _convert_run_state_to_arrays(state: Any) -> Mapping[str, npt.NDArray[Any]]:
    """Convert the state of a run to named arrays. Raise PluginError if a plugin's state cannot be converted."""
    try:
        return pack_state(state)
    except UnsavableError as error:  # The state of a custom rule, correction or server optimizer.
        raise PluginError(
            f"the strategy's state cannot be saved: {error}; build it from numbers, strings, arrays and None, in "
            "dataclasses, mappings, tuples and lists"
        ) from error


def _write_remote_checkpoint(
    base: RemoteCheckpointFolder,
    state: Any,
    write_nodes: Callable[[Path | RemoteCheckpointFolder], Digests],
    manifest: Manifest,
    keep: int,
    kept: str,
    on_step: Callable[[str], None],
) -> None:
    """Write a checkpoint to remote storage, which has no atomic rename.

    A checkpoint counts only if it has a manifest, so the manifest is written last and deleted first.
    """
    final = base / format_checkpoint_folder_name(manifest.round)
    final.remove(MANIFEST_FILE)  # This also removes the files of an interrupted attempt.
    with TemporaryDirectory(prefix="fedsim-") as name:
        folder = Path(name)
        save_arrays(folder / STATE_FILE, _convert_run_state_to_arrays(state))
        on_step("checkpoint.nodes")
        files = final.upload(folder) | write_nodes(final)
        on_step("checkpoint.manifest")
        (folder / STATE_FILE).unlink()  # It is already uploaded, and only the manifest remains.
        (folder / MANIFEST_FILE).write_text(json.dumps(asdict(replace(manifest, files=files)), indent=1))
        final.upload(folder)
    on_step("checkpoint.prune")
    earlier = [name for name in fnmatch.filter(base.list_entry_names(), _FOLDER_PATTERN) if kept != name < final.name]
    complete = [name for name in earlier if (base / name).has_file(MANIFEST_FILE)]  # The others were interrupted.
    retained = complete[max(0, len(complete) - (keep - 1)) :]
    for name in earlier:
        if name not in retained:
            (base / name).remove(MANIFEST_FILE)


def verify_checkpoint(
    location: Path | RemoteCheckpointFolder, run: str | None, scenario_hash: str
) -> VerifiedCheckpoint:
    """Verify a checkpoint's manifest and the hash of every file, and return the checkpoint.

    Raises
    ------
    NoCheckpointError : the checkpoint is incomplete, was altered, or belongs to another run.
    NewerFormatError : a newer fedsim wrote it.
    """
    if isinstance(location, RemoteCheckpointFolder):
        with TemporaryDirectory(prefix="fedsim-") as name:
            # Keep the folder's name, because it is compared with the round in the manifest.
            path = Path(name) / str(location).rpartition("/")[2]
            path.mkdir()
            location.download(path)
            saved = verify_checkpoint(path, run, scenario_hash)
            with np.load(path / STATE_FILE, allow_pickle=False) as arrays:
                return VerifiedCheckpoint(location, saved.manifest, dict(arrays))
    path = location

    def build_error(reason: str) -> NoCheckpointError:
        return NoCheckpointError(f"checkpoint {path.name} rejected: {reason}")

    try:
        raw = json.loads((path / MANIFEST_FILE).read_text(encoding="utf-8"))
        # The manifest keeps its number, because the other files are migrated when they are read.
        raw = CHECKPOINT_FORMAT.upgrade(raw, path) | {"format": raw["format"]}
        files = {name: (str(digest), int(size)) for name, (digest, size) in raw["files"].items()}
        manifest = Manifest(**{**raw, "round": int(raw["round"]), "files": files})
        versions = {str(name): str(value) for name, value in raw["versions"].items()}
        manifest = replace(manifest, versions=versions, found=dict(manifest.found))
    except (OSError, ValueError, KeyError, TypeError, AttributeError, OverflowError, RecursionError) as error:
        raise build_error(f"the checkpoint's manifest cannot be read ({type(error).__name__})") from error
    if run is not None and manifest.run != run:
        raise build_error(f"the checkpoint belongs to run {manifest.run}, not to run {run}")
    if manifest.scenario_hash != scenario_hash:
        raise build_error("the checkpoint belongs to another scenario")
    if STATE_FILE not in manifest.files or format_checkpoint_folder_name(manifest.round) != path.name:
        raise build_error(
            f"the checkpoint is damaged: its manifest gives the wrong round, or has no entry for {STATE_FILE}"
        )
    for name, (digest, size) in manifest.files.items():
        if "/" in name or "\0" in name or len(name) > 255:  # A manifest must not name a file outside the folder.
            raise build_error(f"the checkpoint's manifest lists {name[:40]!r}, which is not a valid file name")
        file = path / name
        if not file.is_file():
            raise build_error(f"{name} is missing")
        if file.stat().st_size != size:
            raise build_error(f"the checkpoint file {name} has {file.stat().st_size} bytes instead of {size}")
        if hash_file(file) != digest:
            raise build_error(f"the sha256 of {name} differs from the one in the checkpoint's manifest")
    return VerifiedCheckpoint(path, manifest)


def find_newest_checkpoint(
    base: Path | RemoteCheckpointFolder,
    run: str | None,
    scenario_hash: str,
    warn: Callable[[str], None],
    before: int | None = None,
) -> VerifiedCheckpoint | None:
    """Return a run's newest valid checkpoint, or None if the run has no checkpoint.

    The function `warn` is called with the reason for each rejected checkpoint. If the round number `before` is given,
    only checkpoints of earlier rounds are considered.

    Raises
    ------
    NoCheckpointError : a checkpoint was rejected, and no other one can be used.
    """
    reasons = []
    for path in reversed(list_checkpoints(base)):
        try:
            saved = verify_checkpoint(path, run, scenario_hash)
        except NoCheckpointError as error:
            reasons.append(str(error))
            warn(str(error))
            continue
        if before is None or saved.round < before:  # A later checkpoint is valid, but cannot be used.
            return saved
    if reasons:
        raise NoCheckpointError("; ".join(reasons) + "; no valid checkpoint is left, so start a new run")
    return None


def check_checkpoint_folder(base: Path) -> Path:
    """Check that a path can be a folder for checkpoints, and return it.

    Raises
    ------
    ScenarioError : the operating system rejects the name.
    """
    try:
        os.stat(check_path_is_valid(base, "checkpoint.path"))
    except FileNotFoundError:
        return base
    except OSError as error:
        raise ScenarioError(f"checkpoint.path: {str(base)[:60]!r} cannot be a folder: {error.args[-1]}") from error
    return base


def list_checkpoints(base: Path | RemoteCheckpointFolder) -> list[Path | RemoteCheckpointFolder]:
    """Return the locations of all checkpoints in ascending order of rounds, without verifying them."""
    if isinstance(base, RemoteCheckpointFolder):
        return [
            base / name
            for name in base.list_entry_names()
            if fnmatch.fnmatch(name, _FOLDER_PATTERN) and (base / name).has_file(MANIFEST_FILE)
        ]
    return [*sorted(base.glob(_FOLDER_PATTERN))] if base.is_dir() else []
