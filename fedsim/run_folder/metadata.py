""".run.json: a run's id, scenario and inputs."""

from __future__ import annotations

import json
import logging
import os
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, suppress
from dataclasses import asdict, dataclass, field
from functools import cached_property, partial
from pathlib import Path
from typing import Any

from fedsim.core.addresses import find_in_environment, hide_address_password, restore_password
from fedsim.core.config.input_files import HashedInputFile, describe_input_changes
from fedsim.core.errors import InputsChangedError, ScenarioError
from fedsim.core.file_formats import KEY
from fedsim.core.releases import RUN_FORMAT, THIS_RELEASE
from fedsim.core.run_files import (
    METADATA_FILE,
    SCENARIO_FILE,
)
from fedsim.core.secret_options import describe_address
from fedsim.metrics import output_paths
from fedsim.plugins.entry_points import keeping_built_ins
from fedsim.run_folder.formats.versions import RESULTS_VERSION
from fedsim.run_folder.migrations.readings import drop_unused_hub_files
from fedsim.run_folder.mkl_branches import METADATA_KEY, MklBranches
from fedsim.run_folder.trained_by import TrainedBy, continue_after
from fedsim.scenario import Scenario, find_parent_container, to_mapping
from fedsim.scenario.hashing import NOT_HASHED
from fedsim.scenario.migrations.steps import DAMAGE, migrate_scenario, read_stored_run
from fedsim.scenario.migrations.stored_run import StoredRun
from fedsim.scenario.passwords import (
    choose_first_passwords,
    find_addresses_in_files,
    list_addresses_to_keep,
    list_masked_addresses,
    recall_passwords,
)
from fedsim.scenario.serialization import hide_scenario_passwords, map_addresses
from fedsim.system.files import atomic_write
from fedsim.system.kept_passwords import keep_addresses

log = logging.getLogger("fedsim")

SOURCES_KEY = "sources"
METADATA_ERRORS = DAMAGE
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
    mkl: MklBranches | None = None,
    trained_by: Sequence[TrainedBy] = (),
    sources: Mapping[str, Any] | None = None,
) -> None:
    """Write a run's metadata file (.run.json), which `fedsim resume` reads.

    The file holds the run's scenario, the path of its folder, and the hashes of its input files.

    Parameters
    ----------
    home : if the run executes on another machine, the path to which its folder will be copied.
    kernel : the name of the implementation of local training that the run uses on a CPU.
    library : the version of the native library, if that is the kernel.
    mkl : the run's branches of MKL.
    trained_by : the releases that train the run. The default is this one.
    sources : the digests of the data and of the imported code, by which later runs recognize them.
    """
    first_format = RUN_FORMAT.version
    results_version = RESULTS_VERSION
    origin = scenario.origin
    source = None if origin is None else os.path.abspath(Path(origin.folder, Path(origin.file).name))
    is_new = True
    with suppress(*METADATA_ERRORS):
        began = RunMetadata.read(folder)
        is_new = False
        first_format = began.first_format
        results_version = began.results_version
        source = began.scenario_file
    settings = to_mapping(hide_new_passwords(scenario, folder))
    metadata = {
        KEY: RUN_FORMAT.version,
        "first_format": first_format,
        "results_version": results_version,
        "trained_by": [asdict(part) for part in trained_by or continue_after((), 0)],
        "run": run,
        "began": output_paths.OriginalRunPaths.read(folder, home),
        "folder": os.path.abspath(home or folder),
        "scenario": settings,
        **({"scenario_file": source} if source and list_masked_addresses(settings) else {}),
        "scenario_hash": hash,
        "cpu_kernel": kernel,
        "native_library": library,
        METADATA_KEY: asdict(mkl or MklBranches()),
        **({} if frozen is None else {"frozen_weights": asdict(frozen)}),
        "inputs": [asdict(i) for i in inputs],
        **({SOURCES_KEY: sources} if sources else {}),
    }
    atomic_write(folder / METADATA_FILE, json.dumps(metadata, indent=1).encode())
    # The driver of a study on a cluster keeps the passwords, and not the worker's machine.
    if home is None:
        keep_passwords(folder, scenario, is_new=is_new)


