"""The folder that holds a run's results: create it, lock it, and read it back to resume the run."""

from __future__ import annotations

import hashlib
import json
import os
import shutil
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt

from fedsim.core import DiskError, LockedError, ScenarioError
from fedsim.core.behaviors import KERNELS_OF_0_3, RELEASES, Behaviors, is_earlier_format
from fedsim.core.config.input_files import HashedInputFile, describe_input_changes, rehash_input_files, resolve_path
from fedsim.core.config.saved_scenarios import loading_saved_scenario
from fedsim.core.contracts import Parameters
from fedsim.core.errors import InputsChangedError
from fedsim.core.file_formats import KEY, VersionedFormat
from fedsim.core.local_training import TUNED_KERNELS
from fedsim.core.state_serialization import save_arrays
from fedsim.engine.branch.point import BRANCH_FILE, BranchPoint
from fedsim.metrics import output_paths
from fedsim.metrics.client_values import CLIENT_VALUES
from fedsim.metrics.event_log import EVENT_LOG
from fedsim.metrics.population_file import POPULATION_FILE
from fedsim.metrics.rounds_csv import count_complete_rounds
from fedsim.metrics.scalars_csv import SCALARS
from fedsim.metrics.spool import SPOOL_FILE
from fedsim.scenario import Scenario, find_parent_container, from_dict, hash_input_files, load, override, to_mapping
from fedsim.scenario.hashing import list_current_and_legacy_hashes
from fedsim.scenario.numerical_fixes import describe_numerical_fixes
from fedsim.scenario.raw_scenario import Overrides
from fedsim.system.files import atomic_write, check_path_is_valid, remove_temporary_files, reporting_disk_errors
from fedsim.system.process_resources import lock_file

SCENARIO_FILE, ROUNDS_FILE, PARAMS_FILE, SUMMARY_FILE = "scenario.yaml", "rounds.csv", "params.npz", "summary.json"
LOCK_FILE, METADATA_FILE, CODE_FOLDER, ERROR_LOG = ".lock", output_paths.RUN_INFO_FILE, "code", "error.log"
CLIENT_MODELS_FILE = "clients.npy"
"""The file with the clients' personal tensors. The module `client_models` describes its format."""
COHORTS_FILE = "cohorts.npz"
"""The clients that a selector chose in each round, as a schedule file."""
PREPROCESSING_FILE = "preprocessing.json"
"""The class names of a data table, and how its columns were imputed, encoded and scaled."""
ADAPTER_FOLDER, MERGED_MODEL_FOLDER = "adapter", "merged"
"""The subfolders with a fine-tuned model, in the formats of peft and of transformers."""
BACKUP_FOLDER = ".earlier"
"""The subfolder that holds a backup of a run's results while `fedsim resume` overwrites them."""
PLACEMENT_KEYS = ("engine.address", "engine.capacity_timeout_s", "engine.device", "engine.hosts")
"""The scenario keys that say where a run trains. They may be edited before resuming, as machines may be gone."""
RUN_OUTPUT_NAMES = (
    SCENARIO_FILE,
    ROUNDS_FILE,
    SCALARS,
    CLIENT_VALUES,
    EVENT_LOG,
    PARAMS_FILE,
    CLIENT_MODELS_FILE,
    COHORTS_FILE,
    POPULATION_FILE,
    BRANCH_FILE,
    PREPROCESSING_FILE,
    ADAPTER_FOLDER,
    MERGED_MODEL_FOLDER,
    SUMMARY_FILE,
    LOCK_FILE,
    METADATA_FILE,
    CODE_FOLDER,
    ERROR_LOG,
    BACKUP_FOLDER,
    "ray.log",
    SPOOL_FILE,
    "spool-service.jsonl",
    "spool-service.refused",
    "checkpoints",
    "memory",
    "tensorboard",
    "wandb",
)
"""The files and subfolders that a run writes into its folder. `--overwrite` removes only these."""


