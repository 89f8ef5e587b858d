"""Checkpoints: a folder written under a temporary name, checked by sha256, committed by one rename. No pickle.

    checkpoints/round-00000020/
        state.npz       parameters, rule state, server optimiser, totals, shadows: arrays by dotted name
        node-K.ids.npy  clients of node K that have a memory        (written by the node's host)
        node-K.rows.npy their memories, as stored                   (written by the node's host)
        manifest.json   format, run, round, scenario hash, versions, sha256 and size of every file; written last

Everything else is a function of the seed. A checkpoint that fails its checks is passed over for the one before it,
and said so; nothing is ever taken from it.
"""

from __future__ import annotations

import json
import os
import shutil
from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from hashlib import file_digest
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any
from zipfile import BadZipFile

import numpy as np
import numpy.typing as npt

from fedsim.core import NoCheckpointError, ScenarioError
from fedsim.core.formats import Format
from fedsim.core.state import OUTLINE, UnsavableError, flatten, packed, restore, save_arrays
from fedsim.plugins.errors import ForeignError
from fedsim.system.files import atomic_folder, possible
from fedsim.system.remote_folder import CheckpointURL, Digests, digests_of


def _add_found(manifest: dict[str, Any]) -> dict[str, Any]:
    """Migrate 1 to 2. Format 2 always has `found`, and the outline in its state.npz names no modules."""
    return {"found": {}, **manifest}


CHECKPOINT_FORMAT = Format("checkpoint", (_add_found,))
FORMAT = CHECKPOINT_FORMAT.version
FOLDER = "checkpoints"
MANIFEST, STATE = "manifest.json", "state.npz"


@dataclass(frozen=True)
class Manifest:
    """What a checkpoint says of itself; `found` is what the summary of a run that goes on from it would have lost."""

    format: int
    run: str
    round: int
    scenario_hash: str
    versions: Mapping[str, str]
    files: Mapping[str, tuple[str, int]]
    found: Mapping[str, Any] = field(default_factory=dict)


@dataclass(frozen=True)
class Saved:
    """A checkpoint that passed its checks."""

    place: Path | CheckpointURL
    manifest: Manifest
    arrays: Mapping[str, npt.NDArray[Any]] | None = None

    @property
    def round(self) -> int:
        """The last round it holds."""
        return self.manifest.round

    def read_arrays(self) -> Mapping[str, npt.NDArray[Any]]:
        """Return the arrays in state.npz."""
        if isinstance(self.place, CheckpointURL):
            assert self.arrays is not None, "`check` reads the arrays of a remote checkpoint"
            return self.arrays
        with np.load(self.place / STATE, allow_pickle=False) as arrays:
            return dict(arrays)

    def state(self, template: Any, modules: Sequence[str] = ()) -> Any:
        """Return the saved state. See `fedsim.core.state.restore` for the parameters.

        Raises
        ------
        NoCheckpointError : the checkpoint lacks a part of the state, or holds the state of another kind of run.
        """
        try:
            arrays = self.read_arrays()
            return restore(template if OUTLINE in arrays else _with_stored_shadows(template, arrays), arrays, modules)
        except KeyError as error:
            text = f"{self.place}: holds no {error.args[0]}; another version of fedsim wrote it: start anew"
            raise NoCheckpointError(text) from error
        except (OSError, ValueError, TypeError, AttributeError, EOFError, BadZipFile) as error:
            raise NoCheckpointError(f"{self.place}: {STATE} holds no state of this run ({error})") from error


def _with_stored_shadows(template: Any, arrays: Mapping[str, npt.NDArray[Any]]) -> Any:
    """Return a template with only those probed strategies whose state is in a checkpoint of release 0.1.

    Such a checkpoint has no outline, and the probe has gained strategies since.
    """
    progress = getattr(template, "progress", None)
    if progress is None or not getattr(progress, "shadows", None):
        return template
    shadows = {
        tag: state
        for tag, state in progress.shadows.items()
        if flatten(state, f"progress.shadows.{tag}").keys() <= arrays.keys()
    }
    return replace(template, progress=replace(progress, shadows=shadows))