def read_trained_by(folder: Path) -> tuple[TrainedBy, ...]:
    """Return the releases that have trained the run in a folder, if it has one."""
    with suppress(*METADATA_ERRORS):
        return RunMetadata.read(folder).trained_by
    return ()


def hide_new_passwords(scenario: Scenario, folder: Path) -> Scenario:
    """Mask a scenario's passwords, except those that the run's folder holds already, which may be their only copy."""
    hidden = hide_scenario_passwords(scenario)
    if hidden is scenario:
        return scenario
    return hide_scenario_passwords(scenario, but=find_addresses_in_files([folder / SCENARIO_FILE]))


def keep_passwords(folder: Path, scenario: Scenario, *, is_new: bool = True) -> None:
    """Keep the passwords of the run in a folder that a resume would find in no file."""
    addresses = list_addresses_to_keep(to_mapping(scenario))
    if is_new:
        _warn_of_equal_masks(addresses)
    else:
        # Whoever passes a password to `resume` in a variable may not want it on the disk.
        addresses = [one for one in addresses if find_in_environment(hide_address_password(one)) != one]
    if addresses:
        metadata = RunMetadata.read(folder)
        found = choose_first_passwords(find_addresses_in_files(metadata.stored.list_scenario_files()))
        keep_addresses(metadata.run, [address for address in addresses if address not in found.values()])


def _warn_of_equal_masks(addresses: Sequence[str]) -> None:
    for masked, count in Counter(map(hide_address_password, dict.fromkeys(addresses))).items():
        if count > 1:
            text = "`resume`, `branch` and `verify` would give all of them the same one"
            remedy = "make the addresses differ in another part too"
            name = describe_address(masked)
            log.warning("%s: %d options differ only in their password or token, and %s; %s", name, count, text, remedy)