class RunFolder:
    """The folder with a run's results. This process locks it until `release`, so that no other run writes to it."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self._lock_file = os.fspath(path / LOCK_FILE)  # Computed once, because `holds_lock` is called in every round.
        self._lock = _acquire_lock(path)
        while not self.holds_lock():  # The previous owner removed the file between our open and our lock.
            os.close(self._lock)
            self._lock = _acquire_lock(path)
        os.ftruncate(self._lock, 0)
        os.write(self._lock, str(os.getpid()).encode())

    def clear(self) -> None:
        """Remove the files that a run writes, except the lock. The user's other files stay."""
        for name in RUN_OUTPUT_NAMES:
            if name != LOCK_FILE:
                _remove_path(self.path / name)
        remove_temporary_files(self.path)

    def release(self) -> None:
        """Unlock the run folder, so that another process can write to it."""
        if self.holds_lock():
            # Remove the file before closing it. Afterward, it may already belong to the next owner.
            (self.path / LOCK_FILE).unlink(missing_ok=True)
        os.close(self._lock)

    def holds_lock(self) -> bool:
        """Return whether this process still holds the lock on the run folder. This is cheap enough for every round."""
        try:
            on_disk = os.stat(self._lock_file)
        except OSError:
            return False
        opened = os.fstat(self._lock)
        return (on_disk.st_dev, on_disk.st_ino) == (opened.st_dev, opened.st_ino)

    def check_lock_held(self) -> None:
        """Raise an error if this process may no longer write to the folder.

        Raises
        ------
        DiskError : the folder was removed or moved.
        LockedError : the lock was removed or replaced, so another process may be writing.
        """
        if self.holds_lock():
            return
        if not self.path.is_dir():
            raise DiskError(f"{self.path}: the run's folder was removed during the run")
        raise LockedError(
            f"{self.path / LOCK_FILE}: the lock file was removed or replaced, so the run stops writing here"
        )

    def get_path(self, name: str) -> Path:
        """Return the path of the file `name` in the run folder."""
        return self.path / name

    def write_params(self, arrays: Mapping[str, npt.NDArray[Any]]) -> None:
        """Write the final model's tensors to params.npz in the run folder, keeping their names and shapes."""
        ordered = {name: np.asarray(value, order="C") for name, value in arrays.items()}
        atomic_write(self.get_path(PARAMS_FILE), lambda file: save_arrays(file, ordered))


def _acquire_lock(path: Path) -> int:
    """Lock a folder's lock file, and return its file descriptor."""
    with reporting_disk_errors(path):
        # No O_TRUNC: until we hold the lock, the file contains the id of the process that does.
        file = os.open(path / LOCK_FILE, os.O_RDWR | os.O_CREAT, 0o644)
    try:
        lock_file(file)
    except OSError:
        holder = os.pread(file, 32, 0).decode(errors="replace").strip() or "another process"
        os.close(file)
        raise LockedError(f"{path}: locked by process {holder}, which is writing a run there") from None
    return file


def wait_for_folder_locks(locks: Iterable[Path], patience_s: float) -> None:
    """Wait until other processes have finished writing to some run folders, for at most `patience_s` seconds.

    `locks` are the lock files of these folders.
    """
    deadline = time.monotonic() + patience_s
    for path in locks:
        while _is_run_folder_locked(path) and time.monotonic() < deadline:
            time.sleep(0.05)


def _is_run_folder_locked(path: Path) -> bool:
    try:
        with path.open("r+b") as file:
            lock_file(file.fileno())
    except OSError as error:  # Other errors mean that the file is gone, or the run will report them.
        return isinstance(error, BlockingIOError)
    return False


def hash_params(params: Parameters) -> str:
    """Return the SHA-256 hash of a model's parameters, taken as little-endian float32."""
    return hashlib.sha256(np.ascontiguousarray(params, dtype="<f4").tobytes()).hexdigest()


