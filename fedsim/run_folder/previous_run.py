"""Load a stored run's scenario to resume, branch or verify it, and reject what has changed since."""

from __future__ import annotations

import logging
import os
from collections.abc import Collection, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from fedsim.core import ScenarioError
from fedsim.core.config.input_files import HashedInputFile, rehash_input_files
from fedsim.core.config.key_history import is_same_setting
from fedsim.core.run_files import (
    METADATA_FILE,
    SCENARIO_FILE,
)
from fedsim.core.secret_options import SCHEME, describe_address, name_variable
from fedsim.metrics.passwords import hide_address_password
from fedsim.run_folder.formats.branch import BranchPoint
from fedsim.run_folder.formats.rounds import count_complete_rounds
from fedsim.run_folder.metadata import (
    METADATA_ERRORS,
    FrozenWeightsHash,
    RunMetadata,
)
from fedsim.run_folder.reader import read_settings
from fedsim.scenario import Scenario, find_parent_container, hash_input_files, override, to_mapping
from fedsim.scenario.hashing import NOT_HASHED, scenario_hash
from fedsim.scenario.loading import from_stored_dict, load_stored
from fedsim.scenario.migrations.stored_run import guess_moved_scenario_folders
from fedsim.scenario.passwords import list_masked_addresses, list_missing_plugin_addresses, remember_passwords
from fedsim.scenario.raw_scenario import Overrides
from fedsim.scenario.serialization import map_addresses

log = logging.getLogger("fedsim")

PLACEMENT_KEYS = ("engine.address", "engine.capacity_timeout_s", "engine.device", "engine.hosts")
"""The scenario keys that say where a run trains. They may be edited before resuming, as machines may be gone."""


@dataclass(frozen=True)
class PreviousRun:
    """A run that was started earlier, as read from its folder in order to resume or verify it.

    `planned_rounds` is the number of rounds that the run was set to have before the user extended it.
    """

    run_id: str
    scenario: Scenario
    scenario_hash: str
    planned_rounds: int
    metadata: RunMetadata
    inputs: tuple[HashedInputFile, ...] = ()
    unhashed_inputs: tuple[str, ...] = ()
    """The input files whose content is unknown, because release 0.1 did not hash them."""
    frozen_weights: FrozenWeightsHash | None = None
    """The hash of the model's frozen weights when the run began."""
    library: str | None = None
    """The version of the native library that the run needs, if any."""
    branch: BranchPoint | None = None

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
        return bool(every and count_complete_rounds(folder) > every)

    def find_round_to_rerun_when_extending(self, longer: Scenario) -> int | None:
        """Return the round that must run again when the user adds rounds to a finished run, or None if there is none.

        A run always evaluates the model in its final round, even if no evaluation is scheduled there. Such a round is
        repeated without the evaluation. The results then equal those of a run that was longer from the start.
        """
        was_last = longer.rounds > self.planned_rounds and self.planned_rounds % longer.evaluate.every
        return self.planned_rounds if was_last else None


def explain_missing_passwords(folder: Path, overrides: Overrides = (), command: str = "resume") -> str:
    """Say how to pass the passwords that a run's plugins would lack, if any. No plugin is loaded for this."""
    missing = []
    # `read_previous_run` reports a damaged folder.
    with suppress(*METADATA_ERRORS):
        RunMetadata.read(folder).find_passwords()
        remember_passwords(overrides)
        missing = list_missing_plugin_addresses(read_settings(folder))
    return "\n".join(_explain_missing_password(folder, address, command) for address in missing)


def _explain_missing_password(folder: Path, address: str, command: str) -> str:
    needed = f"the password or token of {address}"
    remedy = "put the whole address into any environment variable, as in ADDRESS"
    if address.startswith(SCHEME):
        needed = describe_address(address)
        remedy = f"pass it in a variable, as in {name_variable(address)}"
    remedy += f"='...' fedsim {command} {folder}"
    return f"{folder}: your code needs {needed} and you have no copy on this machine; {remedy}"