def name_of(round: int) -> str:
    """Return the folder's name; names sort by round."""
    return f"round-{round:08d}"


def write(
    base: Path | CheckpointURL,
    state: Any,
    write_nodes: Callable[[Path | CheckpointURL], Digests],
    *,
    run: str,
    round: int,
    scenario_hash: str,
    versions: Mapping[str, str],
    keep: int,
    found: Mapping[str, Any],
    at: Callable[[str], None] = lambda step: None,
) -> None:
    """Write one checkpoint and let go of all but the last `keep`.

    `write_nodes` has the hosts write their nodes' files into the folder it is given; of a remote one they tell the
    sha256. `at` is told of every step.

    Raises
    ------
    DiskError : when it cannot be written; what was there before is untouched.
    """
    if isinstance(base, CheckpointURL):
        about: dict[str, Any] = {"run": run, "round": round, "scenario_hash": scenario_hash, "versions": versions}
        _write_remote(base, state, write_nodes, **about, keep=keep, found=found, at=at)
        return
    final = base / name_of(round)
    if final.exists():  # of this very round, written before a rollback: the same bits, when it is whole
        try:
            check(final, run, scenario_hash)
            return
        except NoCheckpointError:
            shutil.rmtree(final)
    base.mkdir(parents=True, exist_ok=True)
    at("checkpoint.open")
    with atomic_folder(final) as folder:
        save_arrays(folder / STATE, _arrays(state))
        at("checkpoint.nodes")
        write_nodes(folder)
        # read back from disk, so that it covers what the hosts wrote
        manifest = Manifest(FORMAT, run, round, scenario_hash, versions, digests_of(folder), found)
        at("checkpoint.manifest")
        (folder / MANIFEST).write_text(json.dumps(asdict(manifest), indent=1))
        at("checkpoint.rename")
    at("checkpoint.prune")
    # later ones may stand there from before the run went back; they hold the same bits and stay
    earlier = sorted(path for path in base.glob("round-*") if path.name < final.name)
    for old in earlier[: max(0, len(earlier) - (keep - 1))]:  # the new one is among those to keep
        shutil.rmtree(old)


def _arrays(state: Any) -> Mapping[str, npt.NDArray[Any]]:
    """Return a run's state as arrays."""
    try:
        return packed(state)
    except UnsavableError as error:  # of a rule, a correction or a server optimiser that is not ours
        raise ForeignError(
            f"no checkpoint can hold this state: {error}; states are made of numbers, text, arrays and None in "
            "dataclasses, mappings, tuples and lists"
        ) from error


def _write_remote(
    base: CheckpointURL,
    state: Any,
    write_nodes: Callable[[Path | CheckpointURL], Digests],
    *,
    run: str,
    round: int,
    scenario_hash: str,
    versions: Mapping[str, str],
    keep: int,
    found: Mapping[str, Any],
    at: Callable[[str], None],
) -> None:
    """Write one checkpoint where nothing can be renamed: the manifest comes last, and goes first."""
    final = base / name_of(round)
    final.remove(MANIFEST)  # with what an interrupted attempt left there
    with TemporaryDirectory(prefix="fedsim-") as name:
        folder = Path(name)
        save_arrays(folder / STATE, _arrays(state))
        at("checkpoint.nodes")
        files = final.upload(folder) | write_nodes(final)
        at("checkpoint.manifest")
        (folder / STATE).unlink()  # it is there already; only the manifest is still to go
        manifest = Manifest(FORMAT, run, round, scenario_hash, versions, files, found)
        (folder / MANIFEST).write_text(json.dumps(asdict(manifest), indent=1))
        final.upload(folder)
    at("checkpoint.prune")
    earlier = [name for name in base.names() if name < name_of(round)]
    whole = [name for name in earlier if (base / name).has(MANIFEST)]  # others are what interrupted writes left
    kept = whole[max(0, len(whole) - (keep - 1)) :]
    for name in earlier:
        if name not in kept:
            (base / name).remove(MANIFEST)