def create_run_folder(out: str | Path | None, default: str, *, overwrite: bool = False) -> RunFolder:
    """Create and lock the folder for the results of a new run.

    `out` is the folder that the user chose. It must be empty, unless it holds a run and `overwrite` is set. Without
    `out`, the folder is created in `runs/` with the name `default`, and with a suffix -2, -3, ... if that name is
    taken.
    """
    if out is None:
        with reporting_disk_errors(Path("runs")):
            Path("runs").mkdir(exist_ok=True)
            number = 1
            while True:
                path = Path("runs") / (default if number == 1 else f"{default}-{number}")
                try:
                    path.mkdir()  # If two runs start at once, only one succeeds.
                except FileExistsError:
                    number += 1
                else:
                    return RunFolder(path)
    path = check_out_folder(out, overwrite=overwrite)
    with reporting_disk_errors(path):
        path.mkdir(parents=True, exist_ok=True)
    folder = RunFolder(path)
    folder.clear()
    return folder


def check_out_folder(out: str | Path, *, overwrite: bool) -> Path:
    """Return the path of a new run's folder. Raise ScenarioError if the run may not write there."""
    path = check_path_is_valid(resolve_path(out), "--out")
    if path.exists() and not path.is_dir():
        raise ScenarioError(f"--out {path}: is a file, not a folder")
    is_used = path.is_dir() and any(path.iterdir())
    if is_used and not overwrite:
        raise ScenarioError(f"--out {path}: the folder is not empty; choose another, or add --overwrite")
    if is_used and not (path / SCENARIO_FILE).exists():
        raise ScenarioError(f"--out {path}: the folder contains no run, and --overwrite replaces only runs")
    return path


def reopen_run_folder(path: str | Path) -> RunFolder:
    """Lock the folder of an existing run and return it. Raise ScenarioError if the folder holds no run."""
    folder = check_path_is_valid(resolve_path(path), "the run's folder")
    if not (folder / SCENARIO_FILE).is_file():
        raise ScenarioError(f"{folder}: is not a run folder ({SCENARIO_FILE} is missing)")
    return RunFolder(folder)


def _remove_path(path: Path) -> None:
    with reporting_disk_errors(path):
        if path.is_dir() and not path.is_symlink():  # Remove a link, never its target.
            shutil.rmtree(path)
        else:
            path.unlink(missing_ok=True)


@dataclass(frozen=True)
class PreviousRun:
    """A run that was started earlier, as read from its folder in order to resume or verify it.

    `planned_rounds` is the number of rounds that the run was set to have before the user extended it.
    """

    run_id: str
    scenario: Scenario
    scenario_hash: str
    planned_rounds: int
    inputs: tuple[HashedInputFile, ...] = ()
    unhashed_inputs: tuple[str, ...] = ()
    """The input files whose content is unknown, because release 0.1 did not hash them."""
    bug_fix_warnings: tuple[str, ...] = ()
    """Descriptions of the numerical bug fixes that were released after the run began and that affect its results."""
    first_format: int | None = None
    """The format of the run folder when the run began. None stands for the current one."""
    frozen_weights: FrozenWeightsHash | None = None
    """The hash of the model's frozen weights when the run began."""
    library: str | None = None
    """The version of the native library that the run needs, if any."""
    branch: BranchPoint | None = None

    @property
    def began_in_old_format(self) -> bool:
        """Whether an earlier release began the run."""
        return is_earlier_format(self.first_format)

    def extend_scenario_to_rounds(self, rounds: int) -> Scenario:
        """Return the run's scenario extended to `rounds` rounds. Raise ScenarioError if that would remove rounds."""
        if rounds < self.scenario.rounds:
            raise ScenarioError(
                f"--rounds {rounds}: the run already has {self.scenario.rounds} rounds, and rounds can only be added"
            )
        return replace(self.scenario, rounds=rounds)

    def should_have_checkpoint(self, folder: Path) -> bool:
        """Return whether the run has completed enough rounds, according to rounds.csv, to have written a checkpoint."""
        every = self.scenario.checkpoint and self.scenario.checkpoint.every
        rows = folder / ROUNDS_FILE
        return bool(every and rows.is_file() and count_complete_rounds(rows) > every)

    def find_round_to_rerun_when_extending(self, longer: Scenario) -> int | None:
        """Return the round that must run again when the user adds rounds to a finished run, or None if there is none.

        A run always evaluates the model in its final round, even if no evaluation is scheduled there. Such a round is
        repeated without the evaluation. The results then equal those of a run that was longer from the start.
        """
        was_last = longer.rounds > self.planned_rounds and self.planned_rounds % longer.evaluate.every
        return self.planned_rounds if was_last else None