def require_passwords(folder: Path, command: str, overrides: Overrides = ()) -> None:
    """Raise ScenarioError if a run's plugins would lack a password."""
    if problem := explain_missing_passwords(folder, overrides, command):
        raise ScenarioError(problem)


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
    metadata.find_passwords()
    with metadata.naming_its_release():
        now, inputs = load_stored_scenario(folder, metadata)
    scenario_folder = now.folder if metadata.inputs or inputs else metadata.scenario["folder"]
    try:
        settings = {**metadata.update_input_paths(now, inputs), "folder": scenario_folder}
        with metadata.keeping_its_built_ins():
            before = from_stored_dict(settings, scenario_folder)
    except (KeyError, TypeError, IndexError, ValueError, OverflowError, RecursionError, ScenarioError) as error:
        raise ScenarioError(f"{folder}: cannot be resumed, because its {METADATA_FILE} is damaged") from error
    lines = describe_scenario_differences(to_mapping(before), to_mapping(replace(now, rounds=before.rounds)))
    changed = [line for line in lines if line.partition(":")[0] not in PLACEMENT_KEYS]
    if changed or now.rounds < before.rounds:
        changed += [f"rounds: was {before.rounds}, now {now.rounds}"] if now.rounds < before.rounds else []
        text = "only more rounds may be added to a run; undo the change, and use `fedsim branch` or `fedsim run`"
        raise ScenarioError("\n".join(f"{path}: {line}; {text}" for line in changed))
    # A plugin's address is hashed with its password, which may be missing, or may have been renewed.
    hashed = {key: value for key, value in to_mapping(now).items() if key not in NOT_HASHED}
    has_password = bool(list_masked_addresses(map_addresses(hashed, hide_address_password)))
    # The checkpoints have the hash with which the run began, which the keys that a migration wrote would change.
    keeps_hash = metadata.began_in_earlier_release or has_password
    hash = (metadata.scenario_hash if keeps_hash else None) or scenario_hash(now, inputs)
    # The database has its own message, once it is known that PGPASSWORD does not help.
    for address in {*list_masked_addresses(now)} - {now.metrics.store}:
        remedy = "if it is needed, put the whole address into the scenario's file or into any environment variable"
        log.warning("%s: holds no password or token for %s; %s", folder, describe_address(address), remedy)
    return PreviousRun(
        metadata.run,
        replace(now, client=replace(now.client, began_on_pytorch=metadata.kernel != "native")),
        hash,
        before.rounds,
        metadata,
        inputs,
        unhashed_inputs=tuple(map(str, inputs)) if metadata.inputs is None else (),
        frozen_weights=metadata.frozen,
        library=metadata.library,
        branch=None if now.branch is None else BranchPoint.read(folder),
    )


def load_stored_scenario(
    folder: Path, metadata: RunMetadata, keys: Collection[str] | None = None
) -> tuple[Scenario, tuple[HashedInputFile, ...]]:
    """Return a run's scenario.yaml and its input files, wherever they are now. With `keys`, leave out all others.

    Raise InputsChangedError if the content of one of these files has changed.
    """
    if keys is not None and metadata.inputs:
        metadata = replace(metadata, inputs=tuple(file for file in metadata.inputs if file.key[0] in keys))
    try:
        loaded = _load_scenario_and_hash_inputs(folder, metadata, keys)
    except ScenarioError:
        moved = _load_moved_run(folder, metadata, keys)
        if moved is None:
            _check_input_files_unchanged(folder, metadata)
            raise
        loaded = moved
    if metadata.inputs is not None:
        metadata.reject_changed_inputs(folder, loaded[1])
    return loaded


def _load_scenario_and_hash_inputs(
    folder: Path, metadata: RunMetadata, keys: Collection[str] | None, overrides: Overrides = ()
) -> tuple[Scenario, tuple[HashedInputFile, ...]]:
    with metadata.keeping_its_built_ins():
        scenario = load_stored(folder / SCENARIO_FILE, overrides, keys)
        return scenario, hash_input_files(scenario, metadata.inputs or ())


def _load_moved_run(
    folder: Path, metadata: RunMetadata, keys: Collection[str] | None
) -> tuple[Scenario, tuple[HashedInputFile, ...]] | None:
    """Load a run whose folder was moved together with its input files."""
    before = Path(metadata.scenario["folder"])
    for candidate in guess_moved_scenario_folders(before, metadata.folder, Path(os.path.abspath(folder))):
        overrides: list[tuple[str, Any]] = [("folder", str(candidate))]
        for key in {file.key for file in metadata.inputs or ()}:
            with suppress(KeyError, IndexError, TypeError, ValueError):  # Damaged metadata is reported later.
                section, name = find_parent_container(metadata.scenario, key)
                if os.path.isabs(section[name]):
                    moved_path = os.path.normpath(candidate / os.path.relpath(section[name], before))
                    overrides += [(".".join(key), moved_path)] if os.path.exists(moved_path.partition(":")[0]) else []
        with suppress(ScenarioError):
            return _load_scenario_and_hash_inputs(folder, metadata, keys, overrides)
    return None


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
        left = map_addresses(before.get(key), hide_address_password)
        right = map_addresses(after.get(key), hide_address_password)
        full_key = f"{path}.{key}" if path else key
        if isinstance(left, Mapping) and isinstance(right, Mapping):
            yield from describe_scenario_differences(left, right, full_key)
        # Comparing `repr` makes NaN equal to NaN.
        elif not is_same_setting(key, left, right) and repr(left) != repr(right):
            yield f"{full_key}: was {left!r}, now {right!r}"