def check(place: Path | CheckpointURL, run: str | None, scenario_hash: str) -> Saved:
    """Return a checkpoint after checking every byte of it.

    Raises
    ------
    NoCheckpointError : the checkpoint is incomplete, was altered, or belongs to another run.
    NewerFormatError : a newer fedsim wrote it.
    """
    if isinstance(place, CheckpointURL):
        with TemporaryDirectory(prefix="fedsim-") as name:
            # the check below compares the folder's name with the round in the manifest
            path = Path(name) / str(place).rpartition("/")[2]
            path.mkdir()
            place.download(path)
            saved = check(path, run, scenario_hash)
            with np.load(path / STATE, allow_pickle=False) as arrays:
                return Saved(place, saved.manifest, dict(arrays))
    path = place

    def refuse(reason: str) -> NoCheckpointError:
        return NoCheckpointError(f"checkpoint {path.name} rejected: {reason}")

    try:
        raw = json.loads((path / MANIFEST).read_text(encoding="utf-8"))
        CHECKPOINT_FORMAT.check(raw["format"], path)
        raw = CHECKPOINT_FORMAT.upgrade(raw, path)
        files = {name: (str(digest), int(size)) for name, (digest, size) in raw["files"].items()}
        manifest = Manifest(**{**raw, "round": int(raw["round"]), "files": files})
        versions = {str(name): str(value) for name, value in raw["versions"].items()}
        manifest = replace(manifest, versions=versions, found=dict(manifest.found))
    except (OSError, ValueError, KeyError, TypeError, AttributeError, OverflowError, RecursionError) as error:
        raise refuse(f"its manifest cannot be read ({type(error).__name__})") from error
    if run is not None and manifest.run != run:
        raise refuse(f"it belongs to run {manifest.run}, not to {run}")
    if manifest.scenario_hash != scenario_hash:
        raise refuse("it belongs to another scenario")
    if STATE not in manifest.files or name_of(manifest.round) != path.name:
        raise refuse("its manifest does not describe it")
    for name, (digest, size) in manifest.files.items():
        if "/" in name or "\0" in name or len(name) > 255:  # a manifest could name a file outside the folder
            raise refuse(f"its manifest names {name[:40]!r}, which is no file of it")
        file = path / name
        if not file.is_file():
            raise refuse(f"{name} is missing")
        if file.stat().st_size != size:
            raise refuse(f"{name} has {file.stat().st_size} bytes instead of {size}")
        if _sha256(file) != digest:
            raise refuse(f"sha256 of {name} differs")
    return Saved(path, manifest)


def newest(
    base: Path | CheckpointURL,
    run: str | None,
    scenario_hash: str,
    tell: Callable[[str], None],
    before: int | None = None,
) -> Saved | None:
    """Return the newest good checkpoint, None when none was ever written.

    Raises
    ------
    NoCheckpointError : when there are checkpoints and not one of them is good.
    """
    found = reversed(found_in(base))
    reasons = []
    for path in found:
        try:
            saved = check(path, run, scenario_hash)
        except NoCheckpointError as error:
            reasons.append(str(error))
            tell(str(error))
            continue
        if before is None or saved.round < before:  # else it is whole, but rows up to its round are lost
            return saved
    if reasons:
        raise NoCheckpointError("; ".join(reasons) + "; no good checkpoint is left")
    return None


def possible_base(base: Path) -> Path:
    """Return a folder for checkpoints, when there can be one of this name.

    Raises
    ------
    ScenarioError : the system takes no such name.
    """
    try:
        os.stat(possible(base, "checkpoint.path"))
    except FileNotFoundError:
        return base
    except OSError as error:
        raise ScenarioError(f"checkpoint.path: {str(base)[:60]!r} cannot be a folder: {error.args[-1]}") from error
    return base


def found_in(base: Path | CheckpointURL) -> list[Path | CheckpointURL]:
    """Return the places of all checkpoints, good or not, ascending by round."""
    if isinstance(base, CheckpointURL):
        return [base / name for name in base.names() if name.startswith("round-") and (base / name).has(MANIFEST)]
    return [*sorted(base.glob("round-*"))] if base.is_dir() else []


def _sha256(path: Path) -> str:
    with path.open("rb") as file:
        return file_digest(file, "sha256").hexdigest()