def build_input_file_entry(file: HashedInputFile) -> dict[str, Any]:
    """Return the summary.json entry for a run's input file: the scenario key that names it, its path and its hash."""
    role = {"what": file.role} if file.role else {}
    return {"key": ".".join(file.key), **role, "path": file.path, "sha256": file.sha256}


def _upgrade_run_metadata_from_format_1(metadata: dict[str, Any]) -> dict[str, Any]:
    """Upgrade the content of a run's metadata file (.run.json) from format 1 to format 2.

    Format 1 is that of release 0.1, which recorded neither the input files nor the scenario's hash.
    """
    return {"inputs": None, "scenario_hash": None, **metadata, "first_format": 1}


# Formats from 3 on need no conversion. Each marks the runs that read and round as one release does.
RUN_FORMAT = VersionedFormat("run folder", (_upgrade_run_metadata_from_format_1, dict, dict, dict, dict, dict, dict))
KERNEL_RULES = 2
"""Marks a run that chooses its PyTorch kernel as release 0.4 does. Later changes follow from the folder's format."""
METADATA_ERRORS = (OSError, ValueError, KeyError, TypeError, AttributeError, OverflowError, RecursionError)
"""The exceptions that reading a run's metadata file (.run.json) raises if the file is missing or damaged."""


@dataclass(frozen=True)
class FrozenWeightsHash:
    """The hash of a custom model's frozen tensors, and the software and processor type that built the model."""

    sha256: str
    built_with: str


def write_run_metadata(
    folder: Path,
    run: str,
    scenario: Scenario,
    hash: str,
    inputs: Sequence[HashedInputFile],
    home: Path | None = None,
    frozen: FrozenWeightsHash | None = None,
    kernel: str | None = None,
    library: str | None = None,
) -> None:
    """Write a run's metadata file (.run.json), which `fedsim resume` reads.

    The file holds the run's scenario, the path of its folder, and the hashes of its input files.

    Parameters
    ----------
    home : if the run executes on another machine, the path to which its folder will be copied.
    kernel : the name of the implementation of local training that the run uses on a CPU.
    library : the version of the native library, if that is the kernel.
    """
    first_format, kernel_rules = RUN_FORMAT.version, KERNEL_RULES
    with suppress(*METADATA_ERRORS):
        began = RunMetadata.read(folder)
        first_format, kernel_rules = began.first_format, began.kernel_rules
    metadata = {
        KEY: RUN_FORMAT.version,
        "first_format": first_format,
        "run": run,
        "began": output_paths.OriginalRunPaths.read(folder, home),
        "folder": os.path.abspath(home or folder),
        "scenario": to_mapping(scenario),
        "scenario_hash": hash,
        "cpu_kernel": kernel,
        "native_library": library,
        "kernel_rules": kernel_rules,
        **({} if frozen is None else {"frozen_weights": asdict(frozen)}),
        "inputs": [asdict(i) for i in inputs],
    }
    atomic_write(folder / METADATA_FILE, json.dumps(metadata, indent=1).encode())