@dataclass(frozen=True)
class RunMetadata:
    """The content of a run's metadata file (.run.json), which records what is needed to resume the run.

    Attributes
    ----------
    run : the id of the run.
    stored : what the migrations need.
    inputs, scenario_hash : the input files and the scenario's hash. None if release 0.1 wrote the file.
    first_format : the version of the run folder's file format when the run began. Resuming does not change it.
    folder : where the run folder was when the file was written, if that is known.
    frozen : the hash of the model's frozen weights. None if there are none, or if release 0.1 or 0.2 wrote the file.
    kernel : the implementation of local training that the run uses on a CPU. None if it was not recorded.
    library : the version of the native library, if the run trains with it.
    scenario_file : the file from which the run began, if it is known and `scenario` lacks a password.
    results_version : the `RESULTS_VERSION` of the release that began the run.
    """

    run: str
    stored: StoredRun = field(repr=False)
    inputs: tuple[HashedInputFile, ...] | None
    scenario_hash: str | None
    first_format: int = RUN_FORMAT.version
    folder: str | None = None
    frozen: FrozenWeightsHash | None = None
    kernel: str | None = None
    library: str | None = None
    scenario_file: str | None = None
    results_version: int = RESULTS_VERSION
    trained_by: tuple[TrainedBy, ...] = ()

    @classmethod
    def read(cls, folder: Path) -> RunMetadata:
        """Read the metadata file (.run.json) in a run folder.

        Raises
        ------
        NewerFormatError : a newer fedsim wrote the file.
        OSError, ValueError and others : the file is missing or damaged. Catch the tuple `METADATA_ERRORS` for all.
        """
        stored = read_stored_run(folder)
        metadata = stored.record
        inputs = metadata.get("inputs")
        frozen = metadata.get("frozen_weights")
        if not isinstance(metadata["scenario"], dict) or not isinstance(metadata["scenario"]["folder"], str):
            raise TypeError(f"`scenario` in {METADATA_FILE} must be a mapping with a `folder`")
        if not isinstance(metadata["scenario"]["memory"], dict):
            raise TypeError(f"`scenario.memory` in {METADATA_FILE} must be a mapping")
        run_folder = metadata.get("folder")
        return cls(
            str(metadata["run"]),
            stored,
            None if inputs is None else tuple(_parse_input_file_entry(record) for record in inputs),
            metadata.get("scenario_hash"),
            int(metadata["first_format"]),
            None if run_folder is None else str(run_folder),
            None if frozen is None else FrozenWeightsHash(str(frozen["sha256"]), str(frozen["built_with"])),
            metadata.get("cpu_kernel"),
            metadata.get("native_library"),
            metadata.get("scenario_file"),
            int(metadata["results_version"]),
            tuple(TrainedBy(str(part["release"]), int(part["first_round"])) for part in metadata["trained_by"]),
        )

    @cached_property
    def scenario(self) -> Mapping[str, Any]:
        """The scenario with which the run began, in today's format. Migrating it may read the run's input files."""
        record = self.stored.record
        migrated = migrate_scenario(record["scenario"], record[KEY], self.stored)
        scenario: dict[str, Any] = map_addresses(migrated, partial(restore_password, reads_environment=False))
        return scenario

    @property
    def began_in_earlier_release(self) -> bool:
        """Whether an earlier release began the run, or the run from which it branched."""
        return self.first_format < RUN_FORMAT.version or self.trained_by[0].release != THIS_RELEASE

    def keeping_its_built_ins(self) -> AbstractContextManager[None]:
        """Read the run's scenario with the built-ins that it used, even if installed plugins have their names."""
        scenario = self.stored.record["scenario"]
        # A plugin's code is among the inputs, except in the sections that cannot change a result.
        sections = {key: value for key, value in scenario.items() if key not in NOT_HASHED - {"evaluate"}}
        texts = dict(_list_texts(sections, ()))
        plugins = {texts.get(file.key) for file in self.inputs or ()}
        return keeping_built_ins({text for text in texts.values() if text not in plugins})

    @contextmanager
    def naming_its_release(self) -> Iterator[None]:
        """Add to the rejection of an earlier release's scenario or files which release accepts them."""
        try:
            yield
        except ScenarioError as error:
            if type(error) is not ScenarioError or not self.began_in_earlier_release:
                raise
            release = self.stored.find_continuing_release()
            remedy = f"if the run's files are as they were, continue it with fedsim {release}"
            raise ScenarioError(f"{error}\n{self.stored.folder}: an earlier release began it; {remedy}") from error

    def list_other_releases(self, after: int, last: int) -> list[str]:
        """Return the other releases that trained some of the rounds `after` + 1 to `last`."""
        ends = [*(part.first_round - 1 for part in self.trained_by[1:]), last]
        return [
            part.release
            for part, end in zip(self.trained_by, ends, strict=True)
            if part.release != THIS_RELEASE and part.first_round <= last and end > after
        ]

    def find_passwords(self) -> None:
        """Let this process know the run's passwords."""
        recall_passwords(self.stored, self.scenario)

    def reject_changed_inputs(self, folder: Path, now: Sequence[HashedInputFile]) -> None:
        """Raise InputsChangedError if an input file of a run, such as its dataset, has changed since the run began."""
        lines = describe_input_changes(drop_unused_hub_files(self.stored, self.inputs or (), now), now)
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
            recorded_section, name = find_parent_container(moved, key)
            current_section, _ = find_parent_container(now, key)
            recorded_section[name] = current_section[name]
        return {**moved, "folder": scenario.folder}


def _list_texts(value: Any, key: tuple[str, ...]) -> Iterator[tuple[tuple[str, ...], str]]:
    if isinstance(value, str):
        yield key, value
    elif isinstance(value, dict | list):
        for name, inner in value.items() if isinstance(value, dict) else enumerate(value):
            if isinstance(inner, str | dict | list):
                yield from _list_texts(inner, (*key, str(name)))


def _parse_input_file_entry(entry: Mapping[str, Any]) -> HashedInputFile:
    signature = entry["signature"]
    size, changed, touched, inode = signature or (0, 0, 0, 0)
    key = tuple(str(name) for name in entry["key"])
    path = str(entry["path"])
    digest = str(entry["sha256"])
    return HashedInputFile(
        key, str(entry["role"]), path, digest, (size, changed, touched, inode) if signature else None
    )


def read_study_metadata(study: Path) -> Iterator[tuple[Path, RunMetadata]]:
    """Yield the folder and the metadata of a study's runs, oldest first. Damaged ones are left out."""
    for path in sorted(study.glob(f"*/{METADATA_FILE}"), key=lambda path: path.stat().st_mtime_ns):
        with suppress(*METADATA_ERRORS):
            yield path.parent, RunMetadata.read(path.parent)