@dataclass(frozen=True)
class RunMetadata:
    """The content of a run's metadata file (.run.json), which records what is needed to resume the run.

    Attributes
    ----------
    run : the id of the run.
    scenario : the scenario with which the run began, as a mapping.
    inputs, scenario_hash : the input files and the scenario's hash. None if release 0.1 wrote the file.
    first_format : the version of the run folder's file format when the run began. Resuming does not change it.
    folder : where the run folder was when the file was written, if that is known.
    frozen : the hash of the model's frozen weights. None if there are none, or if release 0.1 or 0.2 wrote the file.
    kernel : the implementation of local training that the run uses on a CPU. None if it was not recorded.
    kernel_rules : the version of the rules for choosing kernels when the run began.
    library : the version of the native library, if the run trains with it.
    """

    run: str
    scenario: Mapping[str, Any]
    inputs: tuple[HashedInputFile, ...] | None
    scenario_hash: str | None
    first_format: int = RUN_FORMAT.version
    folder: str | None = None
    frozen: FrozenWeightsHash | None = None
    kernel: str | None = None
    kernel_rules: int = KERNEL_RULES
    library: str | None = None

    @classmethod
    def read(cls, folder: Path) -> RunMetadata:
        """Read the metadata file (.run.json) in a run folder.

        Raises
        ------
        NewerFormatError : a newer fedsim wrote the file.
        OSError, ValueError and others : the file is missing or damaged. Catch the tuple `METADATA_ERRORS` for all.
        """
        metadata = RUN_FORMAT.upgrade(json.loads((folder / METADATA_FILE).read_text(encoding="utf-8")), folder)
        inputs, frozen = metadata.get("inputs"), metadata.get("frozen_weights")
        if not isinstance(metadata["scenario"], dict) or not isinstance(metadata["scenario"]["folder"], str):
            raise TypeError(f"`scenario` in {METADATA_FILE} must be a mapping with a `folder`")
        if not isinstance(metadata["scenario"]["memory"], dict):
            raise TypeError(f"`scenario.memory` in {METADATA_FILE} must be a mapping")
        if int(metadata["first_format"]) not in RELEASES:
            raise ValueError(f"`first_format` in {METADATA_FILE} is unknown")
        run_folder = metadata.get("folder") or (metadata.get("began") or [None])[-1]
        return cls(
            str(metadata["run"]),
            metadata["scenario"],
            None if inputs is None else tuple(_parse_input_file_entry(record) for record in inputs),
            metadata.get("scenario_hash"),
            int(metadata["first_format"]),
            None if run_folder is None else str(run_folder),
            None if frozen is None else FrozenWeightsHash(str(frozen["sha256"]), str(frozen["built_with"])),
            metadata.get("cpu_kernel"),
            int(metadata.get("kernel_rules", 1)),
            metadata.get("native_library"),
        )

    @property
    def behaviors(self) -> Behaviors:
        """The behaviors of the release that began the run."""
        return Behaviors.of_format(self.first_format)

    @property
    def rules(self) -> Behaviors:
        """The run's behaviors, without the kernels that it did not begin with."""
        rules = self.behaviors & Behaviors(native=self.kernel == "native")
        if self.kernel_rules < KERNEL_RULES:
            return replace(rules & KERNELS_OF_0_3, tuned_convolutions=self.kernel in TUNED_KERNELS)
        return rules

    def describe_bug_fixes_since_run(self, scenario: Scenario) -> list[str]:
        """Describe each numerical bug fix that was released after this run began and that affects its results."""
        return describe_numerical_fixes(scenario, self.first_format)

    def apply_old_fedsim_version_defaults(self, scenario: Scenario) -> Scenario:
        """Return the scenario with the default values of the fedsim release that started this run.

        Release 0.1 never rescaled the clients' stored updates when the learning rate changed.
        """
        if "of" in self.scenario["memory"]:
            return scenario
        return replace(scenario, memory=replace(scenario.memory, of="update"))

    def reject_changed_inputs(self, folder: Path, now: Sequence[HashedInputFile]) -> None:
        """Raise InputsChangedError if an input file of a run, such as its dataset, has changed since the run began."""
        lines = describe_input_changes(self.inputs or (), now)
        if lines:
            text = "it changed since the run began; restore it, or start a new run with `fedsim run`"
            raise InputsChangedError("\n".join(f"{folder}: {line}; {text}" for line in lines))

    def update_input_paths(self, scenario: Scenario, inputs: Sequence[HashedInputFile]) -> Mapping[str, Any]:
        """Return the run's original scenario with the current paths of its input files, which may have been moved."""
        # A deep copy, because nested keys are overwritten.
        moved: dict[str, Any] = json.loads(json.dumps(self.scenario))
        if not self.inputs:
            return moved
        now = to_mapping(scenario)
        for key in {file.key for file in self.inputs} & {file.key for file in inputs}:
            (recorded_section, name), (current_section, _) = (
                find_parent_container(moved, key),
                find_parent_container(now, key),
            )
            recorded_section[name] = current_section[name]
        return {**moved, "folder": scenario.folder}


def _parse_input_file_entry(entry: Mapping[str, Any]) -> HashedInputFile:
    signature = entry["signature"]
    size, changed, touched, inode = signature or (0, 0, 0, 0)
    key = tuple(str(name) for name in entry["key"])
    path, digest = str(entry["path"]), str(entry["sha256"])
    return HashedInputFile(
        key, str(entry["role"]), path, digest, (size, changed, touched, inode) if signature else None
    )


def read_previous_run(folder: Path) -> PreviousRun:
    """Read an earlier run's scenario and metadata from its folder, in order to resume or verify the run.

    The folder may have been moved, and the user may have increased `rounds` in its scenario.yaml.

    Raises
    ------
    InputsChangedError : the content of an input file has changed.
    NewerFormatError : a newer fedsim wrote the folder.
    ScenarioError : there is no run, or something else in its scenario was edited.
    """
    path = folder / SCENARIO_FILE
    try:
        metadata = RunMetadata.read(folder)
    except METADATA_ERRORS as error:
        raise ScenarioError(
            f"{folder}: cannot be resumed, because its {METADATA_FILE} is missing or damaged"
        ) from error
    try:
        now, inputs = _load_scenario_and_hash_inputs(path, metadata)
    except ScenarioError:
        moved = _load_moved_run(folder, metadata)
        if moved is None:
            _check_input_files_unchanged(folder, metadata)
            raise
        now, inputs, metadata = moved
    metadata.reject_changed_inputs(folder, inputs if metadata.inputs is not None else ())
    now = metadata.apply_old_fedsim_version_defaults(now)
    try:
        scenario_folder = now.folder if metadata.inputs else metadata.scenario["folder"]
        with loading_saved_scenario(first_format=metadata.first_format):
            before = from_dict(metadata.update_input_paths(now, inputs), folder=scenario_folder)
        before = metadata.apply_old_fedsim_version_defaults(before)
    except (KeyError, TypeError, IndexError, ValueError, OverflowError, RecursionError, ScenarioError) as error:
        raise ScenarioError(f"{folder}: cannot be resumed, because its {METADATA_FILE} is damaged") from error
    lines = describe_scenario_differences(to_mapping(before), to_mapping(replace(now, rounds=before.rounds)))
    changed = [line for line in lines if line.partition(":")[0] not in PLACEMENT_KEYS]
    if changed or now.rounds < before.rounds:
        changed += [f"rounds: was {before.rounds}, now {now.rounds}"] if now.rounds < before.rounds else []
        text = "only more rounds may be added to a run; undo the change, and use `fedsim branch` or `fedsim run`"
        raise ScenarioError("\n".join(f"{path}: {line}; {text}" for line in changed))
    current, *earlier = list_current_and_legacy_hashes(now, inputs)
    # A run and its checkpoints keep the hash with which the run began. Only release 0.1 did not record it.
    stored = metadata.scenario_hash or earlier[-1]
    return PreviousRun(
        metadata.run,
        replace(now, client=replace(now.client, rules=metadata.rules)),
        stored if stored in earlier else current,
        before.rounds,
        inputs,
        unhashed_inputs=tuple(map(str, inputs)) if metadata.inputs is None else (),
        bug_fix_warnings=tuple(metadata.describe_bug_fixes_since_run(now)),
        first_format=metadata.first_format,
        frozen_weights=metadata.frozen,
        library=metadata.library,
        branch=None if now.branch is None else BranchPoint.read(folder),
    )


def _load_scenario_and_hash_inputs(
    path: Path, metadata: RunMetadata, overrides: Overrides = ()
) -> tuple[Scenario, tuple[HashedInputFile, ...]]:
    with loading_saved_scenario(first_format=metadata.first_format):
        scenario = load(path, overrides)
        return scenario, hash_input_files(scenario, metadata.inputs or ())


def _load_moved_run(
    folder: Path, metadata: RunMetadata
) -> tuple[Scenario, tuple[HashedInputFile, ...], RunMetadata] | None:
    """Load a run whose folder was moved together with its input files, and update the files' paths in its metadata."""
    before = Path(metadata.scenario["folder"])
    for candidate in _guess_moved_scenario_folders(before, metadata.folder, Path(os.path.abspath(folder))):
        overrides: list[tuple[str, Any]] = [("folder", str(candidate))]
        for key in {file.key for file in metadata.inputs or ()}:
            with suppress(KeyError, IndexError, TypeError, ValueError):  # Damaged metadata is reported later.
                section, name = find_parent_container(metadata.scenario, key)
                if os.path.isabs(section[name]):
                    moved_path = os.path.normpath(candidate / os.path.relpath(section[name], before))
                    overrides += [(".".join(key), moved_path)] if os.path.exists(moved_path.partition(":")[0]) else []
        with suppress(ScenarioError):
            scenario, inputs = _load_scenario_and_hash_inputs(folder / SCENARIO_FILE, metadata, overrides)
            return scenario, inputs, replace(metadata, scenario={**metadata.scenario, "folder": scenario.folder})
    return None


def _guess_moved_scenario_folders(before: Path, run_before: str | None, run_now: Path) -> Iterator[Path]:
    """Yield likely new locations of the folder with a run's scenario file and data, after the run folder was moved.

    The guesses assume that both folders were moved together.
    """
    if run_before is not None:
        yield Path(os.path.normpath(run_now / os.path.relpath(before, run_before)))
        return
    # Release 0.1 did not record where the run folder was. Try each ending of the old path below each parent folder.
    for parent in run_now.parents:
        endings = (parent.joinpath(*before.parts[start:]) for start in range(1, len(before.parts) + 1))
        yield from filter(Path.is_dir, endings)


def reject_changed_overrides_on_resume(folder: Path, scenario: Scenario, overrides: Overrides) -> None:
    """Raise ScenarioError if the overrides passed again to `fedsim.resume` would change the run's scenario."""
    if not overrides:
        return
    lines = list(describe_scenario_differences(to_mapping(scenario), to_mapping(override(scenario, overrides))))
    if lines:
        raise ScenarioError(
            "\n".join(f"{folder}: {line}; pass the same value as in the original run" for line in lines)
        )


def _check_input_files_unchanged(folder: Path, metadata: RunMetadata) -> None:
    """Raise InputsChangedError if an input file of a run, such as its dataset, has changed since the run began.

    This is called when the scenario of a resumed run fails to load, to report the likely cause.
    """
    try:
        inputs = rehash_input_files(metadata.inputs or ())
    except ScenarioError:  # The file is missing, and the original error says so.
        return
    metadata.reject_changed_inputs(folder, inputs)


def describe_scenario_differences(before: Mapping[str, Any], after: Mapping[str, Any], path: str = "") -> Iterator[str]:
    """Yield a line for every key in which two scenarios differ.

    >>> list(describe_scenario_differences({"a": {"b": 1}, "c": float("nan")}, {"a": {"b": 2}, "c": float("nan")}))
    ['a.b: was 1, now 2']
    """
    for key in sorted({*before, *after}):
        left, right, full_key = before.get(key), after.get(key), f"{path}.{key}" if path else key
        if isinstance(left, Mapping) and isinstance(right, Mapping):
            yield from describe_scenario_differences(left, right, full_key)
        elif left != right and repr(left) != repr(right):  # Comparing `repr` makes NaN equal to NaN.
            yield f"{full_key}: was {left!r}, now {right!r}"
